"""A readout is the same, however its units are divided among tasks."""

import json
import os
from contextlib import contextmanager
from tempfile import TemporaryFile

import pytest
from msgspec import to_builtins

from readout.observe.lake import observe
from tests.support.readout.ramp import METRICS, nearly, played
from tests.support.readout.releases import COST, MINUTE, SOLVED, at, metric, row
from tests.support.readout.slicing import PartitionedPlay, PicklingEngine, slice_finely

pytestmark = pytest.mark.slow


def observe_both_ways(play, monkeypatch, calls_per_slice=1_500):
    """Check that fine slices give the statistics of a single task; return those, and the slices of each read."""
    play.work()
    expected = observe(play.root, "route", at(play.now))

    slice_finely(monkeypatch, calls_per_slice)
    engine = PicklingEngine()
    for options in ({}, {"open_engine": engine}):
        assert to_builtins(observe(play.root, "route", at(play.now), **options)) == nearly(to_builtins(expected))
    return expected, engine.slice_counts


@pytest.mark.nightly
def test_a_ramp_with_every_kind_of_metric_gives_the_same_statistics(tmp_path, monkeypatch):
    play = played(tmp_path, 0, PartitionedPlay)
    observed, slice_counts = observe_both_ways(play, monkeypatch, calls_per_slice=200)

    stats = observed.candidates["candidate"]
    assert len(stats.periods) > 1
    assert all(stats.metrics[name].overall.candidate.summary for name in METRICS)
    assert min(slice_counts) > 3  # partitions and hashes for assigned units, and only hashes for customers


@pytest.mark.nightly
def test_a_disk_limit_shrinks_the_scratch_files_and_changes_no_figure(tmp_path, monkeypatch):
    play = PartitionedPlay(tmp_path, partitions=1)
    play.traffic(0, 3, 1_500)
    play.work()
    monkeypatch.setattr("unit_metrics.cohorts.entry_tasks.CALLS_PER_CHUNK", 200)
    sizes = []

    @contextmanager
    def measured_file():
        with TemporaryFile() as file, os.fdopen(os.dup(file.fileno()), "rb") as same_file:
            try:
                yield file
            finally:
                sizes.append(same_file.seek(0, os.SEEK_END))

    def read(limit):
        sizes.clear()
        monkeypatch.setenv("EVIDENCE_READOUT_DISK_LIMIT", str(limit))
        return to_builtins(observe(play.root, "route", at(play.now)))

    monkeypatch.setattr("unit_metrics.rows.chunks.TemporaryFile", measured_file)
    expected = read("1GB")
    largest = max(sizes)
    file_count = len(sizes)

    assert read(largest * 3 // 2) == expected
    assert max(sizes) < 0.75 * largest

    monkeypatch.setattr("unit_metrics.cohorts.entry_tasks.estimate_bytes", lambda *_: 1)  # passes must start again
    assert read(largest) == expected
    assert len(sizes) > file_count


@pytest.mark.nightly
def test_a_customer_and_a_script_are_found_across_partitions(tmp_path, monkeypatch):
    play = PartitionedPlay(tmp_path, metrics={"solved": SOLVED, "cost": COST | {"aggregate": "sum"}})
    for number, (day, unit, variation) in enumerate(play.units(0, 5, 1_500)):
        attributes = {"customer_id": "acme" if number % 8 == 0 else f"c{number}", "plan": f"p{number % 3}"}
        ran = {"attributes": attributes, "segments": ["beta"] * (number % 4 == 0), "traceId": f"t{number}"}
        cost = 900 if number == 700 else 1 + 9 * (variation == "candidate")
        play.call(day, unit, variation, cost=cost, ran=ran)
    observed, slice_counts = observe_both_ways(play, monkeypatch)

    cost = observed.candidates["candidate"].metrics["cost"]
    assert {unit.value for unit in cost.dominant_units} >= {"acme", "u701"}
    assert {segment.value for segment in cost.segments} == {"p0", "p1", "p2", "beta", "(none)"}
    assert observed.traces
    assert slice_counts == [3, 1, 2]  # all units, and then only the partitions of the units whose traces are shown


@pytest.mark.nightly
def test_calls_before_a_login_count_for_the_first_customer_in_every_slice(tmp_path, monkeypatch):
    orders = metric("amount", "mean", "sum", "increase", event="order", missing=0, unit="customer_id")
    play = PartitionedPlay(tmp_path, metrics={"solved": SOLVED, "cost": COST, "orders": orders})
    for number, (day, unit, variation) in enumerate(play.units(0, 1, 120)):
        play.call(day, unit, variation)
        play.send("outcomes", day + MINUTE, f"first{number}", None, event="order", amount=1)
        for minutes, customer in ((5, f"first{number}"), (10, f"second{number}")):
            play.call(day + minutes * MINUTE, unit, variation, ran={"attributes": {"customer_id": customer}})
    play.traffic(3, 3.1, 10)
    observed, _ = observe_both_ways(play, monkeypatch, calls_per_slice=100)

    samples = observed.candidates["candidate"].metrics["orders"].overall
    assert [sum(sample.units for sample in samples), sum(sample.units_with_rows for sample in samples)] == [240, 120]


@pytest.mark.nightly
def test_a_gap_in_a_source_and_a_rollback_are_found_across_partitions(tmp_path, monkeypatch):
    play = PartitionedPlay(tmp_path)
    play.traffic(0, 2, 600)
    for day, unit, variation in play.units(2, 3, 300):
        play.expose(day, unit, variation)
    play.traffic(3, 4, 300)
    play.traffic(4, 5, 300, {"control": 1})
    observed, _ = observe_both_ways(play, monkeypatch)

    stats = observed.candidates["candidate"]
    assert stats.metrics["solved"].coverage.uncovered_units == pytest.approx(300, abs=5)
    assert not stats.calls.is_running.candidate


@pytest.mark.nightly
def test_a_relayed_row_that_moves_to_a_unit_of_another_partition_counts_once(tmp_path, monkeypatch):
    orders = metric("amount", "mean", "sum", "increase", "1d", event="order", missing=0)
    play = PartitionedPlay(tmp_path, metrics={"solved": SOLVED, "cost": COST, "orders": orders})
    units = [*play.units(0, 0.5, 300)]
    for day, unit, variation in units:
        play.call(day, unit, variation)
    for number, ((_, before, _), (_, after, _)) in enumerate(zip(units[:100], units[100:200], strict=True)):
        for version, unit in enumerate((before, after), 1):
            markers = {"evidence.version": version, "evidence.sequence": 0, "evidence.table": 1}
            play.send("outcomes", 0.6, unit, None, event="order", eventId=f"o{number}", amount=1, **markers)
    play.traffic(3, 3.1, 30)
    observed, _ = observe_both_ways(play, monkeypatch)

    samples = observed.candidates["candidate"].metrics["orders"].overall
    assert sum(sample.units_with_rows for sample in samples) == 100


@pytest.mark.nightly
def test_a_warehouse_table_joins_the_units_of_every_partition(tmp_path, monkeypatch):
    table = {"table": str(tmp_path / "scores.jsonl"), "columns": {"unit": "id", "time": "at", "value": "score"}}
    score = table | {"kind": "mean", "aggregate": "mean", "window": "1h", "goal": "increase"}
    play = PartitionedPlay(tmp_path / "lake", metrics={"solved": SOLVED, "cost": COST, "score": score})
    rows = []
    for number, (day, unit, variation) in enumerate(play.units(0, 3, 600)):
        play.call(day, unit, variation)
        rows.append(json.dumps({"id": unit, "at": at(day + MINUTE).isoformat(), "score": number % 7}))
    (tmp_path / "scores.jsonl").write_text("\n".join(rows))
    observe_both_ways(play, monkeypatch, calls_per_slice=150)

    assert row(play.read(), "score").units > 250


def test_the_results_of_tasks_do_not_grow_with_the_units(tmp_path):
    def largest_result(units):
        play = PartitionedPlay(tmp_path / str(units), partitions=1)
        play.traffic(0, 10 * MINUTE, units)
        play.traffic(1, 1 + MINUTE, 20)
        engine = PicklingEngine()
        play.read(open_engine=engine)
        return engine.largest_result

    assert largest_result(5_000) < 1.2 * largest_result(500)
