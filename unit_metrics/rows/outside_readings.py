"""Removes the values of events outside the flag from readings. `kernel.outside_events` has the rule."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flag_files.fields import EventSubject
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import is_set
from unit_metrics.kernel.calls import Codes
from unit_metrics.kernel.outside_events import find_left_out, request_codes, trace_codes
from unit_metrics.lake.metrics import MetricColumn

REQUEST_CODE: Final = "request_code"
"""The column of readings that says which request an event without a flag is about."""

IS_OUTSIDE: Final = "is_outside"
"""The column that `OutsideReadings.marked` adds."""


@dataclass(frozen=True)
class OutsideReadings:
    """Readings after their corrections, with the calls of their units."""

    rows: pa.Table
    calls: pa.Table
    columns: Sequence[MetricColumn]
    """The metrics that read events without a flag. Only if there are any, the rows have a `REQUEST_CODE`."""
    _left_out: dict[tuple[EventSubject | None, str | None], Booleans] = field(default_factory=dict, init=False)

    def counted(self, presumed: EventSubject | None = None) -> pa.Table:
        """Return the rows with only the values that count. `presumed` is for the metrics without an `about`."""
        rows = self.rows
        for column in self.columns:
            is_left_out = self._find_left_out(column, presumed)
            if is_left_out.any():
                values = pc.if_else(is_left_out, None, rows[column.name])
                rows = rows.set_column(rows.column_names.index(column.name), column.name, values)
        return rows

    def marked(self) -> pa.Table:
        """Return `counted`, with a column that says in which rows a value does not count."""
        is_outside = np.zeros(len(self.rows), bool)
        for column in self.columns:
            is_outside |= self._find_left_out(column, None) & is_set(self.rows[column.name].is_valid())
        return self.counted().append_column(IS_OUTSIDE, pa.array(is_outside))

    def changed_units(self, presumed: EventSubject) -> Integers:
        """Return the hashes of the units in which `presumed` changes a value."""
        is_changed = np.zeros(len(self.rows), bool)
        for column in self.columns:
            is_different = self._find_left_out(column, presumed) != self._find_left_out(column, None)
            is_changed |= is_different & is_set(self.rows[column.name].is_valid())
        return np.unique(_units(self.rows)[is_changed])

    def _find_left_out(self, column: MetricColumn, presumed: EventSubject | None) -> Booleans:
        metric = replace(column.metric, about=column.metric.about or presumed)
        rule = metric.about, metric.unit
        if rule not in self._left_out:
            codes = self.rows[REQUEST_CODE].to_numpy()
            exposed = self._exposed_codes if codes.any() else ()
            self._left_out[rule] = find_left_out(metric, _units(self.rows), codes, _units(self.calls), *exposed)
        return self._left_out[rule]

    @cached_property
    def _exposed_codes(self) -> tuple[Codes, Codes]:
        return request_codes(self.calls["request_key"].to_numpy()), trace_codes(self.calls["trace"].to_numpy())


def _units(rows: pa.Table) -> Integers:
    return np.asarray(rows["unit"].to_numpy()).view(np.int64)
