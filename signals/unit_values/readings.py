"""Deduplicates and sorts the readings of a metric, and computes units' values from them for any span of time."""

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from contracts.durations import Duration, Instant
from contracts.flags import Metric, RatioMetric
from signals.unit_values.observations import IGNORED, UNREADABLE_VALUE, EventArrays
from sinks.formats.arrays import Booleans, Integers, equals_neighbour, is_run_start
from unit_metrics.kernel.aggregating import aggregate_ranges, as_counted
from unit_metrics.kernel.arrays import NEVER, Floats, hash_rows, list_ranges, unit_time_keys
from unit_metrics.kernel.corrections import Versions
from unit_metrics.kernel.duplicates import Copies
from unit_metrics.kernel.event_rows import ANY_VARIATION
from unit_metrics.kernel.outside_events import checks_requests, find_left_out, inherit_codes, is_marked
from unit_metrics.tasks.distribution import WeightedDistribution

_BY_UNIT: Final = ("total", "size", "start", "stop", "latest")


@dataclass(frozen=True, slots=True)
class UnitValues:
    """A metric for some units. Unless it is a quantile, it is the sum of `total` divided by the sum of `size`."""

    metric: Metric | RatioMetric
    total: Floats
    """NaN without a value."""
    size: Floats
    """The denominator of a ratio, the number of calls with `aggregate: each`, or else 1."""
    latest: Integers
    """The time of the unit's last reading; 0 if it has no readings."""
    start: Integers
    stop: Integers
    """Where the unit's calls begin and end in `calls`."""
    calls: Floats

    @property
    def is_known(self) -> Booleans:
        return ~np.isnan(self.total)

    def at(self, rows: Integers | slice) -> Self:
        return replace(self, **{name: getattr(self, name)[rows] for name in _BY_UNIT})

    def where(self, is_kept: Booleans) -> Self:
        return self.at(np.flatnonzero(is_kept))

    def with_values(self, rows: Integers, values: Self) -> Self:
        """Return a copy in which some units have other values."""
        columns = {name: getattr(self, name).copy() for name in _BY_UNIT}
        for name, column in columns.items():
            column[rows] = getattr(values, name)
        return replace(self, **columns)

    def compared_values(self) -> tuple[Integers, Floats]:
        """Return the unit and value of each call if the metric compares calls, and otherwise of each unit."""
        known = np.flatnonzero(self.is_known)
        if not self.metric.per_call:
            return known, self.total[known]
        owner, rows = list_ranges(self.start[known], self.stop[known] - self.start[known])
        return known[owner], self.calls[rows]

    def weighted(self, sums: Floats) -> Floats:
        """Return each unit's sum over its `compared_values` with their weights: 1/n with `each_weighted`, or else 1."""
        return sums / np.maximum(self.stop - self.start, 1) if self.metric.shares_unit_weight else sums

    def count_beyond(self, threshold: float, *, is_above: bool) -> Floats:
        """Return for each unit the weight of its `compared_values` that are beyond a threshold."""
        is_beyond = np.greater if is_above else np.less
        if not self.metric.per_call:
            return is_beyond(self.total, threshold).astype(float)
        counts: Floats = np.append(0.0, np.cumsum(is_beyond(self.calls, threshold)))
        return self.weighted(counts.take(self.stop) - counts.take(self.start))

    def overall(self) -> float:
        """Return the metric of all units together; NaN without any value, and infinite for a denominator of 0."""
        is_known = self.is_known
        if not is_known.any():
            return math.nan
        if self.metric.quantile is not None:
            return self.quantile(*self.compared_values(), self.metric.quantile)
        with np.errstate(divide="ignore", invalid="ignore"):
            return float(self.total[is_known].sum() / self.size[is_known].sum())

    def quantile(self, unit: Integers, values: Floats, level: float) -> float:
        """Return a weighted quantile of numbers that correspond to the `compared_values`, as a readout computes it."""
        weights = self.weighted(np.ones(len(self.total)))[unit]
        return float(WeightedDistribution.of(values, weights).quantiles(np.array(level)))

    def divided_by(self, denominator: Self, ratio: RatioMetric) -> Self:
        """Return a ratio. Only a unit that has both parts has a value."""
        total = np.where(denominator.is_known, self.total, np.nan)
        latest = np.maximum(self.latest, denominator.latest)
        return replace(self, metric=ratio, total=total, size=np.nan_to_num(denominator.total), latest=latest)


@dataclass(frozen=True)
class MetricReadings:
    """The readings that a metric counts, in order of unit and time."""

    metric: Metric
    rows: EventArrays
    unreadable: MetricReadings | None = None

    @classmethod
    def of(cls, metric: Metric, rows: EventArrays) -> Self:
        """Create the readings, keeping rows with unreadable values separate."""
        is_unreadable = rows.value == UNREADABLE_VALUE
        unreadable = cls(metric, rows.at(is_unreadable)) if is_unreadable.any() else None
        return cls(metric, rows.at(~is_unreadable), unreadable)

    def find(self, unit: Integers, time: Integers | Instant) -> Integers:
        """Return the row of each unit's first reading at or after `time`."""
        return np.searchsorted(self._sort_keys, unit_time_keys(unit, time))

    def between(self, unit: Integers, since: Integers, until: Integers) -> UnitValues:
        """Return the value of each unit from its readings in a span of time."""
        metric = self.metric
        start = self.find(unit, since)
        stop = np.maximum(self.find(unit, until), start)

        value = aggregate_ranges(metric, self._values, start, stop)
        if metric.missing is not None:
            value[stop == start] = metric.missing
        if self.unreadable:
            value[(stop == start) & (self.unreadable.find(unit, until) > self.unreadable.find(unit, since))] = np.nan
        size = (stop - start).astype(float) if metric.weighs_by_calls else np.ones(len(unit))

        latest = np.zeros(len(unit), np.int64)
        latest[stop > start] = self.rows.time[stop[stop > start] - 1]
        return UnitValues(metric, value * size, size, latest, start, stop, self._values)

    def after_entry(self, unit: Integers, entered_at: Integers, until: Integers | Instant) -> UnitValues:
        """Return the value of each unit from the readings in its metric window that are before `until`."""
        end = np.minimum(entered_at + self.metric.window_us, until)
        return self.between(unit, entered_at + self.metric.min_event_age, end)

    @cached_property
    def _sort_keys(self) -> npt.NDArray[np.complex128]:
        return unit_time_keys(self.rows.unit, self.rows.time)

    @cached_property
    def _values(self) -> Floats:
        return as_counted(self.metric, self.rows.value) if self.metric.per_call else self.rows.value


def deduplicate_readings(readings: EventArrays, within: Duration) -> EventArrays:
    """Return the readings without duplicates, in order of unit, time and checksum.

    The relay's change of an event without a flag replaces that event at any distance in time.
    """
    if readings.version.any():
        readings = _apply_corrections(readings, within)
    has_key = readings.key != 0
    events = readings.at(has_key)
    has_flag = events.variation != ANY_VARIATION
    copies = Copies(events.key, events.version, events.time, events.checksum, events.rank, has_flag)

    max_distance = np.where((events.version > 0) & (events.subject == 0) & ~has_flag, NEVER, within)
    is_original = ~has_key
    is_original[has_key] = ~copies.find_duplicates(max_distance)
    return _break_ties(readings.by_unit(is_original))


def ignore_outside(metric: Metric, readings: EventArrays, events: EventArrays) -> EventArrays:
    """Give `IGNORED` to the readings without a flag that do not count for this flag. `events` has the exposures."""
    if metric.about == "unit" or not readings.request_code.any():
        return readings
    codes = inherit_codes(readings.request_code, readings.subject, readings.version)
    if not (checks_requests(metric) or is_marked(codes).any()):
        return readings
    exposures = events.at(events.is_exposure)
    is_left_out = find_left_out(metric, readings.unit, codes, exposures.unit, exposures.request_code, exposures.rank)
    return replace(readings, value=np.where(is_left_out, IGNORED, readings.value))


def follows_within(events: EventArrays, length: Duration) -> Booleans:
    """Return which events follow another event of their unit within `length`.

    The events must be in order of unit and time.
    """
    return ~is_run_start(events.unit) & (np.diff(events.time, prepend=0) < length)


def _apply_corrections(readings: EventArrays, within: Duration) -> EventArrays:
    has_flag = readings.variation != ANY_VARIATION
    corrected = Versions(readings.subject, readings.version, readings.key, readings.time, has_flag).correct(within)
    return replace(readings, key=corrected.copy, time=corrected.time).at(corrected.counts)


def _break_ties(readings: EventArrays) -> EventArrays:
    """Order a unit's simultaneous readings without bias: by checksum, or by a hash if they have none."""
    rows = np.flatnonzero(equals_neighbour(readings.unit, readings.time))
    if not len(rows):
        return readings
    tied = readings.at(rows)
    checksum = np.where(tied.checksum == 0, hash_rows(tied.unit, tied.key, tied.value), tied.checksum)
    order = np.arange(len(readings))
    order[rows] = rows[np.lexsort((checksum, tied.time, tied.unit))]
    return readings.at(order)
