"""Workers that hang during a checkpoint, past the session timeout, and resume when others own their partitions.

Their lake is in a bucket whose store refuses some requests, drops some responses, and is a second late with others.
"""

from collections.abc import Callable
from signal import SIGSTOP

import pytest

from tests.support.chaos.fleet import fleet_of
from tests.support.chaos.forms import long_form
from tests.support.chaos.load import Load
from tests.support.chaos.points import Plan
from tests.support.chaos.verdict import judge
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import ApacheKafka
from tests.support.lake.faulty_store import faulty_store

HANGING = ("before commit", "after commit")


@long_form
def test_a_worker_that_resumes_with_an_outdated_manifest_is_fenced(
    apache: ApacheKafka,
    deploy: Callable[..., Deployment],
    s3: str,
    bucket_lake: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They do not publish their old checkpoint, although its manifest number was pruned; then they continue."""
    deployment = deploy(apache.bootstrap, lake=bucket_lake, checkpoint_interval="2s", close_interval="5s")
    with faulty_store(s3) as store, fleet_of(deployment) as fleet:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        store.refused = store.lost = store.late = 0.03
        with Load(deployment, 2) as load:
            hanging = [fleet.start(Plan(point, nth=3, signal=SIGSTOP)) for point in HANGING]
            for member in hanging:
                member.wait_for("chaos: SIGSTOP")
            fleet.start()
            for _ in range(3):  # one more than the number of manifests that are kept
                fleet.wait_for_checkpoints()
            for member in hanging:
                member.resume()
            hanging[0].wait_for("another writer has committed")
            fleet.wait_for_checkpoints()
        fleet.stop()
        deployment.read_to_end("--close-windows")
        assert store.faults.keys() == {"refused", "lost", "late"}
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3)
    judge(deployment, load.expected)
