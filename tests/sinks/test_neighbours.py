"""A small flag beside large flags: it reads only its own files, and no result depends on which flags share a file."""

import tempfile
from contextlib import closing

import pyarrow.parquet as pq
import pytest

from operations.live_facts import connect
from sinks.committing.lineage import open_lake
from sinks.formats.flag_tags import flag_tag
from sinks.formats.tables import edit_count
from sinks.maintenance.forgetting import UnitRemover
from sinks.snapshot import take_snapshot
from sinks.storage import open_storage
from sinks.storage.file_cache import cache_of
from tests.support.lake.auditing import audited
from tests.support.lake.compacting import copy_lake
from tests.support.pipeline.lab import FLAG, Lab, contract, exposure, outcome

pytestmark = pytest.mark.nightly

UNITS = {"large": 40, "wide": 30, "small": 1, "tiny": 1}
"""The new units of each flag in each checkpoint."""

GROUPS = [{"large"}, {"wide"}, {"small", "tiny"}]

VIEWS = ["events", "facts", "open_events", "all_events", "live_facts"]


def play(large_rows, *, compacts=True):
    """Return a lake with compacted and other tables, residue, and sorted, merged and new segments."""
    lab = Lab(contracts=tuple(contract(FLAG.replace("key: route", f"key: {flag}")) for flag in UNITS))
    open_lake(lab.storage, lambda: "lake")
    writer = lab.writer()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sinks.formats.flag_groups.LARGE_IN_SEGMENTS", large_rows)
        patch.setattr("sinks.formats.flag_groups.LARGE_IN_TABLES", large_rows)
        patch.setattr("sinks.formats.parquet._MIN_GROUP_ROWS", 25)
        patch.setattr("pipeline.write.segment_plans._MIN_SORTED_ROWS", 400)
        patch.setattr("pipeline.write.segment_plans._SIZE_CLASSES", {4_000: 7})
        for hour in range(0, 80, 8):
            for flag, count in UNITS.items():
                units = [f"u{hour}-{number}" for number in range(count)]
                lab.publish("exposures", *(exposure(unit, hour, flagKey=flag) for unit in units))
                lab.publish("outcomes", *(outcome(unit, hour, flagKey=flag) for unit in [*units, units[0]]))
            lab.read_all(writer)
            lab.checkpoint(writer, close=hour not in {8, 40, 72})
        assert not compacts or lab.compact(writer)
    return lab


@pytest.fixture(scope="module")
def apart():
    return play(large_rows=25)


@pytest.fixture(scope="module")
def mixed():
    return play(large_rows=10_000)


def rows_of(lake, view, condition):
    with closing(connect(lake, flag_views=False)) as connection:
        return connection.sql(f"SELECT flag_key, unit_id FROM {view} WHERE {condition} ORDER BY ALL").fetchall()  # noqa: S608


def test_large_flags_have_their_own_segments_residue_and_table_files(apart):
    manifest = apart.writer().base
    assert all(file.flags.keys() in GROUPS for file in (*manifest.segments, *manifest.residue))
    assert {flag for file in manifest.segments if file.index_size for flag in file.flags} == {"large", "wide"}

    tags = {frozenset(file.flag_tags.split()) for file in manifest.files if file.table != "unjoined"}
    assert tags == {frozenset(map(flag_tag, group)) for group in GROUPS}


def test_the_files_of_flags_change_no_result(apart, mixed):
    assert apart.fates() == mixed.fates()
    assert sorted(map(repr, apart.rows("facts"))) == sorted(map(repr, mixed.rows("facts")))


def test_a_compaction_separates_the_flags_that_small_closes_have_mixed(monkeypatch):
    lab = play(large_rows=10_000, compacts=False)
    UnitRemover(lab.storage, ["u0-1"], clock=lab.clock, new_id=lab.new_id).forget(0)
    writer = lab.writer()
    before = {file.name for file in writer.base.files}
    facts = sorted(map(repr, lab.rows("facts")))

    monkeypatch.setattr("sinks.formats.flag_groups.LARGE_IN_TABLES", 25)
    assert lab.compact(writer)
    assert not lab.compact(writer)

    merged = [file for file in writer.base.files if file.name not in before and file.table != "unjoined"]
    assert {frozenset(file.flag_tags.split()) for file in merged} == {frozenset(map(flag_tag, g)) for g in GROUPS}
    assert sorted(map(repr, lab.rows("facts"))) == facts
    assert any(edit_count(file.name) for file in merged)
    assert sum(edit_count(file.name) for file in writer.base.files) == sum(map(edit_count, before))


def test_in_a_shared_table_file_a_large_flag_has_its_own_row_groups(mixed):
    for file in mixed.writer().base.files:
        if file.table == "facts":
            source = pq.ParquetFile(mixed.storage.source(file))
            groups = [source.read_row_group(number)["flag_key"] for number in range(source.num_row_groups)]
            assert [flags.unique().to_pylist() for flags in groups] == [["large"], ["small", "tiny"], ["wide"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "views"),
    [("flag_key = 'small'", [*VIEWS, "events_once", "open_units"]), ("flag_key IN ('small', 'tiny')", VIEWS)],
)
def test_a_query_of_small_flags_needs_no_file_of_large_flags(apart, mixed, tmp_path, monkeypatch, condition, views):  # noqa: PLR0917
    monkeypatch.setattr("sinks.formats.flag_groups.LARGE_IN_TABLES", 25)
    copy_lake(apart.storage, open_storage(str(tmp_path / "apart")))
    copy_lake(mixed.storage, open_storage(str(tmp_path / "mixed")))
    manifest = apart.writer().base
    unneeded = [file.name for file in (*manifest.segments, *manifest.residue) if "small" not in file.flags]
    for table in ("events", "facts"):
        of_large = sorted(
            file.name for file in manifest.files if (file.table, file.flag_tags) == (table, flag_tag("large"))
        )
        assert len(of_large) > 1
        unneeded += of_large[1:]  # DuckDB takes the schema from the first file
    for name in unneeded:
        (tmp_path / "apart" / name).write_bytes(b"unreadable")

    for view in views:
        expected = rows_of(tmp_path / "mixed", view, condition)
        assert expected
        assert rows_of(tmp_path / "apart", view, condition) == expected, view


@pytest.mark.slow
@pytest.mark.parametrize("condition", ["true", "flag_key <> 'small'", "flag_key = 'small' OR unit_id = 'u56-7'"])
def test_other_filters_find_the_rows_of_all_flags(apart, tmp_path, monkeypatch, condition):
    monkeypatch.setattr("sinks.formats.flag_groups.LARGE_IN_TABLES", 25)
    copy_lake(apart.storage, open_storage(str(tmp_path)))
    with closing(connect(tmp_path, flag_views=False)) as connection:
        for view, rows in {"events_once": 2 * 720, "live_facts": 720}.items():
            connection.execute(f"CREATE OR REPLACE TABLE whole AS FROM {view}")
            assert len(connection.table("whole")) == rows
            assert len(connection.sql(f"FROM {view} WHERE {condition}")) == len(
                connection.table("whole").filter(condition)
            )


def test_filters_on_any_column_of_open_events_mean_what_they_mean_in_duckdb(apart, tmp_path):
    conditions = [
        *("kind IN ('outcome', 'x')", "event LIKE 'sh%'", "event LIKE '%ow%'", "model_route IS NULL", "kind > 'f'"),
        *("model_route <> 'b'", "model_route IS DISTINCT FROM 'a'", "flag_key NOT IN ('large', 'wide')"),
        *("guardrail = 'x' OR kind = 'outcome'", "event_time >= '2026-06-10'", "NOT fallback_used", '"offset" % 2 = 0'),
        *("values['resolved'] = 1", "flag_key ILIKE 'SMALL'", "flag_key IN (SELECT 'tiny')", "flag_key LIKE 's%'"),
    ]
    copy_lake(apart.storage, open_storage(str(tmp_path)))
    with closing(connect(tmp_path, flag_views=False)) as connection:
        connection.execute("CREATE TABLE whole AS FROM open_events")
        whole = connection.table("whole")
        for condition in conditions:
            rows = len(connection.sql(f"FROM open_events WHERE {condition}"))
            assert 0 < rows == len(whole.filter(condition)) < len(whole), condition


@pytest.mark.slow
def test_a_unit_is_forgotten_in_the_files_of_all_flags():
    lab = play(large_rows=25)
    assert audited(lab).clean
    UnitRemover(lab.storage, ["u0-0", "u56-0"], clock=lab.clock, new_id=lab.new_id).forget(0)
    lab.checkpoint(lab.writer(), close=True, everything=True)
    assert len(lab.rows("facts")) == 720 - 2 * len(UNITS)
    assert audited(lab).clean


@pytest.mark.slow
def test_a_query_stays_within_a_cache_that_is_far_smaller_than_the_lake(apart, bucket_lake, tmp_path, monkeypatch):
    copy_lake(apart.storage, open_storage(bucket_lake))
    sizes = [file.size for _, file in take_snapshot(apart.storage).segments]
    cache_of.cache_clear()
    limit = min(sizes) // 2
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr("sinks.storage.file_cache.MAX_CACHE_BYTES", limit)
    monkeypatch.setattr("unit_metrics.lake.segment_rows._MAX_HELD_BYTES", limit)

    assert len(rows_of(bucket_lake, "events_once", "true")) == 2 * 720
    assert sum(path.stat().st_size for path in tmp_path.rglob("*.arrow")) <= 2 * max(sizes) < sum(sizes) / 2
