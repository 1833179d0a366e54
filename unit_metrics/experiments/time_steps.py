"""Counts rows by step of time, such as by day, and by the values of a column."""

from typing import NamedTuple, Self

import numpy as np

from contracts.durations import Duration
from sinks.formats.arrays import DictionaryColumn, Integers, number_distinct
from unit_metrics.kernel.arrays import min_by_group


class StepCounts(NamedTuple):
    """Arrays with an element for each step and value that has rows."""

    step: Integers
    """The number of the step since 1970."""
    value: DictionaryColumn
    rows: Integers
    first: Integers
    last: Integers
    """The times of the first and the last row."""

    @classmethod
    def of(cls, column: DictionaryColumn, time: Integers, step_length: Duration) -> Self:
        """Count rows, given their values and their times in µs."""
        value_count = len(column.values)
        groups, group_of_row = number_distinct(time // step_length * value_count + column.codes)
        step, codes = np.divmod(groups, value_count)
        return cls(
            step=step,
            value=DictionaryColumn(codes, column.values),
            rows=np.bincount(group_of_row),
            first=min_by_group(time, group_of_row, len(step)),
            last=-min_by_group(-time, group_of_row, len(step)),
        )
