"""Says whether a rule can fire on a flag's traffic, and with which settings it could. Backtest and doctor ask here.

Every advised setting is measured on the events, never scaled up from a shorter time: 50 users who come every hour are
50 units in an hour, and also 50 in a day.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE, Duration, format_duration
from contracts.flag_files.checklist import max_rule_length
from contracts.text.formatting import duration
from signals.rules.detector import Detector, TimeRange
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.thresholds import ThresholdDetector
from signals.statistics.silence import BASELINE_SPANS
from signals.statistics.spans import MAX_UNIT_WEIGHT
from signals.statistics.threshold_significance import fewest_units
from signals.statistics.windows import SLOW_STEP, STEP, sum_by_window
from signals.unit_values.observations import EventArrays, Observations
from signals.unit_values.sliding import SlidingUnits
from sinks.formats.arrays import Integers
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

_COVERED_SHARE: Final = 0.9
"""An advised setting gives the rule enough units during this share of the traffic, not only in the busiest hour."""

_BURST_SHARE: Final = 0.25
"""A rule that has enough units for less than this share of the hours with traffic owes them to a burst."""

_OUTAGE_REQUESTS: Final = 40
"""How many failed requests the rules of `evidence init` need in an A/B test. A small canary needs fewer."""

_GUARANTEED_TIME: Final = 5 * MINUTE


@dataclass(frozen=True, slots=True)
class RuleAdvice:
    """What to do about a rule that has too few units."""

    text: str
    settings: Mapping[str, str | int]
    """The fields to change, as a flag file has them; empty if no setting is known to help."""
    is_too_early: bool = False
    """Whether the traffic is shorter than the time that the rule looks back, so that it may yet get enough units."""


@dataclass(frozen=True, slots=True)
class UnitShortage:
    """A rule that had enough units to fire only after a burst, or never."""

    variation: str | None
    """None if the rule counts the units of the whole flag."""
    needed: int
    most: int
    sustained: int
    """The most units without bursts."""
    span: Duration
    """The longest time in which the rule counts units."""
    advice: RuleAdvice

    def __str__(self) -> str:
        """Continue the rule's name or "it": "needs 200 units of candidate in 4 hours, and ..."."""
        units = f"{self.needed:,} units" + (f" of {self.variation}" if self.variation else "")
        seen = f"{self.most:,}" if self.most < self.needed else f"apart from bursts about {self.sustained:,}"
        return f"needs {units} in {duration(self.span)}, and there were {seen} at most. {self.advice.text}"


def unnoticed_time(requests_by_minute: Integers | Floats) -> Duration | None:
    """Return how long a variation could fail all requests before a rule fires, in µs; None if that is within 5 minutes.

    It is the median wait for 40 requests, from a minute with traffic: 20 minutes at two requests per minute. Bursts
    are cut to three times the usual minute, and traffic that is too short is repeated.
    """
    active = np.flatnonzero(requests_by_minute)
    if not len(active):
        return None
    counts = np.minimum(requests_by_minute, 3 * np.median(requests_by_minute[active]))
    total = np.cumsum(np.tile(counts, math.ceil(_OUTAGE_REQUESTS / counts.sum()) + 1))
    waits = np.searchsorted(total, total[active] + _OUTAGE_REQUESTS) - active
    wait = int(np.median(waits)) * MINUTE
    return wait if wait > _GUARANTEED_TIME else None


def describe_unnoticed(variation: str, wait: Duration) -> str:
    return f"{variation} has so few requests that a total outage could go unnoticed for about {duration(wait)}"


def describe_wait(wait: Duration) -> str:
    """Continue a rule's name or "it" with how long the rule may wait."""
    return (
        f"may wait {duration(wait)} for each unit, since a later event could undo the harm. To stop harm sooner, give "
        "it a metric with a shorter window."
    )


def find_shortage(detector: Detector[Any], observations: Observations, period: TimeSpan) -> UnitShortage | None:
    """Return why a rule with a `window` or a `for` could not fire in most of a period, even if all units were harmed.

    None if it could, if it is another kind of rule, or if no unit had a value for it.
    """
    if not len(observations):
        return None
    if isinstance(detector, MissingTelemetryDetector):
        return _silence_shortage(detector, observations, period)
    if isinstance(detector, ThresholdDetector):
        shortages = filter(None, (traffic.shortage() for traffic in _watched_traffic(detector, observations, period)))
        return min(shortages, key=lambda shortage: (shortage.advice.is_too_early, shortage.sustained), default=None)
    return None


class _Counts(NamedTuple):
    """How many units a rule counts with one length of its window."""

    most: int
    sustained: int
    """The count in the busiest quarter of the hours with traffic, which one burst does not reach."""
    at_events: Floats
    """The count in each minute with events and a whole window of traffic before it. Harm only happens to traffic."""

    @classmethod
    def of(cls, units: Floats, ends: Integers, times: Integers, lookback: Duration) -> _Counts:
        """Take the `units` of the sliding windows with these `ends`, and the `times` of the events."""
        settled = times[times >= times.min() + lookback]
        is_active = np.isin(ends // HOUR, settled // HOUR) & (ends > times.min() + lookback)
        sustained = np.quantile(units[is_active], 1 - _BURST_SHARE) if is_active.any() else units.max()
        # One event per minute, or else the events of a burst would be most of the traffic.
        _, firsts = np.unique(settled // MINUTE, return_index=True)
        at_events = units.take(np.searchsorted(ends, settled[firsts], "right"), mode="clip")
        return cls(int(units.max()), int(sustained), at_events)

    @property
    def usual(self) -> int:
        """The count that `_COVERED_SHARE` of the traffic reaches."""
        return int(np.quantile(self.at_events, 1 - _COVERED_SHARE)) if len(self.at_events) else 0

    def share_with(self, units: int) -> float:
        return float(np.mean(self.at_events >= units)) if len(self.at_events) else 0.0


@dataclass(frozen=True)
class _VariationTraffic:
    """The units of one variation, as a threshold rule counts them."""

    detector: ThresholdDetector[Any]
    variation: str
    units: SlidingUnits

    def shortage(self) -> UnitShortage | None:
        counts = self._count(self._lookback)
        needed = self._needed(self._lookback)
        if not counts.most or counts.sustained >= needed:
            return None
        return UnitShortage(self.variation, needed, counts.most, counts.sustained, self._lookback, self._advise(counts))

    def _advise(self, counts: _Counts) -> RuleAdvice:
        """Try a longer window, then a lower `minimumUnits`, then both."""
        covered = int(np.ptp(self._times))
        if covered < self._lookback:
            return _too_early(covered, self._lookback)

        limit = max_rule_length(self.detector.contract, self.detector.rule)
        lengths = sorted({*range(HOUR, DAY, HOUR), *range(DAY, limit, DAY), limit})
        windows = [length for length in lengths if self._lookback < length <= min(limit, covered)]
        for window in windows:
            if self._count(window).usual >= self._needed(window):
                text = format_duration(window)
                more = f" or more, up to {format_duration(limit)}" if window < limit else ""
                return RuleAdvice(f"Give it a window of {text}{more}.", {"window": text})

        longest = max(windows, default=self._lookback)
        reason = f"No window up to {format_duration(longest)} usually has that many"
        if counts.usual >= self._fewest_units(self._lookback):
            return RuleAdvice(f"{reason}, so set minimumUnits: {counts.usual}.", {"minimumUnits": counts.usual})

        usual = self._count(longest).usual
        fewest = self._fewest_units(longest)
        if usual >= fewest:
            settings: dict[str, str | int] = {"window": format_duration(longest), "minimumUnits": usual}
            return RuleAdvice(f"{reason}, so set window: {settings['window']} and minimumUnits: {usual}.", settings)
        return RuleAdvice(
            f"No setting is enough: even with a window of {format_duration(longest)}, it takes {fewest:,} units to "
            f"tell harm from chance. Give {self.variation} more traffic, or remove the rule.",
            {},
        )

    def _needed(self, length: Duration) -> int:
        return max(int(self.detector.rule.minimum_units), self._fewest_units(length))

    def _fewest_units(self, length: Duration) -> int:
        detector = self.detector
        if detector.metric.kind != "mean":
            return fewest_units(length, share=detector.allowed_share)
        # A mean that falls to 0 is significant at once.
        return fewest_units(length, values_per_unit=self._values_per_unit) if detector.is_upper else 1

    def _count(self, length: Duration) -> _Counts:
        ranges = self.units.constant_value_ranges(self._ends, length)
        first = ranges.first_events
        values = self.units.values(first.unit, first.time, self._ends[ranges.begin])
        has_value = np.sign(values.size * values.is_known).astype(float)
        by_variation = sum_by_window(ranges, has_value, len(self.detector.contract.variations), len(self._ends))
        return _Counts.of(by_variation.sum(axis=0), self._ends, self._times, length)

    @cached_property
    def _values_per_unit(self) -> float:
        """How many values a unit usually adds to the test: 1, unless the metric has a value for each call."""
        ranges = self.units.constant_value_ranges(self._ends, self._lookback)
        values = self.units.values(ranges.first_events.unit, ranges.first_events.time, self._ends[ranges.begin])
        sizes = np.minimum(values.size[values.is_known], MAX_UNIT_WEIGHT)
        return max(float(sizes.mean()), 1) if len(sizes) else 1

    @property
    def _lookback(self) -> Duration:
        return int(self.detector.lengths[-1])

    @cached_property
    def _times(self) -> Integers:
        return self.units.arrivals.time

    @cached_property
    def _ends(self) -> Integers:
        return TimeRange(int(self._times.min()), int(self._times.max()) + SLOW_STEP).window_ends(SLOW_STEP)


def _watched_traffic(
    detector: ThresholdDetector[Any], observations: Observations, period: TimeSpan
) -> Iterator[_VariationTraffic]:
    """Yield the traffic of the candidates. Control's units do not help a canary, so they count only without one."""
    contract = detector.contract
    units = detector.units(observations, period.since)
    times = units.arrivals.time
    in_period = (times >= period.since) & (times < period.until)

    rows = {
        name: in_period & (units.events.variation == detector.variation_number(name)) for name in contract.variations
    }
    allocated = [name for name in rows if not contract.allocation or name in contract.allocation]
    in_use = [name for name in allocated if rows[name].any() and name not in contract.flag.retired]
    for name in [name for name in in_use if name in contract.candidates] or in_use:
        yield _VariationTraffic(detector, name, units.at(rows[name]))


def _silence_shortage(
    detector: MissingTelemetryDetector, observations: EventArrays, period: TimeSpan
) -> UnitShortage | None:
    times = observations.time[(observations.time >= period.since) & (observations.time < period.until)]
    if not len(times):
        return None
    ends = TimeRange(int(times.min()), int(times.max()) + STEP).window_ends()

    def count(length: Duration) -> _Counts:
        units = detector.with_rule(for_=length).usual_units(observations, ends)
        return _Counts.of(units, ends, times, BASELINE_SPANS * length)

    allowed = detector.rule.for_
    counts = count(allowed)
    if counts.sustained >= MIN_EXPECTED_HITS:
        return None

    covered = int(np.ptp(times))
    limit = max_rule_length(detector.contract, detector.rule)
    lengths = [int(length) for length in sorted({*detector.scale().bounds, limit}) if allowed < length <= limit]
    shares = {length: count(length).share_with(MIN_EXPECTED_HITS) for length in lengths}
    # A longer `for` may be worse, because it reaches into a night without traffic.
    best = max(shares, key=lambda length: min(shares[length], _COVERED_SHARE), default=None)

    longest_baseline = BASELINE_SPANS * max(lengths, default=allowed)
    if best is not None and shares[best]:
        advice = RuleAdvice(f"Give it `for: {format_duration(best)}`.", {"for": format_duration(best)})
    elif covered < longest_baseline:
        advice = _too_early(covered, longest_baseline)
    else:
        text = f"No duration up to {format_duration(limit)} has that many. Remove the rule until there is more traffic."
        advice = RuleAdvice(text, {})
    return UnitShortage(None, MIN_EXPECTED_HITS, counts.most, counts.sustained, allowed, advice)


def _too_early(covered: int, needed: int) -> RuleAdvice:
    hours = math.ceil(needed / HOUR)
    text = f"The traffic covers only {duration(covered)}; look again when it covers {duration(hours * HOUR)}."
    return RuleAdvice(text, {}, is_too_early=True)
