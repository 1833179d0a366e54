"""Two workers and the responder on three brokers, each of which is lost in turn, the group's coordinator included."""

import json
import time

import pytest

from contracts.times import format_time
from runtime.kafka.topics import topic_offsets
from tests.support.chaos.forms import long_form
from tests.support.chaos.shipped import Processes, Product, flag_file
from tests.support.commands import environment, running
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import kafka_jars
from tests.support.kafka.cluster import is_balanced, replicated_cluster
from tests.support.waiting import until

PATIENCE_S = 300
ROLLBACK_S = 45
FAULTS = [("freeze", 0), ("freeze", 1), ("freeze", 2), ("kill", 0)]
HARMED = [[f"harmed_{turn}_{number}" for number in range(6)] for turn in range(len(FAULTS))]


def confirm_unsafe_answers(deployment, flags):
    """Publish a review for each flag, with units that spread over the partitions, and wait until Kafka has them."""
    producer = deployment.producer(**{"topic.metadata.refresh.interval.ms": 1_000})
    review = {"event": "review", "guardrail": "unsafe_answer", "value": True, "severity": "severe", "confirmed": True}
    review |= {"variation": "candidate", "timestamp": format_time(time.time_ns() // 1_000)}
    for flag in flags:
        event = review | {"flagKey": flag, "unitId": flag}
        producer.produce(deployment.settings.guardrails_topic, json.dumps(event), flag)
    assert producer.flush(PATIENCE_S) == 0


@long_form
@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_one_lost_broker_of_three_does_not_hold_up_a_rollback(tmp_path):
    with replicated_cluster(tmp_path, kafka_jars()) as brokers:
        bootstrap = ",".join(broker.bootstrap for broker in brokers)
        defaults = {"session_timeout": "15s", "checkpoint_interval": "60s", "close_interval": "5m"}
        deployment = Deployment.make(
            bootstrap, tmp_path / "home", partitions=6, replicas=3, flag=flag_file("any", "1h"), **defaults
        )
        product = Product(deployment, ["healthy", "first", *(flag for flags in HARMED for flag in flags)], "1h", 1_000)
        respond = ["respond", "--apply", "--no-readouts", "--service", "flagd", "--url", str(product.flagd)]
        commands = {"worker1": ["worker"], "worker2": ["worker"], "respond": respond}

        def roll_back(flags, within_s):
            confirm_unsafe_answers(deployment, flags)
            confirmed_at = time.monotonic()
            until(lambda: product.rolled_back().issuperset(flags), within_s, f"the rollbacks of {flags}")
            return time.monotonic() - confirmed_at

        with Processes(deployment, commands) as processes:
            for name in commands:
                processes.start(name)
            roll_back(["first"], PATIENCE_S)

            for (fault, number), flags in zip(FAULTS, HARMED, strict=True):
                until(lambda: is_balanced(bootstrap) or time.sleep(1), PATIENCE_S, "a balanced cluster")
                product.serve(100, time.time() - 1, time.time())
                broker = brokers[number]
                getattr(broker, fault)()
                print(f"{fault} broker {number + 1}: {roll_back(flags, ROLLBACK_S):.0f} s")  # noqa: T201
                (broker.thaw if fault == "freeze" else broker.start)()

            for name in commands:
                processes.stop(name)
                log = processes.log(name)
                warnings = [line for line in log.splitlines() if " WARNING " in line and "signal" not in line]
                assert " ERROR " not in log
                assert len(warnings) <= 10 * len(FAULTS)

        assert "healthy" not in product.rolled_back()
        for command in ("worker", "--stop-at-end", "--close-windows"), ("verify",):
            with running(environment(deployment.settings), *command, log=tmp_path / "last.log") as process:
                assert process.wait(PATIENCE_S) == 0
        published = sum(sum(topic.end.values()) for topic in topic_offsets(deployment.settings).values())
        assert len(deployment.rows("events")) + len(deployment.rows("unjoined")) == published
