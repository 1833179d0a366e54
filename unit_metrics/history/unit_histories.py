"""What each unit's metrics were before a release. `unit_metrics.history` reads that."""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, Self

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import Integers
from unit_metrics.kernel.arrays import Floats

HISTORY_PART: Final = "_history"
"""The suffix of a metric's column in entries. It is NaN for a unit without events in the history."""


class UnitHistory(NamedTuple):
    """One metric of the units that had its events."""

    units: Integers
    """Their hashes, in ascending order."""
    values: Floats
    is_imported: bool = False
    """Whether `evidence import --before` has given any of the values."""

    @classmethod
    def combine(cls, parts: Iterable[UnitHistory]) -> Self:
        """Return the history of all units, given at least one part in any order."""
        all_units, all_values, are_imported = zip(*parts, strict=True)
        units, values = np.concatenate(all_units), np.concatenate(all_values)
        order = np.argsort(units)
        return cls(units[order], values[order], any(are_imported))

    def of_units(self, units: Integers) -> Floats:
        """Return the value of each unit, or NaN. The history must not be empty."""
        rows = self.units.searchsorted(units).clip(max=len(self.units) - 1)
        return np.where(self.units[rows] == units, self.values[rows], np.nan)


UnitHistories = Mapping[str, UnitHistory]
"""By the metric's name. A metric is left out if no unit has a history."""


def with_histories(entries: pa.Table, histories: UnitHistories, metric_columns: Mapping[str, str]) -> pa.Table:
    """Add a column to entries for each of their metrics that has a history."""
    for name, column in metric_columns.items():
        if name in histories:
            values = histories[name].of_units(entries["unit"].to_numpy().view(np.int64))
            entries = entries.append_column(column + HISTORY_PART, pa.array(values))
    return entries
