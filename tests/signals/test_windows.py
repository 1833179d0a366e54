"""Units in sliding windows, compared with a separate count of each window."""

from collections.abc import Sequence
from math import comb, log10

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from contracts.flags import Metric
from signals.statistics.spans import binomial_surprise
from signals.statistics.windows import STEP, sum_by_window
from signals.unit_values.observations import EventArrays
from signals.unit_values.readings import deduplicate_readings
from signals.unit_values.sliding import SlidingUnits
from unit_metrics.kernel.event_rows import ANY_VARIATION

AGGREGATES = {
    "any": any,
    "all": all,
    "first": lambda values: values[0],
    "last": lambda values: values[-1],
    "max": max,
    "sum": sum,
    "mean": lambda values: sum(values) / len(values),
    "count": len,
}
WINDOW = 5 * STEP // 2


def expected(seen: Sequence[tuple[int, int, int, int]], aggregate: str, end: int, variation: int) -> tuple[int, float]:
    """Return the number of units in a window, and the sum of their values."""
    inside = sorted((e for e in seen if end - WINDOW <= e[0] < end and e[2] == variation), key=lambda e: e[0])
    total = 0.0
    for unit in {event[1] for event in inside}:
        mine = [event for event in inside if event[1] == unit]
        total += AGGREGATES[aggregate]([event[3] for event in sorted(mine, key=lambda e: e[0])])
    return len({event[1] for event in inside}), total


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.integers(0, 600), st.integers(1, 4), st.integers(0, 1), st.integers(0, 1)),
        unique_by=lambda e: e[0],
    ),
    st.sampled_from([*AGGREGATES]),
)
@settings(max_examples=10 * settings().max_examples)
def test_a_sliding_window_counts_each_unit_once(seconds: list[tuple[int, int, int, int]], aggregate: str) -> None:
    seen = [
        (second * 500_000, unit, variation, value or aggregate == "count") for second, unit, variation, value in seconds
    ]
    columns = np.array(seen, np.int64).reshape(-1, 4).T
    events = EventArrays(columns[0], columns[1], columns[2], columns[3].astype(float))
    metric = Metric("m", "done", "v", "mean", aggregate, 100 * STEP, "increase")
    sliding = SlidingUnits.of_readings(metric, events.by_unit())
    windows = np.arange(1, 21) * STEP
    stays = sliding.constant_value_ranges(windows, WINDOW)
    totals = sliding.values(stays.first_events.unit, stays.first_events.time, windows[stays.begin]).total
    units, values = (sum_by_window(stays, weights, 2, len(windows)) for weights in (None, totals))
    if aggregate == "first":  # a later event is not the first of its unit
        seen = [*{event[1:3]: event for event in sorted(seen, reverse=True)}.values()]
    for variation in range(2):
        for place, end in enumerate(windows.tolist()):
            count, total = expected(seen, aggregate, end, variation)
            assert units[variation, place] == count
            assert values[variation, place] == pytest.approx(total)


@pytest.mark.parametrize(
    ("units", "affected", "share"), [(1_000, 87, 0.05), (200, 30, 0.05), (40, 36, 0.5), (9, 9, 0.2)]
)
def test_the_surprise_is_the_logarithm_of_the_binomial_tail(units: int, affected: int, share: float) -> None:
    tail = sum(comb(units, some) * share**some * (1 - share) ** (units - some) for some in range(affected, units + 1))
    [found] = binomial_surprise(np.array([float(units)]), np.array([float(affected)]), share)
    assert found == pytest.approx(-log10(tail), abs=0.02)
    assert found <= -log10(tail) + 1e-9


@pytest.mark.parametrize("values", [(0.0, 1.0), (120.0, 4_000.0)])
def test_the_order_of_simultaneous_events_favours_no_value(values):
    unit = np.repeat(np.arange(2_000), 4)
    copies = EventArrays(np.full(8_000, STEP), unit, np.full(8_000, ANY_VARIATION), np.tile(values, 4_000))
    copies.key = 2 * unit + np.tile([1, 2], 4_000)
    seen = deduplicate_readings(copies, STEP)
    assert len(seen) == 4_000
    assert 0.45 < np.mean(seen.value[1::2] == values[1]) < 0.55
