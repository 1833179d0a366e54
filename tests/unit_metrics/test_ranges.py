"""Sorting events by unit and time, and finding those in a metric window."""

import numpy as np
import pyarrow as pa
import pytest

from contracts.metrics.windows import MetricWindow
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.ranges import EntryWindows, sort_by_unit


def draw_events(rng, count, span):
    """Return events of 50 units. Their times form clusters, in which they are equal or a few µs apart."""
    clusters = rng.integers(span, size=10)
    return pa.table(
        {
            "unit": rng.integers(50, size=count, dtype=np.uint64),
            "time": rng.choice(clusters, count) + rng.integers(4, size=count),
            "variation": rng.integers(2, size=count, dtype=np.uint16),
            "copy": rng.permutation(count).astype(np.uint64),
            "checksum": rng.permutation(count).astype(np.int32),
        }
    )


@pytest.mark.parametrize("span", [1, 1_000, 2**52])  # the largest span has more bits than a sort key has for times
@pytest.mark.parametrize("count", [0, 1, 5_000])
def test_events_are_in_order_of_unit_time_and_content(span, count):
    rng = np.random.default_rng(count)
    tables = [draw_events(rng, count, span) for _ in range(2)]
    calls, readings = sort_by_unit(*tables)

    for events, tie_breakers in ((calls, ["variation", "copy"]), (readings, ["checksum"])):
        keys = [*zip(events.unit, *(events[name] for name in ("time", *tie_breakers)), strict=True)]
        assert keys == sorted(keys)
        assert sorted(events.rows) == [*range(count)]
    numbers = {pair for events in (calls, readings) for pair in zip(events["unit"], events.unit, strict=True)}
    assert len(numbers) == len({unit for unit, _ in numbers}) == len({number for _, number in numbers})


@pytest.mark.parametrize("grows_until", [0, 600, NEVER])
@pytest.mark.parametrize("min_age", [-2, 0, 150])
@pytest.mark.parametrize("window", [MetricWindow.fixed(2), MetricWindow(100, 400)])
@pytest.mark.parametrize("marked_share", [0, 0.5, 1])
def test_a_range_has_the_events_of_the_window(window, min_age, grows_until, marked_share):
    rng = np.random.default_rng(1)
    events = draw_events(rng, 2_000, 1_000)
    entries, readings = sort_by_unit(events[:200], events)
    is_marked = rng.random(len(events)) < marked_share

    expected = []
    for unit, entered_at in zip(entries.unit, entries["time"], strict=True):
        ages = readings["time"][(readings.unit == unit) & is_marked] - entered_at
        expected.append(sum(min_age <= age < window.length(entered_at, grows_until) for age in ages))

    ranges = EntryWindows(readings, entries.unit, entries["time"], grows_until).ranges(window, min_age)
    assert ranges.count(is_marked).tolist() == expected


@pytest.mark.parametrize("units", [1_000, 2_100], ids=["integer keys", "too many units for integer keys"])
def test_the_first_event_from_a_time_on_is_found_in_a_long_span(units):
    times = np.array([5, 6, 2**52])
    events = pa.table({"unit": np.repeat(np.arange(units, dtype=np.uint64), 3), "time": np.tile(times, units)})
    for name in ("variation", "copy", "checksum"):
        events = events.append_column(name, events["unit"])
    _, readings = sort_by_unit(events, events)

    unit = np.arange(units)
    for time, earlier_events in [(0, 0), (5, 0), (6, 1), (7, 2), (2**52, 2), (2**52 + 1, 3), (2**52 + 9, 3)]:
        assert readings.find(unit, np.full(units, time)).tolist() == (3 * unit + earlier_events).tolist()
