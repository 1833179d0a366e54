"""A small day is one file. No query sees a row twice, or lacks one, while a day changes its layout."""

import fcntl
import json
from contextlib import suppress

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from msgspec.structs import replace

from contracts.durations import DAY, MINUTE
from contracts.errors import StorageUnavailable
from contracts.wire.markers import VERSION_MARKER
from export.destination.folder import MARKER, TableDestination
from export.destination.layout import fit_change
from export.hours import backlog, file_plan
from export.old_exports import LONGEST_STEP
from sinks.exports import TablesExport, record_export
from sinks.storage import LocalStorage
from tests.support.exported_tables import Exported, expire, forget, old_marker
from tests.support.readout.releases import Play, at

BOTH_FORMATS = pytest.mark.parametrize("table_format", ["parquet", "delta"])
HOURS = ["02", "07", "12"]


def slow(test):
    return pytest.mark.slow(pytest.mark.nightly(test))


@pytest.fixture
def large_day():
    return 10


@pytest.fixture
def table_format():
    return "parquet"


@pytest.fixture
def exported(tmp_path, table_format, monkeypatch):
    """Give an export, which has not run yet, of three days with three calls each."""
    monkeypatch.setattr(LocalStorage, "listing_s", 0)
    play = Play(tmp_path / "lake")
    for day in range(3):
        for time in (0.1, 0.3, 0.52):
            play.call(day + time, f"user {day + time}", "control", eventId=f"order {day + time}")
    play.work()
    return Exported(play, tmp_path / "tables", table_format)


def layout(exported, day, table="events_once"):
    folder = f"{at(day):dt=%Y-%m-%d}/"
    keys = exported.anew().export.destination.tables[table].files()
    return sorted(key.removeprefix(folder) for key in keys if key.startswith(folder))


def count(exported, table="events_once"):
    [(rows,)] = exported.ask(f"SELECT count(unit_id) FROM {table}", table)  # noqa: S608
    return rows


def enlarge_second_day(play):
    for number in range(3):
        play.call(1.3, f"further {number}", "control")
    play.work()


def export_hours(exported, monkeypatch):
    """Write the tables and the marker of an earlier version."""
    with monkeypatch.context() as patch:
        patch.setattr(file_plan, "LARGE_DAY", 0)
        exported.anew().round()
    marker = json.loads((exported.folder / MARKER).read_text())
    (exported.folder / MARKER).write_text(json.dumps(marker | json.loads(old_marker(exported.format))))


@pytest.mark.parametrize(("records", "small"), [(9, {1, 2, 3}), (10, {3})])
def test_a_day_is_small_unless_it_or_the_day_before_is_large(records, small):
    assert file_plan.find_small_days({24: 1, 47: records - 1, 48: 1}, [1, 2, 3]) == small


@pytest.mark.parametrize(
    ("current", "new", "removed", "result"),
    [
        (["d/01", "d/02", "e/01"], ["d/day"], [], ["d/day", "e/01"]),
        (["d/day"], ["d/01", "d/02"], ["d/day"], ["d/01", "d/02"]),
        (["d/day"], ["d/02", "e/01"], [], ["d/day", "e/01"]),
        (["d/01"], ["d/02"], ["d/day"], ["d/01", "d/02"]),
    ],
)
def test_a_change_leaves_each_day_one_whole_layout(current, new, removed, result):
    change = fit_change(current, new, removed)
    assert sorted({*current} - change.removed | change.new) == result


@slow
@BOTH_FORMATS
def test_a_day_that_grows_is_split_with_the_next_day_in_one_step(exported, monkeypatch):
    exported.round()
    assert [layout(exported, day) for day in range(3)] == [["day"]] * 3
    assert layout(exported, 0, "requests") == layout(exported, 0, "facts") == ["day"]
    assert exported.round() == []

    enlarge_second_day(exported.play)
    monkeypatch.setattr(backlog, "RECORDS_PER_QUERY", 1)
    is_over = False
    while not is_over:
        is_over = exported.export.daily.update(lambda: lambda: False)
        assert (count(exported), count(exported, "requests")) in {(18, 9), (24, 9), (24, 12)}
    assert [layout(exported, day) for day in range(3)] == [["day"], HOURS, HOURS]
    assert (count(exported), count(exported, "model_calls")) == (24, 12)


@slow
@BOTH_FORMATS
def test_corrections_forget_and_retention_reach_the_files_of_days(exported):
    play = exported.play
    enlarge_second_day(play)
    exported.run()

    play.send("outcomes", 2.6, "user 0.1", "control", event="done", eventId="order 0.1", cost=9, **{VERSION_MARKER: 1})
    play.work()
    forget(play, "further 0", "further 1", "user 0.3")
    exported.run()
    assert exported.ask("SELECT values['cost'] FROM events_once WHERE event_id = 'order 0.1'") == [(9,)]
    assert exported.files_with("further 0") == exported.files_with("user 0.3") == []
    assert [layout(exported, day) for day in range(3)] == [["day"]] * 3

    expire(play, events=2 * DAY, facts=2 * DAY)
    exported.run()
    assert [layout(exported, day) for day in range(3)] == [[], ["day"], ["day"]]


@slow
@pytest.mark.parametrize("change", ["merge", "split"])
def test_after_a_kill_at_any_write_a_query_is_right_or_fails(exported, tmp_path, monkeypatch, change):
    names = [f"{at(0):dt=%Y-%m-%d}/{name}" for name in (*HOURS, "day")]
    export_hours(exported, monkeypatch)
    whole = exported.anew(tmp_path / "whole")
    whole.round()
    hours = {key: exported.folder / f"events_once/{key}.parquet" for key in names[:-1]}
    day = {names[-1]: whole.folder / f"events_once/{names[-1]}.parquet"}
    before, after = (hours, day) if change == "merge" else (day, hours)

    failures = 0
    for writes in range(7):
        killed = exported.anew(tmp_path / f"killed {writes}")
        table = killed.export.destination.tables["events_once"]
        table.update(before)
        with monkeypatch.context() as patch, suppress(IndexError):
            allowed = [*range(writes)]
            replace_file, delete = LocalStorage.replace, LocalStorage.delete
            patch.setattr(
                "export.destination.parquet_table.parallel_map", lambda call, keys: [call(key) for key in keys]
            )
            patch.setattr(LocalStorage, "replace", lambda *arguments: (allowed.pop(), replace_file(*arguments)))  # noqa: B023
            patch.setattr(LocalStorage, "delete", lambda own, *all_: [(allowed.pop(), delete(own, n)) for n in all_])  # noqa: B023
            table.update(after, before)

        try:
            assert count(killed) == 6
        except duckdb.Error:
            failures += 1
            with pytest.raises(StorageUnavailable, match="an export is replacing the files of"):
                table.paths()
        assert table.conflicts() == []
        assert layout(killed, 0) in [["day"], HOURS]
        assert count(killed) == 6
    assert failures == 5


@slow
@BOTH_FORMATS
def test_an_export_that_has_not_seen_a_merge_neither_doubles_nor_drops_rows(exported, monkeypatch):
    export_hours(exported, monkeypatch)
    exported.play.call(2.6, "late", "control")
    exported.play.work()
    update, rivals = TableDestination.update, [exported.anew()]

    def be_overtaken(*arguments):
        if rivals:
            with monkeypatch.context() as patch:
                patch.setattr(file_plan, "LARGE_DAY", 10)
                rivals.pop().round()
        update(*arguments)
        assert (count(exported), count(exported, "requests")) in {(20, 9), (20, 10)}

    monkeypatch.setattr(file_plan, "LARGE_DAY", 0)
    monkeypatch.setattr(TableDestination, "update", be_overtaken)
    exported.round()
    assert count(exported, "requests") == 10


@slow
@BOTH_FORMATS
def test_hours_that_an_old_export_has_written_beside_a_day_are_removed(exported, tmp_path, monkeypatch):
    exported.round()
    hourly = exported.anew(tmp_path / "hourly")
    export_hours(hourly, monkeypatch)
    key = f"{at(0):dt=%Y-%m-%d}/02"
    [file] = hourly.folder.glob(f"events_once/{key}.*parquet")
    with monkeypatch.context() as patch:
        for module in ("parquet_table", "delta_table"):
            patch.setattr(f"export.destination.{module}.fit_change", lambda _, new, gone: fit_change((), new, gone))
        exported.export.destination.tables["events_once"].update({key: file})
    assert count(exported) == 20

    exported.round()
    assert (count(exported), layout(exported, 0)) == (18, ["day"])


@slow
@pytest.mark.parametrize(
    ("state", "waits"),
    [
        ({"complete_through": 1}, False),
        ({}, True),
        ({"every": MINUTE}, True),
        ({"every": MINUTE, "has_stopped": True}, False),
    ],
    ids=["finished", "begun", "running", "stopped"],
)
def test_old_tables_are_merged_once_their_export_has_ended(exported, monkeypatch, state, waits):
    export_hours(exported, monkeypatch)
    old = TablesExport(str(exported.folder), "parquet", exported.clock.now(), **state)
    record_export(exported.play.storage, old)

    exported.round()
    exported.export.record()
    exported.anew().round()
    assert not isinstance(json.loads((exported.folder / MARKER).read_text())["format"], str)  # it stops that export
    assert layout(exported, 0) == (HOURS if waits else ["day"])

    if old.every:
        record_export(exported.play.storage, replace(old, problem=f"cannot export events: has a damaged {MARKER}"))
    else:
        exported.clock.ahead += LONGEST_STEP
    exported.round()
    assert (layout(exported, 0), count(exported)) == (["day"], 18)


@slow
def test_a_day_keeps_its_file_and_its_rows_while_a_file_of_the_lake_is_missing(exported):
    play = exported.play
    exported.round()
    [missing] = play.root.glob(f"tables/events/{at(1):dt=%Y-%m-%d}/*.parquet")
    enlarge_second_day(play)
    content = missing.read_bytes()
    missing.unlink()
    exported.round()
    assert (layout(exported, 1), count(exported)) == (["day"], 18)

    missing.write_bytes(content)
    exported.round()
    assert (layout(exported, 1), count(exported)) == (HOURS, 24)


@slow
def test_another_programs_file_with_the_name_of_an_hour_is_not_merged_away(exported):
    exported.round()
    file = exported.folder / f"events_once/{at(2):dt=%Y-%m-%d}/23.parquet"
    pq.write_table(pa.table({"mine": [1]}), file)
    exported.play.call(2.6, "late", "control")
    exported.play.work()
    exported.export.update_events()  # as in a process that has started earlier
    assert file.exists()


@slow
def test_a_directory_without_locks_keeps_a_file_per_hour(exported, monkeypatch):
    def refuse(*_):
        raise OSError

    monkeypatch.setattr(fcntl, "flock", refuse)
    exported.round()
    assert layout(exported, 0) == HOURS


@slow
@pytest.mark.parametrize(("table_format", "names"), [("parquet", HOURS), ("delta", ["day"])])
def test_in_a_bucket_only_delta_has_files_of_days(exported, bucket_lake, names):
    in_bucket = exported.anew(bucket_lake)
    in_bucket.export.run()
    assert layout(in_bucket, 0) == names
