"""The base class of the detectors that compare recent units with a threshold: `{above: 0.05, window: 15m}`. Pure.

A rule on a share uses a one-sided binomial test at p < 0.000001, so that a healthy rate near the threshold raises no
alarm. With a threshold of 5%, 10 affected units of 100 do not fire the rule, but 20 of 100 do.

This module has what a rule means and says. `threshold_watch` evaluates it.
"""

import math
from abc import abstractmethod
from typing import Literal

import numpy as np

from contracts.durations import MINUTE, Duration, Instant
from contracts.flag_files.fields import FailureRule, FallbackRule, MetricRule
from contracts.flags import Metric
from contracts.text.formatting import amount, count_of, duration, percent
from signals.rules.detector import Detector, SignalNumbers
from signals.signal import Signal
from signals.statistics.surges import RequestLog
from signals.statistics.target import target_of
from signals.statistics.threshold_significance import span_lengths
from signals.statistics.windows import STEP
from signals.unit_values.observations import EventArrays, Observations
from signals.unit_values.readings import UnitValues
from signals.unit_values.sliding import SlidingUnits
from sinks.formats.arrays import Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan


class ThresholdDetector[Rule: FallbackRule | FailureRule | MetricRule](Detector[Rule]):
    """Compares a share, or a mean, with the threshold of a rule, for each variation."""

    samples_by_variation = True

    @property
    @abstractmethod
    def metric(self) -> Metric:
        """How the events of a unit become one number."""

    @abstractmethod
    def units(self, observations: Observations, since: Instant) -> SlidingUnits:
        """Return the units and readings that are needed to test time spans that begin at or after `since`."""

    @property
    def units_key(self) -> object:
        """The thresholds of a rule that have the same key also have the same `units`."""
        return None

    @abstractmethod
    def finding(self, signal: Signal) -> str:
        """Say how the variation compares with the threshold."""

    @property
    def target(self) -> str | None:
        """The variation whose traffic shows whether a rollback would help; None if there is none."""
        return target_of(self.contract)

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
    def lookback(self) -> Duration:
        return int(self.lengths[-1]) + STEP

    @property
    def allowed_share(self) -> float:
        """The share of units that may be affected: 0.05 for `above: 0.05`, for `below: 0.95`, or for a limit on p95.

        A mean is tested as such. To date its surge, half of the values may be beyond the threshold.
        """
        if self.metric.kind == "mean":
            return 0.5
        upper = self.bound if self.metric.quantile is None else 1 - self.metric.quantile
        return upper if self.is_upper else 1 - upper

    @property
    def adds_up_events(self) -> bool:
        """Whether a unit's value adds up its events, as its total cost does. One minute then shows too little of it."""
        return not self.metric.per_call and self.metric.aggregate in {"sum", "count"}

    def request_log(self, units: SlidingUnits, variation: int, span: TimeSpan) -> RequestLog:
        """Return a variation's events in a span of time. An event is harmed if its value is beyond the threshold."""
        times = units.arrivals.time
        events = units.events.at((units.events.variation == variation) & (times >= span.since) & (times < span.until))
        known_until = np.full(len(events), span.until) if units.enter_at_exposure else events.time + 1
        values = units.values(events.unit, events.time, known_until)

        harm = self.count_affected(values) / np.maximum(values.size, 1)
        times = events.time[values.is_known] + units.delay
        return RequestLog.of(times, times, events.unit[values.is_known], harm[values.is_known])

    def count_affected(self, values: UnitValues) -> Floats:
        """Return how many of each unit's values are on the harmful side."""
        if self.metric.kind == "proportion":
            return np.nan_to_num(values.total if self.is_upper else values.size - values.total)
        return values.count_beyond(self.bound, is_above=self.is_upper)

    def traffic(self, observations: Observations, units: SlidingUnits) -> EventArrays:  # noqa: ARG002
        """Return the events that show when a variation was paused."""
        return units.arrivals

    def count_causes(self, observations: Observations, variation: int, since: Instant, until: Instant) -> SignalNumbers:  # noqa: ARG002
        """Return extra counts that explain a signal between `since` and `until`. Subclasses may override this."""
        return {}

    def summary(self, signal: Signal) -> str:
        target = self.target
        rate = signal.evidence.numbers.get("target")
        if signal.rollback_helps:
            return self.finding(signal)
        if rate is None:
            return f"{self.finding(signal)}, but {target} has not answered in that time"
        if self.metric.kind != "mean" and target == self.contract.control:
            return f"{self.finding(signal)}, but {target} has crossed it too"
        return f"{self.finding(signal)}, but {target} has {self.format_rate(rate)}"

    def format_rate(self, rate: float) -> str:
        """Format a mean or an affected share. A proportion is always shown as the share of yes values."""
        if self.metric.kind == "mean":
            return amount(rate)
        return percent(1 - rate if self.metric.kind == "proportion" and not self.is_upper else rate)

    def describe_units(self, signal: Signal) -> str:
        """Return a phrase such as "200 units of candidate in 5 minutes", for the surge or else the window."""
        numbers = signal.evidence.numbers
        units = numbers.get("incident_units", numbers["units"])
        minutes = numbers.get("incident_minutes", (signal.time - signal.evidence.since) / MINUTE)
        span = duration(minutes * MINUTE)
        return f"{'about ' * ('one_in' in numbers)}{count_of(round(units), 'unit')} of {signal.variation} in {span}"

    def describe_share(self, signal: Signal) -> str:
        """Return the share since the surge began."""
        return self.format_rate(signal.evidence.numbers["incident_share"])

    def describe_control(self, signal: Signal) -> str:
        """Return a clause with control's share during the surge; empty if it had no units."""
        share = signal.evidence.numbers.get("incident_control")
        return "" if share is None else f", against {self.format_rate(share)} in {self.contract.control}"


def round_numbers(minimum: float, maximum: float) -> list[float]:
    """Return the numbers with two significant digits in this range, such as 0.034 and 4,100."""
    powers = range(math.floor(math.log10(minimum)) - 1, math.ceil(math.log10(maximum)))
    numbers = [float(f"{digits}e{power}") for power in powers for digits in range(10, 100)]
    return [number for number in numbers if minimum <= number <= maximum]
