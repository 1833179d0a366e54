"""Detects too many failed requests or fallbacks: `{failed: true, above: 0.05, window: 15m}`. Pure."""

from abc import abstractmethod
from collections.abc import Iterator, Mapping
from typing import ClassVar, Final, cast

import numpy as np

from contracts.durations import Instant
from contracts.flag_files.fields import FailureRule, FallbackRule
from contracts.flags import Metric
from contracts.text.formatting import count_of, percent
from signals.rules.detector import ChartScale, OutageDetector, RuleSeries, SignalNumbers, TimeRange
from signals.rules.queries import by_variation_sql
from signals.rules.threshold_watch import watch_variations
from signals.rules.thresholds import ThresholdDetector, round_numbers
from signals.signal import Signal, SignalScope
from signals.statistics.surges import RequestLog
from signals.unit_values.requests import RequestReadings
from signals.unit_values.sliding import SlidingUnits
from sinks.formats.arrays import Booleans
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.requests import Requests
from unit_metrics.kernel.spans import TimeSpan

_OTHER_MODELS: Final = "other_models"


class RequestThresholdDetector[Rule: (FallbackRule, FailureRule)](ThresholdDetector[Rule], OutageDetector[Rule]):
    """Tests the requests that began in a window. An outage fires the rule before it fills the window."""

    title: ClassVar[str]

    @abstractmethod
    def is_harmed(self, requests: Requests) -> Booleans:
        """Return the requests that count against the threshold."""

    @abstractmethod
    def value_sql(self) -> str:
        """Return the SQL aggregate that gives a unit's value from its requests."""

    def units(self, observations: CallEvents, since: Instant) -> SlidingUnits:
        requests = self.requests(observations, since, needs_outcomes=False)
        harm = self.is_harmed(requests).astype(float)
        readings = RequestReadings(requests.start, requests.unit, requests.variation, harm, end=requests.end)
        return SlidingUnits.of_readings(self.metric, readings.by_unit())

    def request_log(self, units: SlidingUnits, variation: int, span: TimeSpan) -> RequestLog:
        """Return a variation's requests that were under way in a span of time."""
        requests = cast("RequestReadings", units.events)
        rows = (requests.variation == variation) & (requests.end >= span.since) & (requests.time < span.until)
        return RequestLog.of(requests.time[rows], requests.end[rows], requests.unit[rows], requests.value[rows])

    def watch(self, observations: CallEvents, time_range: TimeRange) -> Iterator[RuleSeries]:
        return (watch.series() for watch in watch_variations(self, observations, time_range))

    def find_suspects(
        self, sample: CallEvents, now: Instant, signals: Mapping[SignalScope, Signal]
    ) -> list[SignalScope]:
        watches = watch_variations(self, sample, TimeRange.before(now, signals))
        return [watch.scope for watch in watches if watch.is_suspect(signals.get(watch.scope))]

    def scale(self) -> ChartScale:
        rule = self.rule
        return ChartScale(
            self.title, "share", self.allowed_share, rule.window, rule.minimum_units, round_numbers(0.001, 1)
        )

    def query(self, signal: Signal) -> str:
        return by_variation_sql(self.harm_sql(signal)[0], "avg(value) AS share")

    def harm_sql(self, signal: Signal) -> tuple[str, str]:
        return self.units_sql(signal, self.value_sql(), "GROUP BY variation, unit_id"), "nullif(value, 0)"


class FailureRateDetector(RequestThresholdDetector[FailureRule]):
    """Compares the failure rate with a threshold."""

    kind = "failures"
    title = "Requests that failed"
    metric = Metric("failed", "", "failed", "proportion", "mean", NEVER, "decrease")

    def is_harmed(self, requests: Requests) -> Booleans:
        return ~requests.is_answered if self.rule.cancelled else requests.failed

    def value_sql(self) -> str:
        return "avg((failed OR cancelled)::DOUBLE)" if self.rule.cancelled else "avg(failed::DOUBLE)"

    def finding(self, signal: Signal) -> str:
        requests = f"{self.describe_share(signal)} of the requests of {self.describe_units(signal)}"
        failed = "failed or were cancelled" if self.rule.cancelled else "failed"
        return f"{requests} {failed}{self.describe_control(signal)}; the threshold is {percent(self.bound)}"


class FallbackRateDetector(RequestThresholdDetector[FallbackRule]):
    """Compares the share of units that got a fallback with a threshold."""

    kind = "fallbacks"
    title = "Units that got a fallback"
    metric = Metric("fallback", "", "fallback_used", "proportion", "any", NEVER, "decrease")

    def is_harmed(self, requests: Requests) -> Booleans:
        return requests.fallback

    def value_sql(self) -> str:
        return "bool_or(fallback)::DOUBLE"

    def count_causes(self, observations: CallEvents, variation: int, since: Instant, until: Instant) -> SignalNumbers:
        requests = observations.requests(needs_outcomes=False)
        times = requests.start[requests.has_other_model & (requests.variation == variation)]
        if not len(times):
            return {}
        is_in_window = (times >= since) & (times < until)
        return {_OTHER_MODELS: int(np.count_nonzero(is_in_window))}

    def finding(self, signal: Signal) -> str:
        units = f"{self.describe_share(signal)} of {self.describe_units(signal)}"
        return f"{units} got a fallback{self.describe_control(signal)}; the threshold is {percent(self.bound)}"

    def summary(self, signal: Signal) -> str:
        summary = super().summary(signal)
        if calls := signal.evidence.numbers.get(_OTHER_MODELS):
            summary += f"; another model answered {count_of(round(calls), 'call')}"
        return summary
