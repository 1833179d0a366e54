"""Detects too many failed requests or fallbacks: `{failed: true, above: 0.05, window: 15m}`. Pure."""

from abc import abstractmethod
from collections.abc import Iterator, Mapping
from typing import ClassVar, Final, TypeVar

import numpy as np
import pyarrow as pa

from contracts.flag_files import FailureRule, FallbackRule
from contracts.formatting import percent
from signals.rules.detector import ChartScale, OutageDetector, RuleSeries, SignalNumbers, TimeRange
from signals.rules.queries import by_variation_sql, signal_events_sql, signal_window_sql
from signals.rules.threshold_watch import watch_variations
from signals.rules.thresholds import ThresholdDetector, round_numbers
from signals.signal import Signal, SignalScope
from signals.statistics.incidents import RequestLog, TimeSpan
from signals.unit_values import attempts, fallbacks
from signals.unit_values.observations import EventArrays, concatenate
from signals.unit_values.observing import filter_by_kind
from signals.unit_values.sliding import SlidingUnits

_Rule = TypeVar("_Rule", FallbackRule, FailureRule)

_OTHER_MODELS: Final = "other_models"


class RequestThresholdDetector(ThresholdDetector[_Rule], OutageDetector[_Rule]):
    """Tests the requests that began in a window. An outage fires the rule before it fills the window."""

    reads = "exposure"
    title: ClassVar[str]

    @abstractmethod
    def observe_exposures(self, exposures: pa.Table) -> EventArrays:
        """Return the attempts of requests."""

    @abstractmethod
    def units_sql(self, signal: Signal) -> str:
        """Return the SQL that defines `units`, given `attempts`."""

    def observe(self, events: pa.Table) -> EventArrays:
        exposures = filter_by_kind(events, "exposure")
        return self.observe_exposures(exposures) if len(exposures) else concatenate([])

    def request_log(self, units: SlidingUnits, variation: int, span: TimeSpan) -> RequestLog:
        """Return a variation's requests that were under way in a span of time."""
        requests = units.events
        ends = attempts.end_times(requests)
        rows = (requests.variation == variation) & (ends >= span.since) & (requests.time < span.until)
        return RequestLog.of(requests.time[rows], ends[rows], requests.unit[rows], requests.value[rows])

    def watch(self, observations: EventArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        return (watch.series() for watch in watch_variations(self, observations, time_range))

    def find_suspects(self, sample: EventArrays, now: int, signals: Mapping[SignalScope, Signal]) -> list[SignalScope]:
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
        exposures = signal_events_sql(signal, "kind = 'exposure'", before=self.lookback, after=self.rule.window)
        return f"{attempts.attempts_sql(self.contract, exposures)}, {self.units_sql(signal)}", "nullif(value, 0)"


class FailureRateDetector(RequestThresholdDetector[FailureRule]):
    """Compares the failure rate with a threshold."""

    kind = "failures"
    title = "Requests that failed"
    metric = attempts.FAILURE_RATE
    columns = attempts.FAILURE_COLUMNS

    def observe_exposures(self, exposures: pa.Table) -> EventArrays:
        return attempts.observe_failures(self.contract, exposures, with_cancelled=self.rule.cancelled)

    def units(self, observations: EventArrays, since: int) -> SlidingUnits:
        return attempts.failure_rates(observations, attempts.earliest_start(observations, since))

    def units_sql(self, signal: Signal) -> str:
        return attempts.failure_rates_sql(signal_window_sql(signal), with_cancelled=self.rule.cancelled)

    def finding(self, signal: Signal) -> str:
        requests = f"{self.describe_share(signal)} of the requests of {self.describe_units(signal)}"
        failed = "failed or were cancelled" if self.rule.cancelled else "failed"
        return f"{requests} {failed}{self.describe_control(signal)}; the threshold is {percent(self.bound)}"


class FallbackRateDetector(RequestThresholdDetector[FallbackRule]):
    """Compares the share of units that got a fallback with a threshold."""

    kind = "fallbacks"
    title = "Units that got a fallback"
    metric = fallbacks.GOT_FALLBACK
    columns = fallbacks.FALLBACK_COLUMNS

    def observe_exposures(self, exposures: pa.Table) -> EventArrays:
        return fallbacks.observe_answers(self.contract, exposures)

    def units(self, observations: EventArrays, since: int) -> SlidingUnits:
        return fallbacks.fallback_units(observations, attempts.earliest_start(observations, since))

    def units_sql(self, signal: Signal) -> str:
        with_other_models = signal.variation if signal.evidence.numbers.get(_OTHER_MODELS) else None
        return fallbacks.fallback_units_sql(self.contract, signal_window_sql(signal), with_other_models)

    def count_causes(self, observations: EventArrays, variation: int, since: int, until: int) -> SignalNumbers:
        times = observations.time[fallbacks.is_other_model(observations) & (observations.variation == variation)]
        return {_OTHER_MODELS: int(np.count_nonzero((times >= since) & (times < until)))} if len(times) else {}

    def finding(self, signal: Signal) -> str:
        units = f"{self.describe_share(signal)} of {self.describe_units(signal)}"
        return f"{units} got a fallback{self.describe_control(signal)}; the threshold is {percent(self.bound)}"

    def summary(self, signal: Signal) -> str:
        summary = super().summary(signal)
        if calls := signal.evidence.numbers.get(_OTHER_MODELS):
            summary += f"; another model answered {calls:,.0f} calls"
        return summary
