"""Workers wait while a broker is unavailable; no checkpoint passes an unacknowledged dead letter."""

import signal
import time
import urllib.request
from collections.abc import Callable

import pytest

from tests.support.deployment.deployment import Deployment, exposure, pair
from tests.support.kafka.brokers import ApacheKafka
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
