"""Tables that a release exported are continued in place, and their rows change only with their table's version."""
# ruff: noqa: S608 - our own queries

import json
import shutil
from types import SimpleNamespace

import pytest
from deltalake import DeltaTable

from export.specs import TABLES
from runtime.clock import Clock
from sinks.sql_text import quote_identifier
from tests.support.exported_tables import Exported, connect_to_tables
from tests.support.lake.released import STORED_LAKES, Release
from tests.support.readout.ramp import nearly

pytestmark = pytest.mark.slow

RELEASES = sorted(path.parent.name for path in STORED_LAKES.glob("*/tables.zip"))


class ClockAt(Clock):
    """Stands still."""

    def __init__(self, time):
        self.time = time

    def now(self):
        return self.time


def read_rows(folder, table_format, columns):
    """Return some columns of each table. Numbers stay numbers, since their last digits may differ."""
    rows = {}
    for name, kinds in columns.items():
        with connect_to_tables(folder, table_format, [name]) as tables:
            selected = (quote_identifier(column) + ("" if kind == "DOUBLE" else "::TEXT") for column, kind in kinds)
            rows[name] = tables.sql(f"SELECT {', '.join(selected)} FROM {name} ORDER BY ALL").fetchall()
    return rows


@pytest.mark.nightly(except_for=[f"{RELEASES[-1]}-delta"])
@pytest.mark.parametrize("table_format", ["parquet", "delta"])
@pytest.mark.parametrize("name", RELEASES)
def test_the_tables_of_a_release_are_continued(tmp_path, name, table_format):
    lake = Release(name, tmp_path / "lake").lake
    shutil.unpack_archive(STORED_LAKES / name / "tables.zip", tmp_path)
    folder = tmp_path / table_format
    versions = json.loads((tmp_path / "versions.json").read_text())
    unchanged = [spec.name for spec in TABLES if versions.get(spec.name) == spec.version]
    with connect_to_tables(folder, table_format, versions) as tables:
        [(exported_at,)] = tables.sql("SELECT epoch_us(max(as_of)) FROM results").fetchall()
        columns = {table: [row[:2] for row in tables.sql(f"DESCRIBE {table}").fetchall()] for table in unchanged}
    if "results" in columns:  # this forecast depends on the fraction of a second that `as_of` lacks
        columns["results"] = [column for column in columns["results"] if column[0] != "ready_at"]
    released = read_rows(folder, table_format, columns)
    identity = DeltaTable(folder / "results").metadata().id if table_format == "delta" else None

    kept = Exported(SimpleNamespace(root=lake), folder, table_format, ClockAt(exported_at))
    new = kept.anew(tmp_path / "new")
    for exported in (kept, new):
        exported.run()
        assert exported.result.problems == []
        rows = read_rows(exported.folder, table_format, columns)
        for table in unchanged:
            assert rows[table] == nearly(released[table]), f"raise the version of {table} in specs.py"
    assert kept.result.rows == new.result.rows
    assert kept.ask("SELECT bool_and(headline <> '' AND explanation <> '') FROM results") == [(True,)]
    assert kept.anew().run() == []

    if identity:
        assert DeltaTable(folder / "results").metadata().id == identity
        for spec in TABLES:
            # Delta appends new columns, so they come after `dt`.
            upgraded, created = (DeltaTable(place / spec.name).schema().fields for place in (folder, new.folder))
            assert {field.name: field for field in upgraded} == {field.name: field for field in created}


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["0.0.1", "0.0.2", "0.1.0", RELEASES[-1]])
def test_each_exposure_of_an_old_lake_is_an_attempt_of_a_request(tmp_path, name):
    exported = Exported(SimpleNamespace(root=Release(name, tmp_path / "lake").lake), tmp_path / "new", clock=Clock())
    exported.run()
    assert exported.result.problems == []
    [(exposures,)] = exported.ask("SELECT count(*) FROM events_once WHERE kind = 'exposure'")
    assert exported.ask("SELECT sum(attempts) FROM requests") == [(exposures,)]
