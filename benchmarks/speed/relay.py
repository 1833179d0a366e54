"""CPU time per JSON record and peak memory of `evidence relay`, beside plain consumers with pydantic.

Each program reads a small and a large backlog; the difference leaves out its start-up. Every record gives an event.

python -m benchmarks.speed.relay [--records 600000]
"""

import argparse
import json
from collections.abc import Iterator
from typing import Final
from uuid import UUID

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from benchmarks.harness.testbed import ROOT, Testbed, Usage, start_testbed
from benchmarks.workloads.stream import EXAMPLE, PLAIN, Stream
from runtime.kafka.producer import RELIABLE_PRODUCER_OPTIONS

SOURCE: Final = (ROOT / "examples" / "sources" / "segment.yaml").read_text(encoding="utf-8")
PROGRAMS: Final = ("evidence relay", "plain consumer with pydantic", "the same, validating only")


def tracking_events(count: int) -> Iterator[str]:
    for number in range(count):
        user = number // 2
        viewed = {
            "experiment_id": "exp_31",
            "experiment_name": "support_answer_model_route",
            "variation_id": str(user % 2),
        }
        viewed["variation_name"] = ("control", "candidate")[user % 2]
        closed = {"conversation_id": f"conv_{user}", "resolved": user % 3 > 0}
        yield json.dumps(
            {
                "type": "track",
                "event": "Ticket Closed" if number % 2 else "Experiment Viewed",
                "messageId": str(UUID(int=number * 7919**9 % 2**128)),
                "userId": f"user_{user}",
                "anonymousId": str(UUID(int=user * 104729**7 % 2**128)),
                "timestamp": f"2026-06-07T10:{number // 60_000 % 60:02}:{number // 1000 % 60:02}.{number % 1000:03}Z",
                "properties": closed if number % 2 else viewed,
                "context": {"locale": "en-GB"},
            }
        )


def publish_source(testbed: Testbed, topic: str, count: int) -> None:
    connection = {"bootstrap.servers": testbed.broker.bootstrap}
    admin = AdminClient(connection)
    admin.create_topics([NewTopic(topic, 4, 1)])[topic].result()
    producer = Producer(
        {**connection, **RELIABLE_PRODUCER_OPTIONS, "queue.buffering.max.messages": 0, "compression.type": "lz4"}
    )
    for value in tracking_events(count):
        producer.produce(topic, value)
    producer.flush()


def measure(testbed: Testbed, count: int) -> list[tuple[int, Usage]]:
    """Return the records and the usage of each program, for a backlog of about `count` records."""
    name = f"relay-{count}"
    stream = Stream(PLAIN, count, EXAMPLE)
    settings = testbed.prepare(name, stream)
    topic = f"{name}-tracking"
    publish_source(testbed, topic, count)
    sources = testbed.home / f"{name}-sources"
    sources.mkdir()
    (sources / "segment.yaml").write_text(SOURCE.replace("segment.events", topic), encoding="utf-8")

    def usage(*command: str) -> Usage:
        with testbed.run(settings | {"EVIDENCE_SOURCES": str(sources)}) as run:
            run.start(*command)
            return run.wait()[0]

    brokers = testbed.broker.bootstrap
    plain = usage("benchmarks.speed.peers.plain_consumer", brokers, f"{name}-", str(testbed.home / f"{name}.parquet"))
    validating = usage("benchmarks.speed.peers.plain_validator", brokers, topic)
    return [(count, usage("cli.main", "relay", "--stop-at-end")), (stream.count, plain), (count, validating)]


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=600_000)
    records = parser.parse_args().records
    with start_testbed() as testbed:
        small, large = measure(testbed, records // 4), measure(testbed, records)

    print(f"| program | CPU µs per record | peak MB, {records // 4:,} records | {records:,} records |")
    print("|---|---:|---:|---:|")
    for program, (few, before), (many, after) in zip(PROGRAMS, small, large, strict=True):
        cost = (after.cpu - before.cpu) / (many - few) * 1e6
        print(f"| {program} | {cost:.1f} | {before.peak / 1e6:.0f} | {after.peak / 1e6:.0f} |")


if __name__ == "__main__":
    main()
