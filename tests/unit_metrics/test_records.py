"""Readouts read the same events with Arrow as the view `source.records` has."""

from collections import Counter
from contextlib import closing

import pyarrow as pa
import pytest

from contracts.errors import DamagedFile
from contracts.times import to_microseconds
from contracts.wire.columns import KINDS
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.arrays import map_lookup
from sinks.snapshot import take_snapshot, with_newer_files
from tests.support.lake.released import OLDEST_AND_NEWEST, RELEASES, Release
from tests.support.readout.releases import MINUTE, Play, at
from unit_metrics.experiments.call_reports import REPORT_COLUMNS
from unit_metrics.lake.connection import translated_errors
from unit_metrics.lake.record_selection import OUTCOME_KINDS, RecordSelection
from unit_metrics.lake.records import LakeRecords, RecordIndex

COLUMNS = ["unit_id", "kind", "variation", "event_time", "guardrail", "failed", "segments", "partition", "copy"]
MAPS = {"attributes": "plan", "values": "cost"}


def play_all_fates(root):
    """Return a release with joined, open, late, repeated and orphaned events, some of them with IDs."""
    play = Play(root)
    play.traffic(0, 1, 30, ran={"attributes": {"plan": "free", "locale": "de"}, "segments": ["web"]})
    play.traffic(1, 2, 30, ran={"failed": True})
    play.send("guardrails", 1.5, "u45", "control", event="review", guardrail="unsafe", severity="low", value=1)
    play.send("outcomes", 1.5, "nobody", "control", event="done", cost=3)
    play.work()

    play.call(0.5, "late", "control")
    play.traffic(2, 2.5, 30, ran={"attributes": {"locale": "en", "plan": "pro"}})
    play.work(close=False)
    for day in (2.5, 2.5, 2.5 + MINUTE):
        play.expose(day, "repeated", "control")
        play.expose(day, "repeated", "control", eventId="once")
        play.send("outcomes", day, "repeated", "control", event="done", eventId="once")
    play.work(close=False)
    return play


def describe(batches):
    """Return the number of equal rows, and the number of rows that share each `copy`, whose values may differ."""
    rows = []
    for batch in batches:
        columns = {name: batch[name] for name in COLUMNS} | {name: map_lookup(batch[name], MAPS[name]) for name in MAPS}
        rows += pa.table(columns).to_pylist()
    copies = Counter((row["unit_id"], row.pop("copy")) for row in rows)
    return Counter(map(repr, rows)), sorted((unit, count) for (unit, _), count in copies.items())


def open_reader(play, **options):
    return closing(LakeRecords(str(play.root), take_snapshot(play.storage), **options))


@pytest.fixture(params=[1_000, 0], ids=["Arrow", "DuckDB"])
def either_decoder(request, monkeypatch):
    monkeypatch.setattr("unit_metrics.lake.records.MAX_SMALL_FILES", request.param)


@pytest.mark.nightly
@pytest.mark.slow_variations
@pytest.mark.usefixtures("either_decoder")
@pytest.mark.parametrize(("since_day", "rows_per_batch"), [(-1, 3), (0.5, 100_000), (2.2, 3)])
def test_each_selection_gets_the_rows_of_the_view(tmp_path, monkeypatch, since_day, rows_per_batch):
    monkeypatch.setattr("sinks.formats.parquet.ROW_GROUP_ROWS", rows_per_batch)
    monkeypatch.setattr("unit_metrics.lake.batches.BATCH_ROWS", rows_per_batch)
    monkeypatch.setattr("unit_metrics.lake.segment_rows._MAX_SMALL_BYTES", rows_per_batch)
    since = to_microseconds(at(since_day))
    selections = [RecordSelection("route", kinds, [*COLUMNS, *MAPS], since) for kinds in (["exposure"], OUTCOME_KINDS)]

    with open_reader(play_all_fates(tmp_path)) as records:
        batches = [*records.read(*selections)]
        for selection in selections:
            rows, copies = describe(batch for selected, batch in batches if selected is selection)
            assert (rows, copies) == describe(records.query(selection.sql()))
            assert ("repeated", 3) in copies
        assert records.has_files("events")
        assert records.has_files("unjoined")


@pytest.mark.usefixtures("either_decoder")
def test_the_events_of_other_flags_are_left_out(tmp_path):
    with open_reader(play_all_fates(tmp_path)) as records:
        assert not [*records.read(RecordSelection("other", KINDS, COLUMNS))]


@pytest.mark.nightly(except_for=OLDEST_AND_NEWEST)
@pytest.mark.slow
@pytest.mark.parametrize("name", RELEASES)
def test_arrow_reads_the_files_of_every_release(tmp_path, monkeypatch, name):
    monkeypatch.setattr("unit_metrics.lake.records.SMALL_FILE_ROWS", 0)
    release = Release(name, tmp_path / "lake")
    snapshot = take_snapshot(release.storage)
    with closing(LakeRecords(str(release.lake), snapshot)) as records:
        for flag_key in snapshot.versions_by_flag:
            selection = RecordSelection(flag_key, KINDS, sorted({*COLUMNS, *MAPS, *REPORT_COLUMNS, "trace_id"}))
            rows, copies = describe(batch for _, batch in records.read(selection))
            assert rows
            assert (rows, copies) == describe(records.query(selection.sql()))


@pytest.mark.parametrize(("spare_files", "is_connected"), [(0, False), (-1, True)])
def test_only_many_small_files_need_a_database(tmp_path, monkeypatch, spare_files, is_connected):
    play = play_all_fates(tmp_path)
    play.call(9, "closes all earlier windows", "control")
    play.work()
    most_files = max(Counter(file.table for file in take_snapshot(play.storage).files).values())
    monkeypatch.setattr("unit_metrics.lake.records.MAX_SMALL_FILES", most_files + spare_files)

    with open_reader(play) as records:
        assert [*records.read(RecordSelection("route", KINDS, COLUMNS))]
        assert [*records.read_facts("route", ["window_end"])]
        assert ("tables" in vars(records)) == is_connected


@pytest.mark.slow
def test_a_second_reader_takes_the_open_events_from_the_index(tmp_path):
    play = play_all_fates(tmp_path)
    index = RecordIndex()
    count_open = "SELECT count(*) FROM source.open_events"
    with open_reader(play, index=index) as first, open_reader(play, index=index) as second:
        selection = RecordSelection("route", KINDS, [*COLUMNS, *MAPS])
        expected = describe(batch for _, batch in first.read(selection))
        assert describe(batch for _, batch in second.read(selection)) == expected

        assert first.connection.sql(count_open).fetchall() > [(0,)]
        index.is_open.update({name: pa.array([False] * len(marks)) for name, marks in index.is_open.items()})
        assert second.connection.sql(count_open).fetchall() == [(0,)]


@pytest.mark.usefixtures("either_decoder")
def test_duplicates_are_left_out_unless_they_are_versions_of_a_row(tmp_path):
    play = Play(tmp_path)
    play.expose(0, "unit", "control")
    for event_id, marker in [("repeated", {}), ("updated", {VERSION_MARKER: 1}), ("updated", {VERSION_MARKER: 2})] * 2:
        play.send("outcomes", MINUTE, "unit", "control", event="done", eventId=event_id, **marker)
    play.expose(9, "closes all earlier windows", "control")
    play.work()

    selection = RecordSelection("route", OUTCOME_KINDS, ["event_id"])
    with open_reader(play) as records:
        ids = Counter(text for _, batch in records.read(selection) for text in batch["event_id"].to_pylist())
        assert ids == Counter(text for (text,) in records.connection.sql(selection.sql()).fetchall())
    assert ids == {"repeated": 1, "updated": 4}


@pytest.mark.slow_variations
@pytest.mark.usefixtures("either_decoder")
def test_facts_are_those_of_the_snapshot(tmp_path):
    play = play_all_fates(tmp_path)
    snapshot = take_snapshot(play.storage, "route")
    play.call(9, "closes all earlier windows", "control")
    play.work()

    def read_units(snapshot, checkpoints=None, flag_key="route"):
        with closing(LakeRecords(str(tmp_path), snapshot, checkpoints)) as records:
            batches = records.read_facts(flag_key, ["unit_id"])
            return sorted(unit for rows in batches for unit in rows["unit_id"].to_pylist())

    units = read_units(snapshot)
    newest = take_snapshot(play.storage, "route")
    assert 0 < len(units) < len(read_units(newest))
    assert read_units(with_newer_files(play.storage, snapshot)) == units
    assert read_units(newest, {manifest.partition: manifest.seq for manifest in snapshot.manifests}) == units
    assert not read_units(snapshot, flag_key="other")


@pytest.mark.slow_variations
@pytest.mark.usefixtures("either_decoder")
@pytest.mark.parametrize("pattern", ["tables/events/*/*.parquet", "segments/*/*[0-9].arrow"])
@pytest.mark.parametrize("damage", ["delete", "truncate"])
def test_a_damaged_file_is_named(tmp_path, pattern, damage):
    play = play_all_fates(tmp_path)
    with open_reader(play) as records:
        file = max(tmp_path.glob(pattern))
        if damage == "delete":
            file.unlink()
        else:
            file.write_bytes(file.read_bytes()[:-20])

        with pytest.raises(DamagedFile, match=file.name), translated_errors(tmp_path):
            [*records.read(RecordSelection("route", KINDS, COLUMNS))]


@pytest.mark.nightly
@pytest.mark.slow
def test_attributes_with_more_values_than_a_parquet_dictionary_holds_are_read(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 0.5, 20_000):
        play.expose(day, unit, variation, attributes={"plan": unit.ljust(200, "x")})
    play.work()

    with open_reader(play) as records:
        selection = RecordSelection("route", ["exposure"], [*COLUMNS, *MAPS])
        assert describe(batch for _, batch in records.read(selection)) == describe(records.query(selection.sql()))
