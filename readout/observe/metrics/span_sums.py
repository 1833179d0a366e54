"""Sums a metric in spans of days, for the units of a block. Each unit counts once per span, however active it is."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple, Self

import numpy as np
import numpy.typing as npt

from contracts.durations import DAY
from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import counts_every_unit
from readout.observe.metrics.counted_days import CountedDays
from readout.observe.metrics.sums import RatioSums, SampleSums
from readout.result import SpanKind, TimeBasis
from sinks.formats.arrays import Booleans, Integers, expand_ranges, filter_array
from unit_metrics.entries.daily_values import UnitCells, combine_cells, daily_window
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.arrays import Floats
from unit_metrics.tasks.distribution import WeightedDistribution


class DaySpan(NamedTuple):
    """Some days, counted from 1970 or from each unit's entry. `end` is the day after the last."""

    basis: TimeBasis
    kind: SpanKind
    start: int
    end: int


class SpanSums(NamedTuple):
    """A metric in one span, for some units of one variation."""

    sums: SampleSums
    mass: float
    """The weight of the values: of the units that have one, of their calls, or of their denominators."""
    eligible_weight: float
    """The weight of all units whose events would count in the span."""

    @property
    def presence(self) -> float:
        return self.mass / self.eligible_weight if self.eligible_weight else 0.0


class _CellsByDay(NamedTuple):
    """The cells that count, in order of their day. So the cells of a span are consecutive."""

    day: Integers
    unit: Integers
    sizes: Integers
    values: Floats
    readings: npt.NDArray[np.float32] | None

    @classmethod
    def of(cls, cells: UnitCells, basis: TimeBasis, is_counted: Booleans) -> Self:
        days = cells.day if basis == "calendar" else cells.age
        last_key = np.iinfo(np.uint16).max  # 16 bits sort in linear time, and hold the days until 2149
        order = np.argsort(np.where(is_counted, days.astype(np.uint16), last_key), kind="stable")
        order = order[: np.count_nonzero(is_counted)]

        sizes, readings = cells.sizes.take(order), cells.readings
        if readings is not None:
            first_readings = np.cumsum(cells.sizes) - cells.sizes
            readings = readings.take(expand_ranges(first_readings.take(order), sizes))
        sorted_days = days.take(order).astype(np.int64, copy=False)
        return cls(sorted_days, cells.unit.take(order), sizes, cells.values.take(order), readings)

    def during(self, span: DaySpan) -> _CellsByDay:
        rows = slice(*self.day.searchsorted([span.start, span.end]))
        readings = self.readings
        if readings is not None:
            readings = readings[self.sizes[: rows.start].sum() : self.sizes[: rows.stop].sum()]
        return _CellsByDay(self.day[rows], self.unit[rows], self.sizes[rows], self.values[rows], readings)


@np.errstate(over="ignore", invalid="ignore")  # a figure that is too large is left out later
def sum_spans(
    group: UnitGroup,
    metric: Metric | RatioMetric,
    caps: Sequence[float | None],
    counted: CountedDays,
    spans: Sequence[DaySpan],
) -> list[SpanSums]:
    """Return the sums of each span. `caps` has the highest value of each part of the metric."""
    weights = counted.weights.of_units(group) * group.entered_outside(counted.left_out)
    periods = counted.periods_of(group)
    by_basis: dict[TimeBasis, list[_CellsByDay]] = {span.basis: [] for span in spans}
    for part in metric.parts:
        cells = UnitCells.of(group, part, daily_window(metric, part))
        is_counted = (weights > 0).take(cells.unit) & counted.contains(periods.take(cells.unit), cells.day)
        for basis, parts in by_basis.items():
            parts.append(_CellsByDay.of(cells, basis, is_counted))

    lengths = reduce(np.maximum, (group.window_lengths(daily_window(metric, part)) for part in metric.parts))
    ends = np.minimum(group.entered_at + lengths, counted.days.stop * DAY)
    eligibility = _Eligibility(counted, group.entered_at, ends, counted.positions(periods, group.entered_at // DAY))
    summer = _SpanSummer(metric, caps, weights)
    return [summer.sum([part.during(span) for part in by_basis[span.basis]], eligibility.of(span)) for span in spans]


@dataclass(frozen=True)
class _Eligibility:
    """Says which units could have an event that counts in a span."""

    counted: CountedDays
    entered_at: Integers
    ends: Integers
    """Until when each unit's events count."""
    entry_positions: Integers
    """The `CountedDays.positions` of each unit's period and day of entry."""

    def of(self, span: DaySpan) -> Booleans:
        if span.basis == "since_entry":
            is_in_window = self.ends - self.entered_at > span.start * DAY
        else:
            is_in_window = (self.entered_at < span.end * DAY) & (self.ends > span.start * DAY)
        has_counted_day = self.counted.has_any(span.basis, span.start, span.end).take(self.entry_positions)
        return np.asarray(is_in_window & has_counted_day)


@dataclass(frozen=True)
class _SpanSummer:
    """Sums the cells of a block's units."""

    metric: Metric | RatioMetric
    caps: Sequence[float | None]
    weights: Floats

    def sum(self, parts: Sequence[_CellsByDay], is_eligible: Booleans) -> SpanSums:
        """Return the sums of one span, given its cells for each part of the metric."""
        metric = self.metric
        counts = [np.bincount(cells.unit, cells.sizes, len(self.weights)) for cells in parts]
        has_rows = reduce(np.add, counts) > 0
        eligible_weights = self.weights * (is_eligible | has_rows)
        rows = np.flatnonzero(eligible_weights > 0 if counts_every_unit(metric) else has_rows)

        if (calls := parts[0].readings) is not None:
            sums = self._sum_calls(calls, parts[0], counts[0], rows)
        else:
            values = [self._values(*part)[rows] for part in zip(metric.parts, self.caps, parts, counts, strict=True)]
            if metric.weighs_by_calls:  # like a ratio, whose denominator is the number of calls
                values.append(counts[0][rows])
            sums = self._sum_values(self.weights[rows], *values)

        sums = sums._replace(units_with_rows=min(int(np.count_nonzero(has_rows)), sums.units))
        return SpanSums(sums, sums.values.size if sums.values else 0.0, float(eligible_weights.sum()))

    @staticmethod
    def _values(part: Metric, cap: float | None, cells: _CellsByDay, counts: Floats) -> Floats:
        """Return each unit's value of a part of the metric; NaN without a value."""
        values = combine_cells(part, cells.values, cells.unit, counts)
        if part.missing is not None:
            values[counts == 0] = part.missing
        return values if cap is None else np.minimum(values, cap)

    def _sum_values(self, weights: Floats, totals: Floats, sizes: Floats | None = None) -> SampleSums:
        if sizes is not None:  # a ratio needs both of its parts
            has_both = ~np.isnan(totals + sizes)
            weights, totals, sizes = (filter_array(column, has_both) for column in (weights, totals, sizes))
        if not len(weights):
            return SampleSums()
        distribution = WeightedDistribution.of(totals, weights).compact() if self.metric.quantile else None
        values = RatioSums.of(totals, sizes, weights)
        return SampleSums(values.count, values.weight, values=values, distribution=distribution)

    def _sum_calls(
        self, calls: npt.NDArray[np.float32], cells: _CellsByDay, counts: Floats, rows: Integers
    ) -> SampleSums:
        """Return the sums for a quantile of calls. Its interval is as wide as if all calls of a unit were equal."""
        if not len(rows):
            return SampleSums()
        weights = self.weights.take(cells.unit) / (counts.take(cells.unit) if self.metric.shares_unit_weight else 1)
        call_weights = weights[0] if weights.min() == weights.max() else np.repeat(weights, cells.sizes)

        unit_weights = self.weights[rows] * (1 if self.metric.shares_unit_weight else counts[rows])
        values = RatioSums.of(np.zeros(len(rows)), None, unit_weights)
        distribution = WeightedDistribution.of(calls, call_weights).compact()
        return SampleSums(values.count, values.weight, values=values, distribution=distribution)
