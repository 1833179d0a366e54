"""References to segments and residue have what a checkpoint needs, so that it need not open the files."""

import pyarrow as pa
import pytest

from contracts.wire.columns import plain_schema
from sinks.formats.segments import (
    RESIDUE,
    in_memory_segment,
    open_segment,
    with_unit_hashes,
    write_residue,
    write_segment,
)
from sinks.storage import Storage, StoredFile
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import NOON, events, rows_of, segment_of, stamp


def read(storage: Storage, file: StoredFile) -> pa.Table:
    source = open_segment(file, storage.source(file))
    names = events().column_names if file.name.endswith("-0.arrow") else RESIDUE.names
    return pa.Table.from_batches([batch(names) for batch in source.batches])


def test_the_reference_of_a_segment_has_times_flags_and_offsets() -> None:
    """Both ends of the offsets are included."""
    storage = MemoryStorage()
    rows = events(
        {"flag_key": "a", "topic": "exposures", "offset": 7, "event_time": NOON},
        {"flag_key": "a", "topic": "exposures", "offset": 5, "event_time": NOON + 9},
        {"flag_key": "b", "topic": "outcomes", "offset": 6, "event_time": NOON + 4},
    )
    segment = segment_of(storage, rows, stamp(12))
    assert segment.name == "segments/p00003/000000000012-a-0.arrow"
    assert (segment.rows, segment.min_event_time, segment.max_event_time) == (3, NOON, NOON + 9)
    assert segment.flags == {"a": NOON + 9, "b": NOON + 4}
    assert segment.offsets == {"exposures": (5, 7), "outcomes": (6, 6)}
    assert read(storage, segment).to_pylist() == rows.to_pylist()


def test_a_segment_has_the_original_record() -> None:
    storage = MemoryStorage()
    rows = events({"kind": "outcome", "value": b"\xff", "key": b"k", "headers": [{"key": "h", "value": None}]})
    assert read(storage, segment_of(storage, rows, stamp())).to_pylist() == rows.to_pylist()


def test_the_reference_of_residue_has_the_last_window_end_of_each_flag() -> None:
    storage = MemoryStorage()
    rows = rows_of(
        plain_schema(RESIDUE), {"window_end": NOON}, {"window_end": NOON + 1}, {"flag_key": "b", "window_end": 5}
    )
    residue = write_residue(storage, [rows.cast(RESIDUE)], stamp(12))
    assert residue is not None
    assert residue.name == "segments/p00003/000000000012-a-0.residue.arrow"
    assert (residue.rows, residue.flags) == (3, {"a": NOON + 1, "b": 5})


@pytest.mark.slow
def test_tables_with_different_dictionaries_make_one_segment() -> None:
    storage = MemoryStorage()
    tables = [events({"flag_key": flag, "value": b"x" * 40_000_000}) for flag in ("a", "b", "c", "a")]
    segment = write_segment(storage, [tables[0], events(), *tables[1:]], stamp())
    assert segment is not None
    assert (segment.rows, [*segment.flags]) == (4, ["a", "b", "c"])
    assert read(storage, segment)["flag_key"].to_pylist() == ["a", "b", "c", "a"]


@pytest.mark.parametrize("rare", [{"guardrail": "unsafe"}, {"model_route": "a"}, {"values": [("cost", 1.0)]}])
def test_a_column_may_have_its_first_value_in_a_later_batch(rare) -> None:
    storage = MemoryStorage()
    tables = [events(*[{}] * 200)] * 200 + [events(rare)]
    segment = write_segment(storage, tables, stamp())
    assert segment is not None
    assert len(open_segment(segment, storage.source(segment)).batches) > 1
    assert read(storage, segment).slice(39_999).to_pylist() == events({}, rare).to_pylist()


@pytest.mark.parametrize(("ranges", "batches"), [(1, 1), (2, 2), (3, 4), (100, 8)])
def test_a_hash_ordered_segment_keeps_the_event_order_within_each_unit(monkeypatch, ranges, batches) -> None:
    monkeypatch.setattr("sinks.formats.segments._RANGE_ROWS", 100)
    storage = MemoryStorage()
    rows = events(*({"unit_id": f"u{offset % 50}", "offset": offset} for offset in range(450)))
    segment = write_segment(storage, [rows[:200], rows[200:400], rows[400:]], stamp(), ranges=ranges)
    assert segment is not None
    assert len(open_segment(segment, storage.source(segment)).batches) == batches
    assert read(storage, segment).sort_by("unit_id").to_pylist() == rows.sort_by("unit_id").to_pylist()


def test_files_and_memory_return_columns_in_the_requested_order() -> None:
    storage = MemoryStorage()
    rows = events({"offset": 1}, {"offset": 2})
    segment = segment_of(storage, rows, stamp())
    (from_file,), (from_memory,) = (
        open_segment(segment, storage.source(segment)).batches,
        in_memory_segment(rows).batches,
    )
    columns = ["unit_hash", "offset", "kind"]
    assert from_file(columns).schema == from_memory(columns).schema
    assert from_file(columns).to_pylist() == from_memory(columns).to_pylist()
    assert from_file(columns).column_names == columns
    assert with_unit_hashes(rows.drop_columns(["unit_hash"])) == rows


def test_without_rows_there_is_no_file() -> None:
    storage = MemoryStorage()
    assert write_segment(storage, [events(), events()], stamp()) is None
    assert storage.list("segments") == []
