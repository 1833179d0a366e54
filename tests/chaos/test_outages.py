"""Workers wait while brokers restart, crash or hang, and while dead-letter topics refuse writes."""

import time
from collections.abc import Callable

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from contracts.dead_letters import DLQ_SUFFIX
from tests.support.chaos.fleet import fleet_of
from tests.support.chaos.forms import long_form
from tests.support.chaos.load import Load
from tests.support.chaos.verdict import judge
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import ApacheKafka
from tests.support.waiting import until

HANGING_S = 4.0  # two sessions


@long_form
def test_workers_continue_after_an_outage_of_the_broker(
    own_apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    """The broker restarts, crashes, and hangs for longer than a session."""
    deployment = deploy(own_apache.bootstrap)
    with fleet_of(deployment) as fleet:
        with Load(deployment, 5) as load:
            for _ in range(2):
                fleet.start()
            fleet.wait_for_checkpoints()
            own_apache.stop()
            own_apache.start()
            fleet.wait_for_checkpoints()
            own_apache.kill()
            own_apache.start()
            fleet.wait_for_checkpoints()
            own_apache.freeze()
            thaw_at = time.monotonic() + HANGING_S
            until(lambda: time.monotonic() > thaw_at, what="time to pass")
            own_apache.thaw()
            fleet.wait_for_checkpoints()
        fleet.stop()
        deployment.read_to_end("--close-windows")
    judge(deployment, load.expected)


@long_form
def test_checkpoints_wait_for_a_dead_letter_topic_that_refuses_writes(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    """The worker logs the refusal, and continues by itself once the topic accepts dead letters."""
    deployment = deploy(apache.bootstrap)
    topics = [topic + DLQ_SUFFIX for topic in deployment.settings.topics]
    _limit_message_size(deployment, topics, 1)
    with fleet_of(deployment) as fleet:
        with Load(deployment, 6) as load:
            member = fleet.start()
            member.wait_for("checkpoints wait until the record is accepted")
            assert [row for row in deployment.rows("refused") if row["reason"] != "rerouted"] == []
            _limit_message_size(deployment, topics, 1_000_000)
            fleet.wait_for_checkpoints()
        fleet.stop()
        deployment.read_to_end("--close-windows")
    judge(deployment, load.expected)


def _limit_message_size(deployment: Deployment, topics: list[str], size: int) -> None:
    change = ConfigEntry("max.message.bytes", str(size), incremental_operation=AlterConfigOpType.SET)
    resources = [ConfigResource(ResourceType.TOPIC, topic, incremental_configs=[change]) for topic in topics]
    admin = AdminClient(deployment.settings.librdkafka())
    for answer in admin.incremental_alter_configs(resources).values():
        answer.result()
