"""Table files: their names, their order, and their metadata."""

import json
from io import BytesIO
from typing import Any

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from contracts.errors import StorageUnavailable
from sinks.committing.manifest import SCHEMA_VERSION
from sinks.formats.parquet import write_parquet
from sinks.formats.tables import TABLES, UNJOINED, day_of
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import DAY, HOUR, NOON, as_staged, rows_of, stage_rows, stamp, table


def parquet(storage: MemoryStorage, name: str) -> pq.ParquetFile:
    return pq.ParquetFile(BytesIO(storage.read(name)))


FULL_FACT: dict[str, Any] = {
    "metrics": [("resolved", 1.0), ("latency", 1840.0)],
    "flags": ["crossover"],
    "attributes": [("plan", "free")],
    "state": "ab",
}


def test_a_new_file_is_in_staging() -> None:
    storage = MemoryStorage()
    (file,) = stage_rows(storage, "facts", table("facts", {}), stamp(12))
    assert (file.table, file.name) == ("facts", "tables/facts/dt=2026-06-07/p00003-000000000012-a.parquet")
    assert file.staged == "staging/p00003/000000000012-a.facts.2026-06-07.0.parquet"
    assert storage.list("staging") == [file.staged]


@pytest.mark.parametrize("name", sorted(TABLES))
def test_a_table_survives_a_round_trip(name: str) -> None:
    storage = MemoryStorage()
    rows = table(name, FULL_FACT if name == "facts" else {}, {})
    (file,) = stage_rows(storage, name, rows, stamp())
    assert as_staged(storage, file) == rows
    assert as_staged(storage, file).schema == TABLES[name]


def test_a_file_reference_has_the_row_count_and_size() -> None:
    storage = MemoryStorage()
    (file,) = stage_rows(storage, "facts", table("facts", {}, {}), stamp())
    assert (file.rows, file.size) == (2, len(storage.read(str(file.staged))))
    assert len(as_staged(storage, file)) == 2


def test_each_day_has_a_file_of_its_own() -> None:
    storage = MemoryStorage()
    rows = table("unjoined", *({"event_time": NOON + hours * HOUR} for hours in (11, 12, 36, -13)))
    files = stage_rows(storage, "unjoined", rows, stamp())
    assert [(file.name.split("/")[2], file.rows) for file in files] == [
        ("dt=2026-06-06", 1),
        ("dt=2026-06-07", 1),
        ("dt=2026-06-08", 1),
        ("dt=2026-06-09", 1),
    ]


def test_no_rows_make_no_files() -> None:
    storage = MemoryStorage()
    assert stage_rows(storage, "facts", table("facts"), stamp()) == []
    assert storage.list("staging") == []


def test_events_are_stored_with_the_day_of_their_fact() -> None:
    """The day is that of the window's start, not of the event."""
    late = {"window_start": NOON, "event_time": NOON + DAY - 1}
    (file,) = stage_rows(MemoryStorage(), "events", table("events", late), stamp())
    assert "/dt=2026-06-07/" in file.name


def test_a_negative_record_time_belongs_to_a_day_before_1970() -> None:
    """Kafka's value for a missing time is -1 ms."""
    (file,) = stage_rows(MemoryStorage(), "refused", table("refused", {"record_time": -1_000}), stamp())
    assert "/dt=1969-12-31/" in file.name


keys = st.tuples(st.integers(0, 2), st.sampled_from(["a", "b", "B", "", "é"]), st.integers(0, 3))


@given(rows=st.lists(keys), ordered=st.booleans())
def test_rows_are_sorted_by_day_flag_key_and_time(rows: list[tuple[int, str, int]], *, ordered: bool) -> None:
    """The input may be sorted or not; rows with equal keys keep their order."""
    rows = sorted(rows) if ordered else rows
    made = table(
        "events",
        *(
            {"window_start": NOON + day * DAY, "flag_key": flag, "event_time": NOON + time, "offset": offset}
            for offset, (day, flag, time) in enumerate(rows)
        ),
    )
    storage = MemoryStorage()
    files = stage_rows(storage, "events", made, stamp())
    found = [offset for file in files for offset in as_staged(storage, file)["offset"].to_pylist()]
    assert found == sorted(range(len(rows)), key=lambda offset: (rows[offset], offset))
    assert [*map(day_of, files)] == sorted({NOON - 12 * HOUR + day * DAY for day, _, _ in rows})


def test_rows_of_several_chunks_are_sorted_as_one() -> None:
    chunks = [table("unjoined", {"offset": offset, "event_time": NOON + offset}) for offset in (2, 1)]
    storage = MemoryStorage()
    (file,) = stage_rows(storage, "unjoined", pa.concat_tables(chunks), stamp())
    assert as_staged(storage, file)["offset"].to_pylist() == [1, 2]


def test_the_metadata_of_a_file_name_its_checkpoint() -> None:
    storage = MemoryStorage()
    (file,) = stage_rows(storage, "facts", table("facts", {}), stamp(12))
    metadata = {
        key.decode(): text.decode() for key, text in parquet(storage, str(file.staged)).metadata.metadata.items()
    }
    assert json.loads(metadata.pop("evidence.offsets")) == {"exposures": [0, 100]}
    assert metadata == {
        "evidence.lake_id": "lake",
        "evidence.partition": "3",
        "evidence.seq": "12",
        "evidence.writer": "a",
        "evidence.pipeline_version": "0.1.0",
        "evidence.schema_version": str(SCHEMA_VERSION),
    }


def test_each_column_has_a_suitable_encoding() -> None:
    """All columns use zstd; filtered ones have statistics, times use deltas, repeated values use dictionaries."""
    storage = MemoryStorage()
    (file,) = stage_rows(storage, "events", table("events", {"values": [("a", 1.0)]}), stamp())
    group = parquet(storage, str(file.staged)).metadata.row_group(0)
    columns = {column.path_in_schema: column for column in map(group.column, range(group.num_columns))}
    assert {column.compression for column in columns.values()} == {"ZSTD"}
    assert columns["offset"].is_stats_set
    assert not columns["unit_id"].is_stats_set
    assert "DELTA_BINARY_PACKED" in columns["event_time"].encodings
    assert "RLE_DICTIONARY" in columns["values.key_value.key"].encodings
    assert "RLE_DICTIONARY" not in columns["unit_id"].encodings


@pytest.mark.parametrize(("units", "has_dictionary"), [(1, True), (10, True), (11, False), (40, False)])
def test_repeated_unit_ids_are_dictionary_encoded(units, has_dictionary):
    storage = MemoryStorage()
    rows = table("events", *({"unit_id": str(number % units)} for number in range(40)))
    (file,) = stage_rows(storage, "events", rows, stamp())
    ids = parquet(storage, file.staged).metadata.row_group(0).column(rows.column_names.index("unit_id"))
    assert ("RLE_DICTIONARY" in ids.encodings) == has_dictionary
    assert as_staged(storage, file) == rows


@pytest.mark.parametrize(
    ("counts", "groups"),
    [((4, 0, 4), [4, 4]), ((4, 1, 4), [4, 5]), ((4, 4, 4), [4, 4, 4]), ((3, 0, 9), [12]), ((9, 0, 3), [12])],
)
def test_a_kind_of_event_has_its_own_row_group_unless_it_is_rare(monkeypatch, counts, groups):
    monkeypatch.setattr("sinks.formats.parquet._MIN_GROUP_ROWS", 4)
    storage = MemoryStorage()
    kinds = zip(("exposure", "guardrail", "outcome"), counts, strict=True)
    rows = table("events", *({"kind": kind} for kind, count in kinds for _ in range(count)))
    (file,) = stage_rows(storage, "events", rows, stamp())
    metadata = parquet(storage, file.staged).metadata
    assert [metadata.row_group(number).num_rows for number in range(metadata.num_row_groups)] == groups
    assert as_staged(storage, file) == rows


def test_kinds_that_alternate_share_a_row_group(monkeypatch):
    monkeypatch.setattr("sinks.formats.parquet._MIN_GROUP_ROWS", 4)
    storage = MemoryStorage()
    rows = table("unjoined", *({"kind": kind} for kind in ("exposure", "outcome") * 10))
    (file,) = stage_rows(storage, "unjoined", rows, stamp())
    assert parquet(storage, file.staged).metadata.num_row_groups == 1


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        pytest.param(table("facts", {}), "rows have the columns", id="columns"),
        pytest.param(
            rows_of(UNJOINED.set(3, pa.field("offset", pa.int32())), {"event_time": NOON}),
            "column offset is int32, not int64",
            id="type",
        ),
        pytest.param(
            pa.table([pa.array([None], field.type) for field in UNJOINED], UNJOINED.names),
            "column reason has 1 nulls",
            id="null",
        ),
    ],
)
def test_rows_of_another_schema_are_refused(rows: pa.Table, problem: str) -> None:
    storage = MemoryStorage()
    with pytest.raises(ValueError, match=problem):
        write_parquet(storage, "a.parquet", rows, UNJOINED, stamp())
    assert not storage.exists("a.parquet")


def test_rows_as_duckdb_returns_them_are_accepted() -> None:
    """DuckDB uses other field names inside lists and maps, and makes every column nullable."""
    storage = MemoryStorage()
    fact = table("facts", FULL_FACT)
    with duckdb.connect() as connection:
        connection.execute("SET TimeZone = 'UTC'")
        (file,) = stage_rows(storage, "facts", connection.from_arrow(fact).to_arrow_table(), stamp())
    assert as_staged(storage, file) == fact


def test_a_write_error_leaves_no_files() -> None:
    def full(operation: str, _name: str) -> None:
        if operation == "write":
            raise StorageUnavailable("cannot write: free space on its disk")

    storage = MemoryStorage(full)
    with pytest.raises(StorageUnavailable):
        stage_rows(storage, "facts", table("facts", {}), stamp())
    assert storage.list("staging") == []
