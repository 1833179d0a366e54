"""The base class of the detectors that compare recent units with a threshold: `{above: 0.05, window: 15m}`. Pure.

A rule on a share uses a one-sided binomial test at p < 0.000001, so that a healthy rate near the threshold raises no
alarm. With a threshold of 5%, 10 affected units of 100 do not fire the rule, but 20 of 100 do.
"""

import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Literal, TypeVar

import numpy as np

from contracts.durations import MINUTE
from contracts.flag_files import FailureRule, FallbackRule, MetricRule
from contracts.flags import Metric
from contracts.formatting import amount, duration, percent
from signals.rules.detector import Detector, RuleSeries, SignalNumbers, TimeRange, wait_as_numbers
from signals.signal import Signal, SignalScope
from signals.statistics.rollbacks import ROLLBACK_LOOKBACK, is_rolled_back
from signals.statistics.spans import MAX_UNIT_WEIGHT, SpanMeans, SpanShares, find_onset
from signals.statistics.target import TargetComparison, target_of
from signals.statistics.threshold_significance import WINDOW_SPAN, ThresholdTest, span_lengths
from signals.statistics.windows import SLOW_STEP, STEP, sum_by_window
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.unit_values.observations import EventArrays, Floats
from unit_metrics.unit_values.readings import UnitValues
from unit_metrics.unit_values.sliding import SlidingUnits

_Rule = TypeVar("_Rule", bound=FallbackRule | FailureRule | MetricRule)


class ThresholdDetector(Detector[_Rule]):
    """Compares a share, or a mean, with the threshold of a rule, for each variation."""

    @property
    @abstractmethod
    def metric(self) -> Metric:
        """How the events of a unit become one number."""

    @abstractmethod
    def units(self, observations: EventArrays, since: int) -> SlidingUnits:
        """Return the units and readings that are needed to test time spans that begin at or after `since`, in µs."""

    @abstractmethod
    def finding(self, signal: Signal) -> str:
        """Say how the variation compares with the threshold."""

    @property
    def is_upper(self) -> bool:
        """True if the threshold is an upper limit (`above`), and False if it is a lower limit (`below`)."""
        return getattr(self.rule, "below", None) is None

    @property
    def bound_field(self) -> Literal["above", "below"]:
        return "above" if self.is_upper else "below"

    @property
    def bound(self) -> float:
        return float(getattr(self.rule, self.bound_field))

    @property
    def lengths(self) -> Integers:
        """The lengths of the tested time spans, in µs: the rule's own window, and shorter and longer spans."""
        return span_lengths(self.rule.window)

    @property
    def lookback(self) -> int:
        return int(self.lengths[-1]) + STEP

    @property
    def allowed_share(self) -> float:
        """The share of units that may be affected: 0.05 for `above: 0.05`, for `below: 0.95`, or for a limit on p95."""
        upper = self.bound if self.metric.quantile is None else 1 - self.metric.quantile
        return upper if self.is_upper else 1 - upper

    def watch(self, observations: EventArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        windows = time_range.window_ends()
        if not len(windows):
            return
        lengths = self.lengths if any(windows % SLOW_STEP == 0) else self.lengths[: WINDOW_SPAN + 1]
        units = self.units(observations, int(windows[0] - max(lengths[-1], ROLLBACK_LOOKBACK)))
        yield from self._watch_units(observations, units, lengths, time_range)

    def _watch_units(
        self, observations: EventArrays, units: SlidingUnits, lengths: Integers, time_range: TimeRange
    ) -> Iterator[RuleSeries]:
        windows = time_range.window_ends()
        restarts = self._restart_times(time_range.restarts)
        test = self._build_test(units, lengths, time_range)
        since = windows - lengths[test.reported_span]

        def describe(variation: int, target: TargetComparison | None, window: int) -> SignalNumbers:
            numbers = test.describe(variation, window) | wait_as_numbers(units.delay)
            if target:
                numbers |= target.describe(window)
            if self.metric.kind != "mean":
                earliest = max(since[variation, window], restarts[variation])
                numbers |= self._describe_incident(units, variation, earliest, windows[window])
            numbers |= self.count_causes(observations, variation, since[variation, window], windows[window])
            return time_range.scale_up(numbers)

        for variation, name in enumerate(sorted(self.contract.variations)):
            target = self._compare_with_target(test, name)
            yield RuleSeries(
                detector=self,
                variation=name,
                since=since[variation],
                until=windows,
                fires=test.fires[variation],
                units=test.units[variation] * time_range.one_in,
                curve=test.rate[variation],
                describe=partial(describe, variation, target),
                is_over=partial(_is_over, test, units, variation, target),
            )

    def count_causes(self, observations: EventArrays, variation: int, since: int, until: int) -> SignalNumbers:  # noqa: ARG002
        """Return extra counts that explain a signal between `since` and `until`. Subclasses may override this."""
        return {}

    def summary(self, signal: Signal) -> str:
        if signal.rollback_helps:
            return self.finding(signal)
        if self.metric.kind != "mean" and target_of(self.contract) == self.contract.control:
            return f"{self.finding(signal)}, but {self.contract.control} has crossed it too"
        target = self.format_rate(signal.evidence.numbers["target"])
        return f"{self.finding(signal)}, but {target_of(self.contract)} has {target}"

    def format_rate(self, rate: float) -> str:
        """Format a mean or an affected share. A proportion is always shown as the share of yes values."""
        if self.metric.kind == "mean":
            return amount(rate)
        return percent(1 - rate if self.metric.kind == "proportion" and not self.is_upper else rate)

    def describe_units(self, signal: Signal) -> str:
        """Return a phrase such as "200 units of candidate in 5 minutes", for the incident or else the window."""
        numbers = signal.evidence.numbers
        units = numbers.get("incident_units", numbers["units"])
        minutes = numbers.get("incident_minutes", (signal.time - signal.evidence.since) / MINUTE)
        span = duration(minutes * MINUTE)
        return f"{'about ' * ('one_in' in numbers)}{units:,.0f} units of {signal.variation} in {span}"

    def describe_share(self, signal: Signal) -> str:
        """Return the share since the incident began."""
        return self.format_rate(signal.evidence.numbers["incident_share"])

    def describe_control(self, signal: Signal) -> str:
        """Return a clause with control's share during the incident; empty if it had no units."""
        share = signal.evidence.numbers.get("incident_control")
        return "" if share is None else f", against {self.format_rate(share)} in {self.contract.control}"

    def _describe_incident(self, units: SlidingUnits, variation: int, earliest: int, until: int) -> SignalNumbers:
        """Return the shares of the variation and of control since the harm most likely began."""
        length = until - self._find_onset(units, variation, earliest, until)
        sums = self._sum_terms(units, np.array([until]), length, self._restart_times({}))
        shares = SpanShares.of_sums(sums[..., 0])
        numbers = {
            "incident_minutes": length / MINUTE,
            "incident_units": shares.units[variation],
            "incident_share": shares.observed[variation],
        }

        control = self.variation_number(self.contract.control) if self.contract.control else variation
        if control != variation and shares.units[control]:
            numbers |= {"incident_control_units": shares.units[control], "incident_control": shares.observed[control]}
        return numbers

    def _find_onset(self, units: SlidingUnits, variation: int, earliest: int, until: int) -> int:
        """Return when the harm most likely began, in µs."""
        times = units.arrivals.time
        events = units.events.at((units.events.variation == variation) & (times >= earliest) & (times < until))
        if not len(events):
            return earliest

        events = events.at(np.argsort(events.time))
        ends = np.full(len(events), until) if units.enter_at_exposure else events.time + 1
        values = units.values(events.unit, events.time, ends)
        _, unit, events_per_unit = np.unique(events.unit, return_inverse=True, return_counts=True)
        weight = values.is_known * np.minimum(MAX_UNIT_WEIGHT / events_per_unit[unit], 1)
        onset = find_onset(weight * values.size, weight * self._count_affected(values), self.allowed_share)
        return int(events.time[onset]) + units.delay

    def _compare_with_target(self, test: ThresholdTest, variation: str | None) -> TargetComparison | None:
        target = target_of(self.contract)
        if target in {None, variation}:
            return None
        return TargetComparison(test, self.variation_number(variation), self.variation_number(target))

    def _restart_times(self, restarts: Mapping[SignalScope, int]) -> Integers:
        return np.array([restarts.get(self.scope(name), 0) for name in sorted(self.contract.variations)])

    def _build_test(self, units: SlidingUnits, lengths: Integers, time_range: TimeRange) -> ThresholdTest:
        windows = time_range.window_ends()
        restarts = self._restart_times(time_range.restarts)
        sums = np.stack([self._sum_terms(units, windows, length, restarts) for length in lengths.tolist()], axis=1)

        minimum = self.rule.minimum_units / time_range.one_in
        if self.metric.kind == "mean":
            return ThresholdTest(SpanMeans.of_sums(sums), lengths, windows, self.bound, minimum, self.is_upper)
        return ThresholdTest(SpanShares.of_sums(sums), lengths, windows, self.allowed_share, minimum)

    def _sum_terms(self, units: SlidingUnits, windows: Integers, length: int, restarts: Integers) -> Floats:
        """Sum the units' terms for the statistical test, by term, variation and sliding window of this `length`.

        `restarts` has the time at which each variation's previous signal ended. Earlier harm must not raise another
        signal. A mean therefore omits the earlier units. A share counts them as unaffected, so that the rule need not
        wait for `minimumUnits` again.
        """
        ranges = units.constant_value_ranges(windows, length)
        unit = ranges.first_events.unit
        since = ranges.first_events.time
        until = windows[ranges.begin]
        values = since_restart = units.values(unit, since, until)

        restart = restarts[ranges.first_events.variation] - units.delay
        if (since < restart).any():
            since_restart = units.values(unit, np.maximum(since, restart), until)
            since_restart.total[(since < restart) & units.enter_at_exposure] = np.nan

        if self.metric.kind == "mean":
            size = since_restart.size * since_restart.is_known
            terms = SpanMeans.terms(np.nan_to_num(since_restart.total), size, self.bound)
        else:
            terms = SpanShares.terms(self._count_affected(since_restart), values.size * values.is_known)
        return np.array([sum_by_window(ranges, term, len(restarts), len(windows)) for term in terms])

    def _count_affected(self, values: UnitValues) -> Floats:
        if self.metric.kind == "quantile":
            return values.count_beyond(self.bound, is_above=self.is_upper)
        return np.nan_to_num(values.total if self.is_upper else values.size - values.total)


def round_numbers(minimum: float, maximum: float) -> list[float]:
    """Return the numbers with two significant digits in this range, such as 0.034 and 4,100."""
    powers = range(math.floor(math.log10(minimum)) - 1, math.ceil(math.log10(maximum)))
    numbers = [float(f"{digits}e{power}") for power in powers for digits in range(10, 100)]
    return [number for number in numbers if minimum <= number <= maximum]


def _is_over(
    test: ThresholdTest, units: SlidingUnits, variation: int, target: TargetComparison | None, signal: Signal
) -> Booleans:
    """Return for each sliding window whether the signal ends in it.

    A signal causes no rollback if the rollback target was harmed too, and was not clearly healthier. Such a signal also
    ends when the target becomes clearly healthier, so that a new signal can be raised and cause the rollback.
    """
    # Units that have just entered look healthy until their events come, so a shorter span shows no recovery.
    is_provisional = units.enter_at_exposure and not units.delay
    shortest = signal.time - signal.evidence.since if is_provisional else 0
    is_over = test.has_recovered(variation, signal, shortest) | test.is_unused(variation)
    is_over |= is_rolled_back(units.arrivals, variation, test.windows)
    return is_over | target.has_recovered_alone(signal) if target else is_over
