"""Lakes that released versions wrote open whole, and this version continues them."""

import json
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import duckdb
import pandas as pd
import polars as pl
import pyarrow.parquet as pq
import pytest

from operations.audit.audit import audit
from sinks.committing.lineage import Lineage
from sinks.committing.manifest import SCHEMA_VERSION
from sinks.formats.tables import FACTS
from sinks.snapshot import list_snapshot
from sinks.time_selection import TimeSelection
from sinks.views import connect
from tests.support.join.marks import MARKS_OF_ALL_RELEASES
from tests.support.lake.released import OLDEST_AND_NEWEST, RELEASES, Release
from tests.support.lake.rows import rewrite_steps


class Killed(Exception):
    """The worker died."""


def die_at(last: str, step: str) -> None:
    if step == last:
        raise Killed


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Release:
    return Release(request.param, tmp_path / "lake")


def assert_sound(release: Release) -> None:
    report = audit(release.storage, None)
    assert report.clean, "\n".join(report.lines())


def assert_complete(release: Release) -> None:
    """Assert that the tables have what the release itself made of its open events."""
    expected, found = release.expected(), release.found()
    names = next(line.keys() for line in expected if isinstance(line, dict)) - {"checkpoint"}
    assert sorted(_text(line, names) for line in found) == sorted(_text(line, names) for line in expected)


def _text(line, names) -> str:
    if not isinstance(line, dict):
        return json.dumps(line)
    if newer_marks := {*line["flags"]}.difference(MARKS_OF_ALL_RELEASES):
        marks = [mark for mark in line["flags"] if mark not in newer_marks]
        line = line | {"flags": marks, "clean": not marks}
    return json.dumps({name: line[name] for name in sorted(names)})


@pytest.mark.nightly(except_for=OLDEST_AND_NEWEST)
@pytest.mark.slow
def test_all_views_read_the_lake(release: Release) -> None:
    with connect(release.lake) as lake:
        rows = {view: len(lake.sql(f'FROM "{view}"')) for (view,) in lake.execute("SHOW TABLES").fetchall()}
        (unaccounted,) = lake.execute("SELECT sum(unaccounted) FROM account").fetchone() or ()
        (known,) = lake.execute("SELECT count(failures + partition + checkpoint) FROM facts").fetchone() or ()
    assert {view for view, count in rows.items() if not count} <= {
        "gaps",
        "unit_events",
        "removals",
        "retention",
    }  # of later versions
    assert known == rows["facts"]
    assert unaccounted == 0
    assert_sound(release)


@pytest.mark.nightly
@pytest.mark.slow_variations
@pytest.mark.parametrize("release", ["0.0.1", "0.0.2", "0.1.0"], indirect=True)  # before and with duplicate keys
def test_closing_the_windows_changes_no_event_of_events_once(release: Release) -> None:
    def read_events():
        with connect(release.lake) as lake:
            return lake.sql(
                'SELECT unit_id, kind, event, event_time, "values" FROM events_once ORDER BY ALL'
            ).fetchall()

    before = read_events()
    release.close_windows()
    assert read_events() == before


@pytest.mark.slow_variations
@pytest.mark.parametrize("release", ["0.0.1", "0.0.2"], indirect=True)  # without and with these columns in its files
def test_units_have_the_partition_and_checkpoint_of_their_facts(release: Release) -> None:
    with connect(release.lake) as lake:
        units = lake.sql(
            "SELECT unit_id, partition, checkpoint FROM units_route WHERE checkpoint IS NOT NULL"
        ).fetchall()
        facts = lake.sql("SELECT unit_id, partition, checkpoint FROM facts").fetchall()
    assert units
    assert sorted(units) == sorted(facts)


def test_a_selection_by_time_finds_every_row(release: Release) -> None:
    snapshot = list_snapshot(release.storage, "route")
    assert {file.table for file in snapshot.files} >= {"facts", "events", "unjoined", "refused"}
    for file in snapshot.files:
        rows = pq.ParquetFile(release.lake / file.name).read()
        column = next(name for name in ("event_time", "window_start", "record_time") if name in rows.column_names)
        for time in {*rows[column].drop_null().cast("int64").to_pylist()}:
            assert TimeSelection([(time, time + 1)]).has_file(file, snapshot.fact_window), file.name


@pytest.mark.nightly(except_for=OLDEST_AND_NEWEST)
@pytest.mark.slow_variations
def test_open_events_give_the_same_facts_after_a_crash_at_any_upgrade_step(release: Release) -> None:
    newest = Lineage(release.storage, 0).newest()
    assert newest is not None
    dies = newest.schema_version < SCHEMA_VERSION
    for partition, step in zip([0, 0, 0, 1], rewrite_steps("upgrade"), strict=True):  # the third is after the commit
        with pytest.raises(Killed) if dies else nullcontext():
            release.take_over(partition, partial(die_at, step))
    release.close_windows()
    assert_complete(release)


@pytest.mark.nightly(except_for=OLDEST_AND_NEWEST)
@pytest.mark.slow
def test_compactions_give_all_table_files_the_same_columns(release: Release) -> None:
    release.close_windows()
    release.compact()
    assert_complete(release)
    assert_sound(release)
    files, columns = f"{release.lake}/tables/facts/dt=*/*.parquet", FACTS.names
    assert duckdb.read_parquet(files).columns[: len(columns)] == columns
    assert pl.read_parquet(files).columns[: len(columns)] == columns
    assert [*pd.read_parquet(release.lake / "tables" / "facts").columns] == [*columns, "dt"]
