"""Records that brokers accept and most software cannot read, in the middle of normal traffic."""

import asyncio
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ConfigSource,
    ResourceType,
)

from contracts.records import Record
from tests.support.deployment.deployment import Deployment, pair
from tests.support.kafka.batches import batch_of, sealed
from tests.support.kafka.brokers import ApacheKafka
from tests.support.pipeline.lab import NOON, arrived, exposure, outcome

pytestmark = pytest.mark.nightly

MB: Final = 1_000_000
MICROSECONDS: Final = NOON  # as a record's time, which is in ms
LARGE: Final = 60  # outcomes of 1 MB each, in a batch that is small while it is compressed


@pytest.fixture(scope="module")
def hostile(apache: ApacheKafka, tmp_path_factory: pytest.TempPathFactory) -> Deployment:
    """Give a deployment whose worker has read the hostile records and closed every window."""
    deployment = Deployment.make(apache.bootstrap, tmp_path_factory.mktemp("hostile"), partitions=1)
    _accept_any_time(deployment)
    deployment.publish(pair("before", 11))
    named = [("caf_", b"e")]
    batches: Mapping[str, Sequence[Sequence[Record]]] = {
        "exposure": [
            [arrived(0, exposure("header", 11), headers=named), arrived(1, b"no JSON", headers=named)],
            [arrived(0, exposure("time", 11), MICROSECONDS), arrived(1, b"no JSON", MICROSECONDS)],
            [arrived(0, exposure("large", 11))],
            [arrived(0, b'"' + bytes(100 * MB) + b'"')],
        ],
        "outcome": [
            [arrived(0, outcome("header", 11.5), headers=named), arrived(1, outcome("time", 11.5), MICROSECONDS)],
            [arrived(n, outcome("large", 11.5, attributes={"text": f"{n:07}" * (MB // 7)})) for n in range(LARGE)],
        ],
    }
    asyncio.run(_send(deployment, batches))
    deployment.publish(pair("after", 12))
    deployment.read_to_end("--close-windows")
    return deployment


def test_every_hostile_record_gets_its_expected_fate(hostile: Deployment) -> None:
    outcomes = {fact["unit_id"]: fact["outcomes"] for fact in hostile.facts()}
    assert outcomes == {"before": 1, "header": 1, "time": 1, "large": LARGE, "after": 1}
    assert hostile.fates() == Counter(joined=2 * 4 + 1 + LARGE, not_json=2, too_large=1)


def test_the_audit_confirms_the_fates_of_hostile_records(hostile: Deployment) -> None:
    audit = hostile.evidence("verify")
    assert audit.returncode == 0, audit.stdout + audit.stderr


def test_dead_letters_can_be_read(hostile: Deployment) -> None:
    listed = hostile.evidence("dlq", "ls", "--json")
    assert listed.returncode == 0, listed.stderr
    cut = [letter for letter in hostile.letters() if letter.reason == "too_large"]
    assert [letter.headers["evidence.dlq.size"] for letter in cut] == [str(100 * MB + 2)]
    headers = [letter.headers for letter in hostile.letters() if letter.reason == "not_json"]
    assert [each.get("caf\N{REPLACEMENT CHARACTER}") for each in headers] == ["e", None]
    assert json.loads(listed.stdout)


def _accept_any_time(deployment: Deployment) -> None:
    """Make the topics accept records of any time, as brokers did before Kafka 4."""
    admin = AdminClient(deployment.settings.librdkafka())
    entry = ConfigEntry(
        "message.timestamp.after.max.ms",
        str(2**63 - 1),
        source=ConfigSource.DYNAMIC_TOPIC_CONFIG,
        incremental_operation=AlterConfigOpType.SET,
    )
    resources = [
        ConfigResource(ResourceType.TOPIC, topic, incremental_configs=[entry]) for topic in deployment.settings.topics
    ]
    for future in admin.incremental_alter_configs(resources).values():
        future.result()


async def _send(deployment: Deployment, batches: Mapping[str, Sequence[Sequence[Record]]]) -> None:
    """Publish batches without the checks of clients, which would refuse some of these records."""
    producer = AIOKafkaProducer(bootstrap_servers=deployment.settings.bootstrap_servers, max_request_size=100 * MB)
    await producer.start()
    try:
        for kind, some in batches.items():
            for records in some:
                builder = producer.create_batch()
                builder.close()
                if any(record.headers for record in records):
                    data = sealed(bytearray(batch_of(records).replace(b"caf_", b"caf\xe9")))  # a name that is not UTF-8
                else:
                    data = batch_of(records, "zstd")
                builder._buffer = bytearray(data)  # noqa: SLF001
                builder._relative_offset = len(records)  # noqa: SLF001
                await (await producer.send_batch(builder, deployment.topic(kind), partition=0))
    finally:
        await producer.stop()
