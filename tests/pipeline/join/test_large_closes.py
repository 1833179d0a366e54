"""Closes of large units, many flags and large values take seconds and stay within their memory limit."""

import sys
import time
import tracemalloc
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from benchmarks.workloads.open_events import CONTRACT, HOUR, START, TOPICS, rows
from contracts.errors import OutOfMemory
from contracts.wire.columns import EVENT
from pipeline.join.close import DEFAULT_CLOSE_MEMORY, close
from pipeline.join.open_events import CloseInput
from pipeline.join.parts import free_memory, split_into_parts
from pipeline.join.selection import select_events
from sinks.committing.manifest import Horizon
from sinks.formats.arrays import build_table
from sinks.formats.segments import RESIDUE, in_memory_segment, open_segment, write_segment
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.lake.rows import stamp

SECONDS = 20
"""Limit of CPU time: ten times the usual time, a tenth of the time of a quadratic algorithm."""


def due(*new: pa.Table, watermark: int = START + 10**8 * HOUR) -> CloseInput:
    return CloseInput(
        partition=0,
        checkpoint=1,
        closed_through=None,
        watermark=watermark,
        allowed_lateness=HOUR,
        horizons={CONTRACT.flag_key: Horizon(longest_window=CONTRACT.window_us)},
        contracts={CONTRACT.version: CONTRACT},
        old=[],
        new=[in_memory_segment(events) for events in new],
        residue=[],
    )


def closed(events: CloseInput, memory: int = DEFAULT_CLOSE_MEMORY) -> Counter[str]:
    """Close and return the number of rows of each table."""
    count, began = Counter[str](), time.process_time()
    done = close(events, lambda table, rows: count.update({table: rows.num_rows}), memory)
    count["dead letters"] = sum(rows.num_rows for rows in done.dead_letters)
    assert time.process_time() - began < SECONDS
    return count


@pytest.mark.slow
def test_a_unit_with_100_000_windows_closes_in_seconds() -> None:
    count = 100_000
    unit, at, offsets = (
        np.zeros(count, np.int64),
        START + np.arange(count) * 25 * HOUR,
        dict.fromkeys(TOPICS.values(), 0),
    )
    events = [rows("exposure", unit, at, [], offsets), rows("outcome", unit, at + HOUR, ["latencyMs"], offsets)]
    assert closed(due(*events)) == {"facts": count, "events": 2 * count, "dead letters": 0}


@pytest.mark.nightly
@pytest.mark.slow
def test_a_unit_with_a_million_events_closes_in_seconds() -> None:
    half = 500_000
    unit, at, offsets = np.zeros(half, np.int64), START + np.arange(half) * 1_000, dict.fromkeys(TOPICS.values(), 0)
    events = [rows("exposure", unit, at, [], offsets), rows("outcome", unit, at, ["latencyMs"], offsets)]
    assert closed(due(*events)) == {"facts": 1, "events": 2 * half, "dead letters": 0}


def test_500_flags_close_in_seconds() -> None:
    flags, units = 500, 20_000
    contracts = [replace(CONTRACT, flag_key=f"flag_{n}", version=f"version_{n}") for n in range(flags)]
    numbers, offsets = np.arange(units), dict.fromkeys(TOPICS.values(), 0)
    of_flag = pa.array(numbers % flags, pa.int32())
    events = []
    for kind, values in (("exposure", []), ("outcome", ["latencyMs", "resolvedWithoutEscalation"])):
        table = rows(kind, numbers, START + numbers, values, offsets)
        for column in ("flag_key", "contract_version"):
            names = pa.array([getattr(each, column.removeprefix("contract_")) for each in contracts])
            coded = pa.DictionaryArray.from_arrays(of_flag, names)
            table = table.set_column(EVENT.get_field_index(column), EVENT.field(column), coded)
        events.append(table)
    many = replace(
        due(*events),
        contracts={each.version: each for each in contracts},
        horizons={each.flag_key: Horizon(longest_window=each.window_us) for each in contracts},
    )
    assert closed(many) == {"facts": units, "events": 2 * units, "dead letters": 0}


def test_metrics_without_outcomes_take_little_memory() -> None:
    """A flag may have a hundred metrics, and most units have no outcome: 20,000 of them take less than 40 MB."""
    count = 20_000
    metrics = tuple(replace(CONTRACT.fact_metrics[0], name=f"metric_{number}") for number in range(100))
    exposures = rows("exposure", np.arange(count), START + np.arange(count), [], dict.fromkeys(TOPICS.values(), 0))
    given = replace(due(exposures), contracts={CONTRACT.version: replace(CONTRACT, fact_metrics=metrics)})
    tracemalloc.start()
    try:
        assert closed(given) == {"facts": count, "events": count, "dead letters": 0}
        assert tracemalloc.get_traced_memory()[1] < 40 * 10**6
    finally:
        tracemalloc.stop()


def test_a_close_in_parts_reads_each_event_of_a_hash_ordered_segment_once(monkeypatch: pytest.MonkeyPatch) -> None:
    count = 40_000
    monkeypatch.setattr("pipeline.join.parts.PART_EVENTS", count // 8)
    storage = MemoryStorage()
    numbers = np.arange(count)
    events = rows("exposure", numbers % 4_000, START + numbers, [], dict.fromkeys(TOPICS.values(), 0))
    segment = write_segment(storage, [events], stamp(), ranges=8)
    assert segment is not None
    source = open_segment(segment, storage.source(segment))
    read, written = [], []

    def counted(batch, columns):
        found = batch(columns)
        read.append(len(found) if "listed_calls" in columns else 0)
        return found

    given = replace(due(), new=[replace(source, batches=[partial(counted, batch) for batch in source.batches])])
    close(given, lambda table, rows: written.append(len(rows)) if table == "events" else None)
    assert (sum(read), sum(written), len(written)) == (count, count, 8)
    assert max(written) < 1.2 * count / 8


def test_a_close_selects_a_returning_unit_only_if_its_event_may_be_late() -> None:
    end = START + CONTRACT.window_us
    events = rows("exposure", np.arange(2), np.array([end - 1, end]), [], dict.fromkeys(TOPICS.values(), 0))
    windows = build_table(events, {"window_start": START, "window_end": end}, RESIDUE)
    given = replace(due(events, watermark=end + 2 * HOUR), residue=[in_memory_segment(windows)])
    [part] = split_into_parts(given, select_events(given, 2**20), DEFAULT_CLOSE_MEMORY, free_memory)
    assert part.row_ids.tolist() == [0]


def large(count: int, size: int) -> Iterator[pa.Table]:
    """Yield outcomes of one unit and time whose values differ only at the end."""
    unit, at, offsets = np.zeros(1, np.int64), np.array([START]), dict.fromkeys(TOPICS.values(), 0)
    for number in range(count):
        table = rows("outcome", unit, at, ["latencyMs"], offsets)
        value = pa.array([b"x" * size + str(number).encode()])
        yield table.set_column(EVENT.get_field_index("value"), EVENT.field("value"), value)


@pytest.mark.nightly
@pytest.mark.slow
def test_large_values_of_one_unit_are_never_in_memory_all_at_once() -> None:
    """300 values of 1 MB are compared and written as unjoined events and dead letters, within 64 MB."""
    events, count, size = pa.concat_tables(large(300, 10**6)), Counter[str](), 64 * 10**6
    before, most = pa.total_allocated_bytes(), 0

    def write(table: str, rows: pa.Table) -> None:
        nonlocal most
        most = max(most, pa.total_allocated_bytes() - before)
        count[table] += rows.num_rows

    done = close(due(events), write, size)
    for letters in done.dead_letters:
        most = max(most, pa.total_allocated_bytes() - before)
        count["dead letters"] += letters.num_rows
    assert count == {"unjoined": 300, "dead letters": 300}
    assert most < size


def test_a_unit_that_does_not_fit_into_memory_is_an_error() -> None:
    count = 1_000
    events = rows("outcome", np.zeros(count, np.int64), START + np.arange(count), [], dict.fromkeys(TOPICS.values(), 0))
    with pytest.raises(OutOfMemory, match=r"partition 0: closing a unit with up to 1,000 events takes .* are free"):
        close(due(events), lambda *_: None, memory=100_000, free=lambda: 200_000)
    assert closed(due(events), memory=100_000) == {"unjoined": count, "dead letters": count}


# ── The free memory that Linux reports ────────────────────────────────────────────────────────────────────────────────

MACHINE = "MemTotal:       8000000 kB\nMemFree:         100000 kB\nMemAvailable:   4000000 kB\n"


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    file = tmp_path / "meminfo"
    file.write_text(MACHINE)
    return file


def container(directory: Path, bound: str) -> Path:
    for name, text in {"max": bound, "current": "900", "stat": "anon 500\ninactive_file 300\n"}.items():
        (directory / f"memory.{name}").write_text(text)
    return directory


def test_without_a_container_the_free_memory_of_the_machine_counts(machine: Path, tmp_path: Path) -> None:
    assert free_memory(machine, tmp_path) == 4_000_000 * 1024


def test_the_free_memory_of_a_container_includes_its_file_cache(machine: Path, tmp_path: Path) -> None:
    assert free_memory(machine, container(tmp_path, "1000")) == 1000 - 900 + 300


def test_in_a_container_without_a_limit_the_free_memory_of_the_machine_counts(machine: Path, tmp_path: Path) -> None:
    assert free_memory(machine, container(tmp_path, "max")) == 4_000_000 * 1024


def test_free_memory_is_unlimited_if_the_system_does_not_report_it(tmp_path: Path) -> None:
    assert free_memory(tmp_path / "missing", tmp_path) == sys.maxsize
