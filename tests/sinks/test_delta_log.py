"""The Delta log next to the table files, read with delta-rs and Polars."""

import json
import os
from copy import copy
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable

from contracts.durations import DAY
from operations.audit.audit import audit
from sinks.committing.commit import recover_partition
from sinks.formats.tables import TABLES
from sinks.maintenance.delta_exports import MAX_EXPORT_PAUSE
from sinks.maintenance.delta_log import LogChange, update_logs
from sinks.maintenance.forgetting import UnitRemover
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.storage import open_storage
from tests.support.lake.compacting import compact_lake, copy_lake, lab_with_small_files
from tests.support.pipeline.lab import NOON, Lab, outcome
from unit_metrics.views import read_with_retries

pytestmark = pytest.mark.nightly

OPTIONS: Final = {"allow_http": "true"}
YESTERDAY: Final = NOON - DAY  # `compact_lake` runs at noon
FILES: Final = {"facts": 5, "events": 5, "unjoined": 2, "refused": 2, "unit_events": 2}


@pytest.fixture(params=["directory", "bucket"])
def lake(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Give a lake with small files."""
    place = str(tmp_path / "lake" if request.param == "directory" else request.getfixturevalue("bucket_lake"))
    copy_lake(lab_with_small_files().storage, open_storage(place))
    return place


def read(lake: str) -> list[Any]:
    """Return all rows of all tables."""
    tables = (pl.scan_delta(f"{lake}/tables/{table}", storage_options=OPTIONS).collect() for table in TABLES)
    return [sorted(map(repr, table.rows())) for table in tables]


class Stream:
    """A streaming reader of a table. It reads each version's added files, if they are marked as data changes."""

    def __init__(self, table: Path) -> None:
        self.table, self.rows, self.version = table, 0, 0

    def read(self, *, ignore_deletes: bool = False) -> int:
        """Return the number of rows so far."""
        for log in sorted((self.table / "_delta_log").glob("*.json"))[self.version :]:
            self.version += 1
            actions = [*map(json.loads, log.read_text().splitlines())]
            files = [action[kind] for action in actions for kind in ("add", "remove") if kind in action]
            assert len({file["dataChange"] for file in files}) <= 1, "a commit mixes both values"
            if ignore_deletes and not any("add" in action for action in actions):
                continue
            for action in actions:
                assert not action.get("remove", {}).get("dataChange"), "rows that were read before have changed"
                if action.get("add", {}).get("dataChange"):
                    self.rows += pq.read_metadata(self.table / action["add"]["path"]).num_rows
        return self.rows


def test_a_stream_over_a_table_continues_after_a_compaction(tmp_path: Path) -> None:
    lab = local_lab(tmp_path)
    tables = [Stream(tmp_path / "tables" / table) for table in TABLES]

    def read_all() -> list[int]:
        update_logs(str(tmp_path), YESTERDAY)
        return [table.read() for table in tables]

    assert read_all() == [8, 16, 2, 2, 2]
    compact_lake(lab.storage)
    late(lab, 1)
    assert read_all() == [8, 16, 3, 2, 2], "a new file of the day, in the same version"


def test_a_stream_that_ignores_deletes_continues_after_old_days_were_deleted(tmp_path: Path) -> None:
    lab = local_lab(tmp_path)
    tables = [Stream(tmp_path / "tables" / table) for table in TABLES]
    update_logs(str(tmp_path), YESTERDAY)
    seen = [table.read() for table in tables]
    strict = copy(tables[0])
    retention = RetentionEnforcer(
        lab.storage, RetentionPolicy(DAY, DAY), clock=lambda: NOON + 30 * DAY, new_id=lab.new_id
    )
    base = recover_partition(lab.storage, 0)
    assert base is not None
    retention.expire(base)
    update_logs(str(tmp_path), YESTERDAY)
    assert [table.read(ignore_deletes=True) for table in tables] == seen
    with pytest.raises(AssertionError, match="were read before"):
        strict.read()
    assert read(str(tmp_path)) == [[]] * len(TABLES)


@pytest.mark.slow
@pytest.mark.parametrize("is_merged", [False, True])
def test_pseudonymised_rows_are_a_delta_data_change_even_after_a_compaction(tmp_path: Path, *, is_merged: bool) -> None:
    lab = local_lab(tmp_path)
    update_logs(str(tmp_path), YESTERDAY)
    facts = Stream(tmp_path / "tables" / "facts")
    facts.read()
    units = [row["unit_id"] for row in pq.ParquetFile(min(tmp_path.glob("tables/facts/dt=*/*"))).read().to_pylist()]
    UnitRemover(lab.storage, units, clock=lab.clock, new_id=lab.new_id, rename=lambda _: "other").forget(0)
    if is_merged:
        compact_lake(lab.storage)
    update_logs(str(tmp_path), YESTERDAY)
    with pytest.raises(AssertionError, match="were read before"):
        facts.read(ignore_deletes=True)


@pytest.mark.parametrize(("age", "files"), [(DAY - 1, 5), (DAY, 2)])
def test_files_stay_for_a_day_after_their_export(tmp_path: Path, age: int, files: int) -> None:
    lab = local_lab(tmp_path)
    for time in (NOON - age, NOON - age // 2, NOON):
        update_logs(str(tmp_path), time)
    compact_lake(lab.storage)
    assert len([*tmp_path.glob("tables/facts/dt=*/*")]) == files


@pytest.mark.slow
def test_a_stream_gets_the_rows_that_were_written_between_two_exports(tmp_path: Path) -> None:
    lab = local_lab(tmp_path)
    update_logs(str(tmp_path), NOON - MAX_EXPORT_PAUSE + 1)
    unjoined = Stream(tmp_path / "tables" / "unjoined")
    assert unjoined.read() == 2
    late(lab, 2)
    compact_lake(lab.storage)
    update_logs(str(tmp_path), NOON)
    assert unjoined.read() == 4


@pytest.mark.slow
def test_compaction_ignores_an_abandoned_log_and_its_stream_then_fails(tmp_path: Path) -> None:
    lab = local_lab(tmp_path)
    update_logs(str(tmp_path), NOON - MAX_EXPORT_PAUSE)
    unjoined = Stream(tmp_path / "tables" / "unjoined")
    assert unjoined.read() == 2
    late(lab, 2)
    compact_lake(lab.storage)
    assert LogChange("unjoined", 1, 2) in update_logs(str(tmp_path), YESTERDAY)
    with pytest.raises(AssertionError, match="were read before"):
        unjoined.read()


def test_a_log_of_an_earlier_release_keeps_its_versions_long_enough(tmp_path: Path) -> None:
    local_lab(tmp_path)
    update_logs(str(tmp_path), NOON)
    facts = tmp_path / "tables" / "facts"
    DeltaTable(facts).alter.set_table_properties({"delta.logRetentionDuration": "interval 1 day"})
    update_logs(str(tmp_path), NOON)
    assert DeltaTable(facts).metadata().configuration["delta.logRetentionDuration"] == "interval 3 days"


def local_lab(directory: Path) -> Lab:
    """Return the lab with small files, its lake in a directory."""
    lab, storage = lab_with_small_files(), open_storage(str(directory))
    copy_lake(lab.storage, storage)
    return replace(lab, storage=storage)


def late(lab: Lab, files: int) -> None:
    """Add files of late records to the first day."""
    for number in range(files):
        writer = lab.writer()
        lab.publish("outcomes", outcome(f"late {number}", 3))
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)


@pytest.mark.slow
def test_readers_get_all_rows_or_an_error_while_files_are_merged(lake: str) -> None:
    assert update_logs(lake, YESTERDAY) == [LogChange(table, count, 0) for table, count in FILES.items()]
    before = read(lake)
    assert [len(rows) for rows in before] == [8, 16, 2, 2, 2]
    errors = []

    def look(_step: str) -> None:
        try:
            assert read(lake) == before
        except FileNotFoundError as error:
            errors.append(error)

    compact_lake(open_storage(lake), look)
    look("after it")
    assert errors
    merged = [LogChange("facts", 1, 4), LogChange("events", 1, 4)]
    assert update_logs(lake, YESTERDAY) == [*merged, *(LogChange(table, 0, 0) for table in [*FILES][2:])]
    assert read(lake) == before
    assert {(change.added, change.removed) for change in update_logs(lake, YESTERDAY)} == {(0, 0)}


@pytest.mark.slow
def test_credentials_may_come_from_a_profile(bucket_lake: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy_lake(lab_with_small_files().storage, open_storage(bucket_lake))
    profile = tmp_path / "credentials"
    profile.write_text("[analyst]\naws_access_key_id = test\naws_secret_access_key = test\n")
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(profile))
    monkeypatch.setenv("AWS_PROFILE", "analyst")
    assert update_logs(bucket_lake, NOON) == [LogChange(table, count, 0) for table, count in FILES.items()]


@pytest.mark.slow
def test_a_delta_log_with_many_updates_has_checkpoints_and_keeps_few_versions(tmp_path: Path) -> None:
    """The checkpoint files must not be read as rows."""
    storage = open_storage(str(tmp_path))
    copy_lake(lab_with_small_files().storage, storage)
    update_logs(str(tmp_path), YESTERDAY)
    log = tmp_path / "tables" / "facts" / "_delta_log"
    while not [*log.glob("*.checkpoint.parquet")]:
        for version in log.iterdir():
            os.utime(version, (0, 0))
        facts = DeltaTable(log.parent)
        facts.create_write_transaction([], "append", facts.schema(), partition_by=["dt"])
    assert len([*log.glob("*.json")]) == 1
    compact_lake(storage)
    assert update_logs(str(tmp_path), YESTERDAY)[0] == LogChange("facts", 1, 4)
    assert len(pl.scan_delta(log.parent).collect()) == 8
    with read_with_retries(tmp_path, lambda lake: lake.sql("SELECT count(*) FROM facts").fetchall()) as found:
        assert found == [(8,)]
    assert audit(storage, None).clean


def test_a_new_table_column_appears_in_the_delta_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copy_lake(lab_with_small_files().storage, open_storage(str(tmp_path)))
    update_logs(str(tmp_path), YESTERDAY)
    monkeypatch.setitem(TABLES, "facts", TABLES["facts"].append(pa.field("added", pa.string())))
    update_logs(str(tmp_path), YESTERDAY)
    facts = pl.scan_delta(f"{tmp_path}/tables/facts").collect()
    assert facts["added"].null_count() == len(facts) == 8
