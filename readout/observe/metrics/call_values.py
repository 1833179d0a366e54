"""The values of single calls, from which the quantile of a per-call metric and its precision follow."""

from collections.abc import Collection
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.formats.arrays import Integers, Rows, expand_ranges, take_rows


class CallValues(NamedTuple):
    """The values of some units' calls, unit after unit. Each unit has at least one call."""

    values: npt.NDArray[np.number]
    counts: Integers
    """The number of each unit's calls."""

    @classmethod
    def of(cls, calls: pa.ListViewArray, *units: Rows) -> Self:
        """Return the calls of at least one unit, given a list of values for each unit. See `take_rows` for `units`."""
        starts, counts = (take_rows(column.to_numpy(), *units) for column in (calls.offsets, calls.sizes))
        all_values = calls.values.to_numpy()

        # If each unit's calls follow those of the previous unit, nothing needs to be copied.
        ends = starts + counts
        if np.array_equal(ends[:-1], starts[1:]):
            return cls(all_values[starts[0] : ends[-1]], counts)
        return cls(all_values.take(expand_ranges(starts, counts)), counts)


class CallCounter:
    """Counts each unit's calls whose value is at most a limit, for one of several limits.

    The limits are estimates of the same quantile, so few calls lie between them. Only these calls are compared again.
    """

    def __init__(self, calls: CallValues, limits: Collection[float]) -> None:
        first_calls = np.cumsum(calls.counts) - calls.counts
        is_low = calls.values <= np.float64(min(limits))
        count_type = np.min_scalar_type(calls.counts.max())
        self._low_counts = np.add.reduceat(is_low.view(np.uint8), first_calls, dtype=count_type)

        between = np.flatnonzero(~is_low & (calls.values <= np.float64(max(limits))))
        self._values_between = calls.values[between].astype(float)
        self._units_between = first_calls.searchsorted(between, "right") - 1

    def count_up_to(self, limit: float) -> Integers:
        units = self._units_between[self._values_between <= limit]
        counts: Integers = self._low_counts + np.bincount(units, minlength=len(self._low_counts))
        return counts
