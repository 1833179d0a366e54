"""Workers that hang during a checkpoint, past the session timeout, and resume when others own their partitions."""

from collections.abc import Callable
from signal import SIGSTOP

import pytest

from tests.support.chaos.fleet import Fleet, fleet_of
from tests.support.chaos.forms import long_form
from tests.support.chaos.load import Expected, Load
from tests.support.chaos.points import Plan
from tests.support.chaos.verdict import judge
from tests.support.deployment.deployment import Deployment
from tests.support.kafka.brokers import ApacheKafka
from tests.support.lake.faulty_store import faulty_store

HANGING = ("before commit", "after commit")


@pytest.mark.nightly
def test_a_worker_that_resumes_with_an_outdated_manifest_is_fenced(
    apache: ApacheKafka, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(apache.bootstrap)
    with fleet_of(deployment) as fleet:
        expected = hang_and_resume(fleet)
    judge(deployment, expected)


@long_form
def test_a_worker_is_also_fenced_in_a_faulty_bucket(
    apache: ApacheKafka,
    deploy: Callable[..., Deployment],
    s3: str,
    bucket_lake: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The store refuses some requests, drops some responses, and is a second late with others."""
    deployment = deploy(apache.bootstrap, lake=bucket_lake, checkpoint_interval="2s", close_interval="5s")
    with faulty_store(s3) as store, fleet_of(deployment) as fleet:
        monkeypatch.setenv("AWS_ENDPOINT_URL", store.endpoint)
        store.refused = store.lost = store.late = 0.03
        expected = hang_and_resume(fleet)
        assert store.faults.keys() == {"refused", "lost", "late"}
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3)
    judge(deployment, expected)


def hang_and_resume(fleet: Fleet) -> Expected:
    """Hang two workers until the numbers of their next manifests are pruned, resume them, and read to the end."""
    with Load(fleet.deployment, 2) as load:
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
    fleet.deployment.read_to_end("--close-windows")
    return load.expected
