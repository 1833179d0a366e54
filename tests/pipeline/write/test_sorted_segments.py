"""Segments that are sorted by due time make a close read little, and their order never changes a result."""

import random
from collections import Counter

import numpy as np
import pytest

from benchmarks.speed.closes import Load, Partition
from contracts.durations import HOUR
from pipeline.join.due_times import DueTimes
from sinks.committing.lineage import open_lake
from sinks.formats import segments
from sinks.maintenance.forgetting import UnitRemover
from sinks.snapshot import take_snapshot
from tests.support.lake.auditing import audited, replace_manifest
from tests.support.lake.searching import plain
from tests.support.pipeline.lab import FLAG, Lab, contract, exposure, outcome
from unit_metrics.lake.segment_rows import SegmentRows

pytestmark = pytest.mark.nightly


@pytest.fixture
def small_files(monkeypatch):
    monkeypatch.setattr("pipeline.write.segment_plans._MIN_SORTED_ROWS", 20)
    monkeypatch.setattr("sinks.formats.segments._SORTED_BATCH_ROWS", 8)


def play(lab, writer, hours):
    """Close every six hours. Users return, some change their variation, and some events are late or have no window."""
    for end in hours:
        rng = random.Random(end)  # noqa: S311
        for _ in range(12):
            unit = f"u{rng.randrange(25)}"
            hour = max(end - rng.uniform(0, rng.choice([6, 6, 6, 40])), 0)
            variation = rng.choice(["control"] * 5 + ["candidate"])
            lab.publish("exposures", exposure(unit, hour, variation))
            lab.publish("outcomes", outcome(rng.choice([unit, unit, "u0", "nobody"]), hour, variation))
        lab.read_all(writer)
        lab.checkpoint(writer, close=True)


def started():
    lab = Lab()
    open_lake(lab.storage, lambda: "lake")
    return lab, lab.writer()


def results(lab):
    return lab.fates(), sorted(map(repr, lab.rows("facts")))


def sorted_rows(manifest):
    return sum(segment.rows for segment in manifest.segments if segment.index_size)


@pytest.fixture(scope="module")
def unsorted_results():
    lab, writer = started()
    play(lab, writer, range(6, 72, 6))
    assert not sorted_rows(writer.base)
    return results(lab)


@pytest.mark.slow_variations
@pytest.mark.parametrize("hint", ["right", "random"])
def test_the_order_of_stored_events_changes_no_result(unsorted_results, small_files, monkeypatch, hint):
    monkeypatch.setattr("pipeline.join.selection._SELECT_ALL_RATIO", 0)
    monkeypatch.setattr("pipeline.join.parts.PART_EVENTS", 30)
    if hint == "random":
        rng = np.random.default_rng(1)
        monkeypatch.setattr(DueTimes, "_next_ends", lambda _, previous: rng.integers(0, 2**62, len(previous)))
        monkeypatch.setattr(DueTimes, "order", lambda _, events: rng.permutation(len(events)))
    lab, writer = started()
    play(lab, writer, range(6, 72, 6))
    assert sorted_rows(writer.base) > 50
    assert results(lab) == unsorted_results


def test_the_search_for_forgotten_ids_reads_the_index_too(small_files):
    lab, writer = started()
    play(lab, writer, range(6, 24, 6))
    segment = next(segment for segment in writer.base.segments if segment.index_size)
    data = lab.storage.read(segment.name)
    assert plain(segment.name, data[: segment.index_size]) in plain(segment.name, data)


@pytest.mark.slow
def test_open_events_of_the_last_format_are_sorted_a_few_at_a_time(unsorted_results, monkeypatch):
    lab, writer = started()
    play(lab, writer, range(6, 48, 6))
    replace_manifest(lab.storage, writer.base.model_copy(update={"schema_version": 7}))

    monkeypatch.setattr("pipeline.write.segment_plans._MIN_SORTED_ROWS", 20)
    monkeypatch.setattr("pipeline.write.segment_plans._MAX_MERGED_ROWS", 50)
    upgraded = lab.writer()
    assert upgraded.base.segments == writer.base.segments
    play(lab, upgraded, [48])
    assert 20 <= sorted_rows(upgraded.base) <= 50
    assert sum(segment.rows for segment in upgraded.base.segments) > 100

    play(lab, upgraded, range(54, 72, 6))
    assert [segment for segment in upgraded.base.segments if not segment.index_size] == [upgraded.base.segments[-1]]
    assert lab.fates() == unsorted_results[0]
    assert audited(lab).clean


@pytest.mark.slow
def test_a_forgotten_unit_is_in_no_index(small_files):
    lab, writer = started()
    play(lab, writer, range(6, 36, 6))
    assert sorted_rows(writer.base)
    UnitRemover(lab.storage, ["nobody"], clock=lab.clock, new_id=lab.new_id).forget(0)

    writer = lab.writer()
    for file in writer.base.segments:
        reader = segments.open_segment(file, lab.storage.source(file)).fastest_for(["unit_id"])
        assert all("nobody" not in rows["unit_id"].to_pylist() for rows in reader.tables(["unit_id"]))
    lab.checkpoint(writer, close=True, everything=True)
    assert audited(lab).clean


def test_a_query_extracts_a_rare_flag_from_a_sorted_segment(small_files, monkeypatch):
    monkeypatch.setattr("unit_metrics.lake.segment_rows._MAX_SMALL_BYTES", 0)
    lab = Lab(contracts=(contract(), contract(FLAG.replace("key: route", "key: rare"))))
    open_lake(lab.storage, lambda: "lake")
    lab.publish("exposures", exposure("ada", 1, flagKey="rare"), *(exposure(f"u{number}", 1) for number in range(30)))
    writer = lab.reader()
    lab.checkpoint(writer, close=False)
    lab.checkpoint(writer, close=True)
    assert sorted_rows(writer.base) == 31

    [segment] = SegmentRows(lab.storage, take_snapshot(lab.storage, "rare")).segments()
    assert [rows["unit_id"].to_pylist() for rows in segment.read(["unit_id"])] == [["ada"]]


def test_a_close_writes_no_segment_that_is_too_large_to_sort(monkeypatch):
    monkeypatch.setattr("pipeline.write.segment_plans._MAX_MERGED_ROWS", 8)
    monkeypatch.setattr("pipeline.write.staging._CHUNK_ROWS", 1)
    lab, writer = started()
    lab.publish("exposures", *(exposure(f"u{number}", 1) for number in range(10)))
    for _ in range(10):
        lab.read(writer, "exposures", 1)
    lab.read_all(writer)
    lab.checkpoint(writer, close=True)
    assert [segment.rows for segment in writer.base.segments] == [3, 4, 3]


@pytest.mark.parametrize(("unread", "is_sorted"), [(19, True), (20, False)])
def test_a_large_close_sorts_nothing_while_a_backlog_remains(small_files, unread, is_sorted):
    lab, writer = started()
    lab.publish("exposures", *(exposure(f"u{hour}", hour) for hour in range(50)))
    lab.read_all(writer)
    lab.checkpoint(writer, close=False)
    unsaved = writer.freeze()
    unsaved.unread = unread
    writer.commit(unsaved, "due")
    assert bool(sorted_rows(writer.base)) == is_sorted


@pytest.mark.slow
@pytest.mark.parametrize(
    "load", [Load(("6h",), 48, arrival=6 * HOUR), Load(("10m", "6h"), 4)], ids=["all day", "two flags"]
)
def test_a_close_reads_few_batches_of_sorted_segments(tmp_path, monkeypatch, load):
    monkeypatch.setattr("pipeline.write.segment_plans._MIN_SORTED_ROWS", 1_000)
    monkeypatch.setattr("sinks.formats.segments._SORTED_BATCH_ROWS", 250)
    partition = Partition(str(tmp_path), load, rate=1)
    for _ in range(3):
        partition.advance(3 * 60, closes=False)
        partition.advance(1, closes=True)
    before = partition.manifest

    read = segments._ArrowRows.read  # noqa: SLF001
    batch_rows = Counter()

    def counted(self, number, columns):
        batch = read(self, number, columns)
        if "event_id" in columns:
            batch_rows[id(self), number] = len(batch)
        return batch

    monkeypatch.setattr("sinks.formats.segments._ArrowRows.read", counted)
    partition.advance(5, closes=True)
    assert partition.manifest.totals["joined"] > before.totals["joined"]
    assert batch_rows.total() < sorted_rows(before) / 3
