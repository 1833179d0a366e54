"""Workers merge small files of past days, and delete rows that are too old, while they continue to read."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from sinks.maintenance.compaction import MIN_FILES_TO_MERGE
from tests.support.deployment.deployment import Deployment, exposure, pair
from tests.support.pipeline.lab import FLAG

pytestmark = pytest.mark.nightly


def test_a_worker_merges_the_files_of_a_past_day(
    embedded: str, deploy: Callable[..., Deployment], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    deployment = deploy(embedded, partitions=1, compact_interval="300ms", allowed_lateness="1h", keep_events="3650d")
    day = Path(deployment.settings.lake) / "tables" / "facts" / "dt=2026-06-07"
    with deployment.worker() as worker:
        for hour in range(MIN_FILES_TO_MERGE):  # each a file: one fact becomes due
            deployment.publish([*pair(f"u{hour}", hour), exposure(f"v{hour}", hour + 25.1)])
            worker.until(lambda: len(deployment.rows("facts")) > hour, "a fact")  # noqa: B023
        before = deployment.facts()
        deployment.publish([exposure("w", 24 + 25.1)])  # after this, no window of the day can be open
        worker.wait_for(f"{2 * MIN_FILES_TO_MERGE} files became 2")
        assert len([*day.iterdir()]) == 1
        assert deployment.facts()[:MIN_FILES_TO_MERGE] == before
        deployment.publish([exposure("x", 80), exposure("old", 0, timestamp="2001-06-07T00:00:00Z")])
        worker.until(lambda: len(deployment.rows("facts")) == 2 * MIN_FILES_TO_MERGE + 1, "the facts of the next day")
        worker.wait_for("deleted expired rows")
        assert [file for file in scratch.rglob("*") if file.is_file()] == [], "a killed worker would leave these"
        worker.process.terminate()
        assert worker.wait() == 0
    assert deployment.places_with_fate() == sorted(set(deployment.places_with_fate()))
    assert deployment.evidence("verify").returncode == 0


def test_a_worker_warns_before_it_deletes_the_units_of_a_test(embedded: str, deploy: Callable[..., Deployment]) -> None:
    deployment = deploy(embedded, partitions=1, keep_facts="7d")
    deployment.publish(pair("u", 0))
    log = deployment.read_to_end("--close-windows").stderr
    assert log.index("set EVIDENCE_KEEP_FACTS=") < log.index("deleted expired rows")

    without_setting = deployment.with_settings(keep_facts=None)
    assert "EVIDENCE_KEEP_FACTS=" in without_setting.evidence("doctor", "--json").stdout
    assert "EVIDENCE_KEEP_FACTS=" in without_setting.evidence("status").stdout


def test_a_flag_that_outlasts_the_retention_stops_no_worker(embedded: str, deploy: Callable[..., Deployment]) -> None:
    deployment = deploy(embedded, partitions=1)
    file = deployment.settings.flags / "billing.yaml"
    file.write_text(FLAG.replace("route", "billing").replace("24h", "90d"))

    def days_ago(days: int) -> str:
        return (datetime.now(UTC) - timedelta(days)).isoformat()

    deployment.publish([exposure("old", 0, timestamp=days_ago(100)), exposure("recent", 0, timestamp=days_ago(30))])
    deployment.publish([exposure("open", 0, flagKey="billing", timestamp=days_ago(20))])
    deployment.read_to_end()

    file.unlink()
    short = deployment.with_settings(keep_events="9d", keep_facts="9d")
    short.read_to_end()
    assert [fact["unit_id"] for fact in deployment.facts()] == ["recent"]

    short.read_to_end("--close-windows")
    assert deployment.facts() == []
