"""A step that only keeps the lake small never stops ingestion."""

from functools import partial

import pytest

from contracts.errors import Fenced
from pipeline.schedule.maintenance import tolerate_failure
from pipeline.telemetry.metrics import WorkerMetrics
from pipeline.write import staging
from sinks.committing import archives
from sinks.committing.lineage import open_lake
from tests.support.lake.auditing import audited
from tests.support.pipeline.lab import TOPICS, Lab, exposure
from tests.support.pipeline.worker_states import worker


def failures(metrics, step) -> float:
    prefix = f'evidence_maintenance_failures_total{{step="{step}"}} '
    [line] = [line for line in metrics.exposition().decode().splitlines() if line.startswith(prefix)]
    return float(line.removeprefix(prefix))


def fail(*_) -> None:
    raise ValueError("unforeseen")


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "module", "function"), [("merge", staging, "drop_expired"), ("archive", archives, "_move_to_archive")]
)
def test_checkpoints_continue_while_a_step_fails_and_catch_up_later(
    step, module, function, monkeypatch, caplog
) -> None:
    monkeypatch.setitem(archives.MAX_INLINE_ENTRIES, "closes", 10)
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    metrics = WorkerMetrics(tuple(TOPICS), worker)
    writer = lab.writer()
    writer.checkpointer.tolerated = partial(tolerate_failure, metrics)

    def close(number) -> int:
        lab.publish("exposures", exposure(f"u{number}", number))
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)
        return len(writer.base.segments if step == "merge" else writer.base.closes)

    with monkeypatch.context() as broken:
        broken.setattr(module, function, fail)
        assert [close(number) for number in range(12)][-1] == 12
    assert failures(metrics, step) == 2
    assert f"partition 0: {step} failed, trying again later: unforeseen" in caplog.text

    assert close(12) < 10
    assert audited(lab).clean


def test_being_fenced_is_not_a_maintenance_failure() -> None:
    metrics = WorkerMetrics(tuple(TOPICS), worker)
    with pytest.raises(Fenced), tolerate_failure(metrics, "compaction", 0):
        raise Fenced("another writer")
    assert failures(metrics, "compaction") == 0
