"""Workers wait while a broker or the lake is unavailable; no checkpoint passes an unacknowledged dead letter."""

import signal
import time
import urllib.request
from collections.abc import Callable

import pytest

from tests.support.deployment.deployment import Deployment, exposure, pair
from tests.support.kafka.brokers import ApacheKafka
from tests.support.lake.faulty_store import faulty_store
from tests.support.ports import free_port

pytestmark = pytest.mark.nightly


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


@pytest.mark.parametrize(("failures", "exit_code"), [(1, 0), (2, 3)])
def test_the_last_checkpoint_has_two_attempts(apache, deploy, s3, bucket_lake, monkeypatch, *, failures, exit_code):
    deployment = deploy(apache.bootstrap, lake=bucket_lake, checkpoint_interval="1h")
    deployment.publish(pair("u1", 0))
    refusals = iter([True] * failures)
    with faulty_store(s3) as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        store.denies = lambda method, path: method == "PUT" and "p00000/000000000001" in path and next(refusals, False)
        ended = deployment.evidence("worker", "--stop-at-end")
        assert ended.returncode == exit_code, ended.stderr
        assert deployment.passed() == (0 if exit_code else 2)


def test_a_checkpoint_that_keeps_failing_does_not_delay_a_stop(apache, deploy, s3, bucket_lake, monkeypatch):
    deployment = deploy(apache.bootstrap, lake=bucket_lake)
    deployment.publish(pair("u1", 0))
    with faulty_store(s3) as store:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        store.denies = lambda method, path: method == "PUT" and "p00000/000000000001" in path
        with deployment.worker() as worker:
            worker.wait_for("trying again")
            worker.process.send_signal(signal.SIGTERM)
            assert worker.wait() == 3, worker.output()
    _, after_the_stop = worker.output().split("stopping: a last checkpoint")
    assert "trying again" not in after_the_stop
