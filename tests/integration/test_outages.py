"""Workers wait while a broker or topic is unavailable; no checkpoint passes an unacknowledged dead letter."""

import signal
import time
import urllib.request
from collections.abc import Callable

from confluent_kafka.admin import AdminClient, NewTopic

from contracts.dead_letters import DLQ_SUFFIX
from operations.demo.broker import free_port
from tests.support.deployment.deployment import Deployment, exposure, pair
from tests.support.kafka.brokers import ApacheKafka


def test_a_worker_survives_a_broker_outage(own_apache: ApacheKafka, deploy: Callable[..., Deployment]) -> None:
    """The outage begins while a dead letter is sent, and is longer than the session timeout."""
    port = free_port()
    deployment = deploy(own_apache.bootstrap, web_port=port)
    deployment.publish(pair("u1", 0))
    with deployment.worker() as worker:
        worker.until(lambda: deployment.passed() == 2, "checkpoints")
        deployment.publish([exposure("u2", 0, eventId=[7])])
        own_apache.kill()
        worker.wait_for("Group Coordinator Request failed")
        noticed_at = time.monotonic()
        worker.until(lambda: time.monotonic() - noticed_at > 3, "an outage beyond the session timeout of 2 s")
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/livez", timeout=10) as alive:  # our own
            assert alive.status == 200, "restarting the worker would not fix an outage"
        own_apache.start()
        deployment.publish(pair("u3", 1))
        worker.until(lambda: deployment.passed() == 5, "the rest")
        worker.process.send_signal(signal.SIGTERM)
        assert worker.wait() == 0, worker.output()
    deployment.with_new_group().read_to_end("--close-windows")
    assert deployment.places_with_fate() == deployment.places()
    assert [letter.reason for letter in deployment.letters()] == ["schema_violation"]


def test_a_missing_dead_letter_topic_blocks_checkpoints(on_apache: Deployment) -> None:
    """The topic is missing from the start, and is later deleted and recreated while the worker runs."""
    admin = AdminClient(on_apache.settings.librdkafka())
    letters = on_apache.topic("exposure") + DLQ_SUFFIX
    admin.delete_topics([letters])[letters].result()
    on_apache.publish([exposure("u1", 0, eventId=[7]), *pair("u1", 0)])
    with on_apache.worker() as worker:
        worker.wait_for(f"{letters} [")
        worker.wait_for("checkpoints wait until the record is accepted")
        assert on_apache.places_with_fate() == []
        admin.create_topics([NewTopic(letters, 2, 1)])[letters].result()
        worker.until(lambda: on_apache.passed() == 3, "all")

        admin.delete_topics([letters])[letters].result()
        on_apache.publish([exposure("u1", 0, eventId=[8]), *pair("u1", 1)])
        worker.until(lambda: worker.output().count("checkpoints wait until") == 2, "the second refusal")
        assert on_apache.passed() == 3
        admin.create_topics([NewTopic(letters, 2, 1)])[letters].result()
        worker.until(lambda: on_apache.passed() == 6, "all again")
        worker.process.send_signal(signal.SIGTERM)
        assert worker.wait() == 0, worker.output()
    assert [letter.origin.offset for letter in on_apache.letters()] == [2]


def test_a_second_stop_signal_skips_the_final_checkpoint(on_apache: Deployment) -> None:
    """After a second SIGTERM, the worker abandons the checkpoint that waits for dead letters, and starts no other."""
    admin = AdminClient(on_apache.settings.librdkafka())
    letters = on_apache.topic("exposure") + DLQ_SUFFIX
    admin.delete_topics([letters])[letters].result()
    on_apache.publish([exposure("u1", 0, eventId=[7]), *pair("u1", 0)])
    with on_apache.worker() as worker:
        worker.wait_for("checkpoints wait until the record is accepted")
        on_apache.publish(pair("u1", 1))
        worker.process.send_signal(signal.SIGTERM)
        worker.wait_for("stopping: a last checkpoint")
        worker.process.send_signal(signal.SIGTERM)
        assert worker.wait() == 3, worker.output()
        assert "1 dead letters or copies are not acknowledged" in worker.output()
    admin.create_topics([NewTopic(letters, 2, 1)])[letters].result()
    on_apache.with_new_group().read_to_end("--close-windows")
    assert on_apache.places_with_fate() == on_apache.places()
    assert [letter.reason for letter in on_apache.letters()] == ["schema_violation"]
