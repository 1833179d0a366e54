"""Aggregates arrays of readings by group, for the metrics of facts and of readouts."""

from typing import assert_never

import numpy as np
import numpy.typing as npt

from contracts.aggregates import Aggregate
from sinks.formats.arrays import Integers

Numbers = npt.NDArray[np.float64]


def aggregate_by(aggregate: Aggregate, group: Integers, value: Numbers, sizes: npt.NDArray[np.integer]) -> Numbers:
    """Return the aggregate of each group's values; NaN without any. `sizes` says how many each has.

    For `first` and `last`, the values of a group must be in order of time.
    """
    if aggregate in {"any", "all"}:
        value = (value > 0).astype(float)

    result = np.full(len(sizes), np.nan)
    match aggregate:
        case "first":
            result[group[::-1]] = value[::-1]  # of several assignments to a group, NumPy keeps the last
        case "last":
            result[group] = value
        case "count":
            np.copyto(result, sizes, where=sizes > 0)
        case "happened":
            result[group] = 1
        case "sum":
            np.copyto(result, np.bincount(group, value, len(sizes)), where=sizes > 0)
        case "mean":
            np.divide(np.bincount(group, value, len(sizes)), sizes, result, where=sizes > 0)
        case "max" | "any":
            result[group] = value
            np.maximum.at(result, group, value)
        case "min" | "all":
            result[group] = value
            np.minimum.at(result, group, value)
        case _:
            assert_never(aggregate)
    return result
