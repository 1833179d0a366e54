"""A task that sees other files than the coordinator fails, instead of returning a part of the result."""

import json
import shutil

import pytest

from contracts.errors import FilesReplaced, StorageUnavailable, UnreadableTable
from sinks.snapshot import take_snapshot
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at
from tests.support.readout.slicing import slice_finely
from unit_metrics.cohorts.entry_tasks import EntryTask
from unit_metrics.tasks.same_files import explain_other_lake


def test_a_missing_file_is_put_down_to_a_compaction_only_in_a_current_lake(tmp_path):
    play = Play(tmp_path / "lake")
    play.traffic(0, 1, 4)
    play.work()
    shutil.copytree(play.root, tmp_path / "old copy")
    play.traffic(1, 2, 4)
    play.work()
    snapshot = take_snapshot(play.storage, "route")

    for name, error_type in {"lake": FilesReplaced, "old copy": StorageUnavailable}.items():
        with pytest.raises(error_type), explain_other_lake(str(tmp_path / name), snapshot):
            raise FilesReplaced("a file is missing")


@pytest.mark.slow
def test_a_table_that_fails_only_while_entries_are_read_is_an_error(tmp_path, monkeypatch):
    table = {"table": str(tmp_path / "scores.jsonl"), "columns": {"unit": "id", "time": "at", "value": "score"}}
    score = table | {"kind": "mean", "aggregate": "mean", "window": "1h", "goal": "increase"}
    play = Play(tmp_path / "lake", metrics={"solved": SOLVED, "cost": COST, "score": score})
    play.traffic(0, 1, 20)
    (tmp_path / "scores.jsonl").write_text(json.dumps({"id": "u1", "at": at(MINUTE).isoformat(), "score": 1}))
    read_entries = EntryTask.__call__

    def refuse(*_):
        raise UnreadableTable("permission denied")

    def read_entries_without_permission(task, connection):
        monkeypatch.setattr("unit_metrics.lake.warehouse_views.read_table_rows", refuse)
        return read_entries(task, connection)

    monkeypatch.setattr(EntryTask, "__call__", read_entries_without_permission)
    slice_finely(monkeypatch)
    with pytest.raises(StorageUnavailable, match="metric score was read only in part: permission denied"):
        play.read()
