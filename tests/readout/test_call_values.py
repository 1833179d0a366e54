"""Counting the calls at or below a quantile, for several subsets of units at once."""

import numpy as np
import pyarrow as pa
import pytest

from readout.observe.metrics.sums import ALL_ROWS, sum_calls_up_to
from unit_metrics.cohorts.values import GroupValues


@pytest.mark.parametrize("number_type", [np.uint16, np.float32, np.float64])
@pytest.mark.parametrize("most_calls", [3, 600])  # a count over 255 needs more than one byte
@pytest.mark.parametrize("in_order", [True, False])
def test_each_subset_counts_its_calls_up_to_its_own_limit(number_type, most_calls, in_order):
    rng = np.random.default_rng(most_calls)
    sizes = rng.integers(most_calls + 1, size=60)
    starts = np.cumsum(sizes) - sizes
    order = np.arange(60) if in_order else rng.permutation(60)
    numbers = rng.integers(50, size=sizes.sum()).astype(number_type)
    calls = pa.ListViewArray.from_arrays(starts[order], sizes[order], numbers)
    is_due = np.arange(60) < 50
    values = GroupValues(is_due, sizes[order] > 0, np.where(sizes[order] > 0, 1.0, np.nan), sizes[order], calls)
    weights = rng.integers(3, size=60).astype(float)

    subsets = [ALL_ROWS, slice(10, 55), np.arange(0, 60, 3), slice(0, 30), slice(50, 60), ALL_ROWS]
    limits = [40, 44.5, 47, 49, 40, None]
    *sums, without_due_units, without_limit = sum_calls_up_to(values, weights, subsets, limits)

    assert without_due_units is without_limit is None
    lists = calls.to_pylist()
    for subset, limit, subset_sums in zip(subsets, limits, sums, strict=False):
        units = [unit for unit in np.arange(60)[subset] if is_due[unit]]
        assert subset_sums.total == sum(weights[unit] for unit in units for value in lists[unit] if value <= limit)
        assert subset_sums.size == sum(weights[unit] * len(lists[unit]) for unit in units)
