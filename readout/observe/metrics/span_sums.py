"""Sums a metric in spans of days, for the units of a block. Each unit counts once per span, however active it is."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from contracts.durations import DAY
from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import counts_every_unit
from readout.observe.metrics.counted_days import CountedDays
from readout.observe.metrics.sums import RatioSums, SampleSums, dot
from readout.result import SpanKind, TimeBasis
from sinks.formats.arrays import Integers, expand_ranges, is_run_start
from unit_metrics.entries.daily_values import UnitCells, combine_cells, daily_window, keeps_readings
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.arrays import Floats
from unit_metrics.tasks.distribution import WeightedDistribution
from unit_metrics.tasks.summaries import Extent, merge


class DaySpans(NamedTuple):
    """Consecutive spans of days. For example, the limits 0, 1 and 7 give the first day, and the rest of that week."""

    basis: TimeBasis
    kind: SpanKind
    limits: Sequence[int]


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


class _UnitSpans(NamedTuple):
    """A value for each unit in each span in which it has readings."""

    span: Integers
    unit: Integers
    totals: Floats
    """For a quantile of calls: where the unit's readings begin in `UnitCells.values`."""
    sizes: Floats
    """The number of readings, or the denominator of a ratio."""


@np.errstate(over="ignore", invalid="ignore")  # a figure that is too large is left out later
def sum_spans(
    group: UnitGroup,
    metric: Metric | RatioMetric,
    caps: Sequence[float | None],
    counted: CountedDays,
    divisions: Sequence[DaySpans],
) -> list[SpanSums]:
    """Return the sums of each span of each division. `caps` has the highest value of each part of the metric."""
    weights = counted.weights.of_units(group) * group.entered_outside(counted.left_out)
    periods = counted.periods_of(group)
    cells = []
    for part in metric.parts:
        own = UnitCells.of(group, part, daily_window(metric, part))
        cells.append(own.only((weights > 0)[own.unit] & counted.contains(periods[own.unit], own.day)))

    lengths = reduce(np.maximum, (group.window_lengths(daily_window(metric, part)) for part in metric.parts))
    lengths = np.minimum(lengths, counted.days.stop * DAY - group.entered_at)
    entry_positions = counted.positions(periods, group.entered_at // DAY)
    summer = _SpanSummer(metric, caps, cells, counted, weights, group.entered_at, lengths, entry_positions)
    return [sums for division in divisions for sums in summer.sum(division)]


@dataclass(frozen=True)
class _SpanSummer:
    """Sums the cells of a block's units."""

    metric: Metric | RatioMetric
    caps: Sequence[float | None]
    cells: Sequence[UnitCells]
    counted: CountedDays
    weights: Floats
    entered_at: Integers
    lengths: Integers
    """For how long after its entry each unit's events count."""
    entry_positions: Integers
    """The `CountedDays.positions` of each unit's period and day of entry."""

    def sum(self, division: DaySpans) -> Iterator[SpanSums]:
        parts = [
            _combine(part, cells, cap, division)
            for part, cells, cap in zip(self.metric.parts, self.cells, self.caps, strict=True)
        ]
        values = self._divide(self.metric, *parts) if isinstance(self.metric, RatioMetric) else parts[0]

        by_span = np.argsort(values.span.astype(np.int16), kind="stable")
        first_rows = np.cumsum(np.bincount(values.span, minlength=len(division.limits) - 1))
        for (start, end), rows in zip(pairwise(division.limits), np.split(by_span, first_rows[:-1]), strict=True):
            eligible = self._eligible_weights(division.basis, start, end)
            yield self._sum_span(_UnitSpans(*(column.take(rows) for column in values)), eligible)

    def _eligible_weights(self, basis: TimeBasis, start: int, end: int) -> Floats:
        """Return each unit's weight if its events would count in a span, and otherwise 0."""
        if basis == "since_entry":
            is_in_window = self.lengths > start * DAY
        else:
            is_in_window = (self.entered_at < end * DAY) & (self.entered_at + self.lengths > start * DAY)
        has_counted_day = self.counted.has_any(basis, start, end).take(self.entry_positions)
        return np.asarray(self.weights * (is_in_window & has_counted_day))

    def _sum_span(self, values: _UnitSpans, eligible: Floats) -> SpanSums:
        metric = self.metric
        weights = self.weights.take(values.unit)
        has_sizes = metric.weighs_by_calls or isinstance(metric, RatioMetric)
        masses = weights * values.sizes if has_sizes else weights

        if not len(weights):
            sums = SampleSums()
        elif keeps_readings(metric):
            sums = self._sum_calls(values, masses)
        else:
            distribution = WeightedDistribution.of(values.totals, weights).compact() if metric.quantile else None
            ratio_sums = RatioSums.of(values.totals, values.sizes if has_sizes else None, weights)
            sums = SampleSums(values=ratio_sums, distribution=distribution)
        sums = sums._replace(units=len(weights), weight=float(weights.sum()), units_with_rows=len(weights))

        eligible_weight = float(eligible.sum())
        if not counts_every_unit(metric):
            return SpanSums(sums, float(masses.sum()), eligible_weight)
        eligible[values.unit] = 0
        return SpanSums(merge(sums, _sum_zeros(eligible)), eligible_weight, eligible_weight)

    def _sum_calls(self, values: _UnitSpans, masses: Floats) -> SampleSums:
        """Return the sums for a quantile of calls. Its interval is as wide as if all calls of a unit were equal."""
        counts = values.sizes.astype(np.int64)
        calls = self.cells[0].values.take(expand_ranges(values.totals.astype(np.int64), counts))
        weights = self.weights.take(values.unit) / (counts if self.metric.shares_unit_weight else 1)
        call_weights = weights[0] if weights.min() == weights.max() else np.repeat(weights, counts)
        distribution = WeightedDistribution.of(calls, call_weights).compact()
        return SampleSums(values=RatioSums.of(np.zeros(len(masses)), None, masses), distribution=distribution)

    def _divide(self, metric: RatioMetric, numerator: _UnitSpans, denominator: _UnitSpans) -> _UnitSpans:
        """Pair the parts of a ratio. A unit needs both, but a part with `missing: 0` is never absent."""
        unit_count = len(self.weights)
        keys = [part.span * unit_count + part.unit for part in (numerator, denominator)]
        all_keys, rows = np.unique(np.concatenate(keys), return_inverse=True)

        totals, sizes = (np.full(len(all_keys), np.nan if part.missing is None else 0.0) for part in metric.parts)
        totals[rows[: len(numerator.unit)]] = numerator.totals
        sizes[rows[len(numerator.unit) :]] = denominator.totals
        has_both = ~np.isnan(totals + sizes)
        return _UnitSpans(*np.divmod(all_keys[has_both], unit_count), totals[has_both], sizes[has_both])


def _combine(metric: Metric, cells: UnitCells, cap: float | None, division: DaySpans) -> _UnitSpans:
    """Combine each unit's cells in each span into one value."""
    limits = np.array(division.limits)
    span_of_day = np.concatenate([[-1], np.repeat(np.arange(len(limits) - 1), np.diff(limits)), [-1]])
    days = cells.day if division.basis == "calendar" else cells.age
    spans = span_of_day.take(days - (limits[0] - 1), mode="clip")

    inside = np.flatnonzero(spans >= 0)
    spans, units = spans.take(inside), cells.unit.take(inside)
    is_first = is_run_start(units, spans)
    first_cells = np.flatnonzero(is_first)
    group = np.cumsum(is_first) - 1
    sizes = np.bincount(group, cells.sizes.take(inside), len(first_cells))

    if keeps_readings(metric):
        totals = (np.cumsum(cells.sizes, dtype=float) - cells.sizes).take(inside.take(first_cells))
    else:
        totals = combine_cells(metric, cells.values.take(inside), group, sizes)
    return _UnitSpans(spans.take(first_cells), units.take(first_cells), totals.clip(max=cap) if cap else totals, sizes)


def _sum_zeros(weights: Floats) -> SampleSums:
    """Return the sums of units with the value 0. Those with the weight 0 do not count."""
    count = int(np.count_nonzero(weights))
    if not count:
        return SampleSums()
    weight, squares = float(weights.sum()), dot(weights, weights)
    values = RatioSums(count, weight, squares, 0.0, weight, squares, 0.0, 0.0, Extent(0.0, 0.0), is_mean=True)
    return SampleSums(count, weight, values=values)
