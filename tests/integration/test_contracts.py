"""Running workers pick up a changed flag file. They report an invalid file and ignore it.

If a new version changes the meaning of facts, its facts are in a new epoch.
"""

import signal
from pathlib import Path

import pytest

from contracts.flags import load_contract
from tests.support.deployment.deployment import Deployment, RunningWorker, exposure
from tests.support.pipeline import lab
from unit_metrics.views import connect

pytestmark = pytest.mark.nightly


def test_a_changed_flag_file_is_used_without_a_restart(deployment: Deployment) -> None:
    deployment = deployment.with_settings(close_interval="1h")  # checkpoints only for new records
    file = deployment.settings.flags / "route.yaml"
    changed = lab.FLAG.replace("window: 24h", "window: 12h").replace("modelRoute: b", "modelRoute: c")
    with deployment.worker() as worker:
        _publish_and_wait(deployment, worker, "before")

        file.write_text(changed)
        worker.wait_for("flag route: using version ")
        _publish_and_wait(deployment, worker, "after", hour=1)

        file.write_text(changed.replace("window: 12h", "window: soon"))
        worker.wait_for(f"{file}:12: experiment.metrics.resolved.window")
        worker.wait_for("route: the last valid version stays in use")
        _publish_and_wait(deployment, worker, "meanwhile", hour=1)
        _end(worker)

    old, new = (load_contract(text, "route.yaml").version for text in (lab.FLAG, changed))
    connection = connect(deployment.settings.lake)
    try:
        rows = connection.sql("SELECT unit_id, contract_version FROM exposures_open").fetchall()
    finally:
        connection.close()
    assert dict(rows) == {"before": old, "after": new, "meanwhile": new}
    assert {path.stem for path in (Path(deployment.settings.lake) / "contracts").iterdir()} == {old, new}

    file.write_text(changed)
    deployment.read_to_end("--close-windows")
    connection = connect(deployment.settings.lake)
    try:
        versions = connection.sql("SELECT epoch, contract_version, facts FROM contracts").fetchall()
        counted = connection.sql("SELECT epoch, variation, facts FROM facts_by_variation").fetchall()
    finally:
        connection.close()
    assert versions == [(1, old, 1), (2, new, 2)]
    assert counted == [(1, "control", 1), (2, "control", 2)]


def test_workers_with_different_flag_files_refuse_nothing(deployment: Deployment) -> None:
    """During a deployment, only one of two workers has the file of a new flag."""
    second = deployment.with_settings(flags=deployment.home / "second")
    second.settings.flags.mkdir()
    (second.settings.flags / "new.yaml").write_text(lab.FLAG.replace("key: route", "key: new"))
    with deployment.worker() as old:
        old.wait_for("partition 1: continuing from checkpoint")
        with second.worker() as new:
            old.wait_for("flag new: this worker has no file for it; using ")
            old.wait_for("given up")  # one of its two partitions
            new.wait_for("continuing from checkpoint")
            deployment.publish(exposure(f"u{number}", 0, flagKey="new") for number in range(20))
            new.until(lambda: deployment.passed() == 20, "all in the lake")
            _end(new)
        _end(old)
    assert deployment.rows("refused") == []


def _publish_and_wait(deployment: Deployment, worker: RunningWorker, unit: str, hour: float = 0) -> None:
    """Publish an exposure of the unit, and wait until the checkpoint with it is complete."""
    before = deployment.passed()
    deployment.publish([exposure(unit, hour)])
    worker.until(lambda: deployment.passed() > before, unit)
    for number, manifest in deployment.manifests().items():
        worker.wait_for(f"partition {number}: checkpoint {manifest.seq},")


def _end(worker: RunningWorker) -> None:
    worker.process.send_signal(signal.SIGTERM)
    assert worker.wait() == 0, worker.output()
