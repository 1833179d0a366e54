"""Which segments and residue a close still needs, and how they are merged."""

from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from pipeline.write.segment_plans import drop_expired, merge_plan
from sinks.committing.manifest import SegmentRef
from sinks.formats.segments import RESIDUE, SEGMENT
from tests.support.join.chain import source
from tests.support.lake.rows import manifest, topic

FLAG = "f"
PAST_50 = {FLAG: 50}


def events(*times: int, flag: str = FLAG) -> pa.Table:
    """Make outcomes with these times and ascending offsets."""
    count = len(times)
    fields: dict[str, Any] = {
        "kind": ["outcome"] * count,
        "topic": ["outcomes"] * count,
        "offset": range(count),
        "record_time": times,
        "event_time": times,
        "flag_key": [flag] * count,
        "unit_id": ["u"] * count,
        "variation": ["A"] * count,
        "event": ["done"] * count,
        "contract_version": ["v"] * count,
        "values": [[("x", 1.0)]] * count,
        "value": [b"{}"] * count,
    }
    schema = plain_schema(EVENT)
    return pa.table([pa.array(fields.get(f.name, [None] * count), f.type) for f in schema], schema=schema)


def times(table: pa.Table) -> list[int]:
    return [int(time) for time in table["event_time"].cast(pa.int64()).to_pylist()]


def segment(*, newest: int = 0, rows: int = 1, flags: dict[str, int] | None = None, last_offset: int = 0) -> SegmentRef:
    return SegmentRef(
        name="segments/p00000/000000000001-w-0.arrow",
        rows=rows,
        size=1,
        crc32=0,
        min_event_time=0,
        max_event_time=newest,
        flags=flags or {FLAG: newest},
        offsets={"outcomes": (0, last_offset)},
    )


def windows(*ends: int) -> pa.Table:
    count = len(ends)
    columns = [
        [FLAG] * count,
        ["u"] * count,
        ["A"] * count,
        pa.array([end - 24 for end in ends], TIMESTAMP),
        pa.array(ends, TIMESTAMP),
    ]
    return pa.table(columns, names=RESIDUE.names[:-1])


def file(rows: int) -> SegmentRef:
    return segment(newest=100, rows=rows)


# ── Which segments a close needs ──────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("closed_offset", "new"), [pytest.param(8, False, id="below"), pytest.param(7, True, id="reached")]
)
def test_a_segment_is_new_until_a_close_has_judged_its_offsets(closed_offset: int, new: bool) -> None:  # noqa: FBT001
    assert (
        manifest(topics={"outcome": topic("outcomes", closed_offset=closed_offset)}).is_new(segment(last_offset=7))
        is new
    )


def test_a_segment_of_a_topic_that_no_close_has_seen_is_new() -> None:
    assert manifest(topics={}).is_new(segment())


@pytest.mark.parametrize(
    ("flags", "stays"),
    [
        pytest.param({FLAG: 50}, False, id="all-decided"),
        pytest.param({FLAG: 51}, True, id="newest-undecided"),
        pytest.param({FLAG: 50, "other": 50}, True, id="one-flag-undecided"),
        pytest.param({"unknown": 1}, True, id="flag-without-horizon"),
    ],
)
def test_a_file_is_dropped_once_its_newest_row_of_each_flag_is_decided(flags: dict[str, int], stays: bool) -> None:  # noqa: FBT001
    old = segment(flags=flags)
    assert merge_plan([old], PAST_50 | {"other": 49}) == ([old] if stays else [], [])


# ── Merging ───────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_merging_needs_ten_files_of_similar_size() -> None:
    assert merge_plan([file(100)] * 9, PAST_50) == ([file(100)] * 9, [])
    assert merge_plan([file(100)] * 10, PAST_50) == ([], [[file(100)] * 10])


def test_only_files_of_similar_size_are_merged() -> None:
    files = [file(1), file(1_000_000)] * 9
    stay, groups = merge_plan([*files, file(2)], PAST_50)
    assert (len(stay), groups) == (9, [[file(1)] * 9 + [file(2)]])


def test_large_files_are_not_merged() -> None:
    assert merge_plan([file(1_000_000)] * 20, PAST_50) == ([file(1_000_000)] * 20, [])


def test_a_merge_takes_a_limited_number_of_rows() -> None:
    assert merge_plan([file(200_000)] * 70, PAST_50) == ([file(200_000)] * 67, [[file(200_000)] * 3])


def test_sorted_segments_are_not_merged() -> None:
    files = [file(100).model_copy(update={"index_size": 1})] * 10
    assert merge_plan(files, PAST_50) == (files, [])


def test_a_partition_never_has_a_hundred_files() -> None:
    files: list[SegmentRef] = []
    for _ in range(400):
        stay, groups = merge_plan([*files, file(50_000)], PAST_50)
        files = [*stay, *(file(sum(each.rows for each in group)) for group in groups)]
        assert len(files) < 100


def test_merging_drops_decided_events(tmp_path: Path) -> None:
    stored = source(events(10, 60, 50), tmp_path / "segment.arrow")
    rows = drop_expired(*stored.tables(SEGMENT.names), "event_time", PAST_50)
    assert times(rows) == [60]
    assert rows.schema.equals(SEGMENT)


def test_merging_keeps_the_events_of_flags_that_no_close_has_decided() -> None:
    table = pa.concat_tables([events(1, flag="other"), events(1)]).combine_chunks()
    rows = drop_expired(table, "event_time", PAST_50)
    assert times(rows) == [1]


def test_merging_drops_old_residue() -> None:
    rows = drop_expired(windows(49, 51), "window_end", PAST_50)
    assert rows["window_end"].cast(pa.int64()).to_pylist() == [51]
