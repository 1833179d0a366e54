"""Units in sliding windows, compared with a separate count of each window."""

from collections.abc import Sequence
from math import comb, log10

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from signals.statistics.windows import STEP, Observations, by_unit, counted, each_once, surprise, units_seen

AGGREGATES = {
    "any": any,
    "all": all,
    "first": lambda values: values[0],
    "last": lambda values: values[-1],
    "sum": sum,
    "mean": lambda values: sum(values) / len(values),
    "count": len,
}
WINDOW = 5 * STEP // 2


def expected(seen: Sequence[tuple[int, int, int, int]], aggregate: str, end: int, variation: int) -> tuple[int, float]:
    """Return the number of units in a window, and the sum of their values at the last event of each."""
    inside = sorted((e for e in seen if end - WINDOW <= e[0] < end and e[2] == variation), key=lambda e: e[0])
    total = 0.0
    for unit in {event[1] for event in inside}:
        last = next(event[0] for event in reversed(inside) if event[1] == unit)
        mine = [e for e in seen if e[1:3] == (unit, variation) and last - WINDOW < e[0] <= last]
        total += AGGREGATES[aggregate]([event[3] for event in sorted(mine, key=lambda e: e[0])])
    return len({event[1] for event in inside}), total


@given(
    st.lists(
        st.tuples(st.integers(0, 600), st.integers(1, 4), st.integers(0, 1), st.integers(0, 1)),
        unique_by=lambda e: e[0],
    ),
    st.sampled_from([*AGGREGATES]),
)
@settings(max_examples=200, deadline=None)
def test_a_window_counts_each_unit_once(seconds: list[tuple[int, int, int, int]], aggregate: str) -> None:
    seen = [(second * 500_000, unit, variation, value) for second, unit, variation, value in seconds]
    columns = np.array(seen, np.int64).reshape(-1, 4).T
    events = Observations(columns[0], columns[1], columns[2], columns[3].astype(float))
    latest, until = units_seen(by_unit(events), WINDOW, aggregate)
    windows = np.arange(1, 21) * STEP
    units = counted(latest, until, None, 2, windows)
    values = counted(latest, until, latest.value, 2, windows)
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
    [found] = surprise(np.array([float(units)]), np.array([float(affected)]), share)
    assert found == pytest.approx(-log10(tail), abs=0.02)
    assert found <= -log10(tail) + 1e-9


@pytest.mark.parametrize("values", [(0.0, 1.0), (120.0, 4_000.0)])
def test_the_order_of_events_of_one_time_favours_no_value(values):
    unit = np.repeat(np.arange(2_000), 4)
    seen = each_once(Observations(np.full(8_000, STEP), unit, np.zeros(8_000, np.int64), np.tile(values, 4_000)))
    assert len(seen) == 4_000
    assert 0.45 < np.mean(seen.value[1::2] == values[1]) < 0.55
