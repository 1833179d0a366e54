"""Workers and commands use a lake in a bucket directly, like one in a directory."""

from collections.abc import Callable

from sinks.maintenance.compaction import MIN_FILES_TO_MERGE
from tests.support.deployment.deployment import Deployment, exposure, pair


def test_workers_and_commands_share_a_lake_in_a_bucket(
    embedded: str, bucket_lake: str, deploy: Callable[..., Deployment]
) -> None:
    deployment = deploy(embedded, partitions=1, lake=bucket_lake, compact_interval="300ms", allowed_lateness="1h")
    with deployment.worker() as worker:
        for hour in range(MIN_FILES_TO_MERGE):
            deployment.publish([*pair(f"u{hour}", hour), exposure(f"v{hour}", hour + 25.1)])
            worker.until(lambda: len(deployment.rows("facts")) > hour, "a fact")  # noqa: B023
        deployment.publish([exposure("w", 24 + 25.1)])
        worker.wait_for(f"{2 * MIN_FILES_TO_MERGE} files became 2")
        worker.until(lambda: deployment.evidence("status").returncode == 0, "a healthy status")
        assert bucket_lake in deployment.evidence("status").stdout
        worker.process.terminate()
        assert worker.wait() == 0
    assert deployment.places_with_fate() == sorted(set(deployment.places_with_fate()))
    assert deployment.evidence("verify").returncode == 0
    found = deployment.evidence("query", "--json", "SELECT count(*) AS facts, sum(outcomes) AS outcomes FROM facts")
    assert found.stdout == '{"facts":4,"outcomes":4}\n'
