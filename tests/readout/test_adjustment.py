"""The sums of CUPED merge exactly, and keep false results within their budget."""

import numpy as np
import pytest

from benchmarks.error_rates.history import METHODS, measure
from readout.observe.metrics.adjustment import HistoryMoments, adjust
from unit_metrics.cohorts.values import GroupValues


def draw(seed, offset=0.0, count=500):
    rng = np.random.default_rng(seed)
    history = rng.normal(0, 1, count)
    is_due = np.ones(count, bool)
    values = GroupValues(is_due, is_due, offset + history + rng.normal(0, 1, count), history=offset + history)
    return values, rng.uniform(0.5, 2, count)


def moments(values, weights, rows=slice(None)):
    return HistoryMoments.of(values, weights[rows], rows)


@pytest.mark.parametrize("offset", [0, 1e9])
def test_the_adjustment_depends_neither_on_the_blocks_nor_on_the_size_of_the_values(offset):
    expected = adjust(moments(*draw(1)), moments(*draw(2)))
    control, candidate = draw(1, offset), draw(2, offset)
    merged = moments(*control, slice(0, 1)) + moments(*control, slice(1, 170)) + moments(*control, slice(170, None))
    assert np.array(adjust(merged, moments(*candidate))) == pytest.approx(np.array(expected), rel=1e-3)
    assert expected.control.remaining == pytest.approx(0.5, abs=0.1)


def test_a_history_that_predicts_nothing_and_a_small_sample_stay_plain():
    unrelated = [
        GroupValues(values.is_due, values.has_rows, values.total, history=values.history[::-1])
        for values, _ in map(draw, (1, 2))
    ]
    assert adjust(*(moments(values, np.ones(500)) for values in unrelated)) is None
    assert adjust(moments(*draw(1)), moments(*draw(2, count=99))) is None


@pytest.mark.slow
def test_the_history_and_a_cap_need_far_fewer_units_without_more_false_results():
    results = {name: measure(3_000, 0.5, METHODS[name], experiments=20) for name in ("plain", "history", "both")}
    units = {name: (width / results["plain"][1]) ** 2 for name, (_, width) in results.items()}
    assert units["both"] < 0.45 < units["history"] < 0.7
    assert max(rate for rate, _ in results.values()) <= 0.05
