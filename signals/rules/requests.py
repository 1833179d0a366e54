"""Detects too many failed requests or fallbacks: `{failed: true, above: 0.05, window: 15m}`. Pure."""

from abc import abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import ClassVar, Final, TypeVar

import numpy as np
import pyarrow as pa

from contracts.durations import MINUTE
from contracts.flag_files import FailureRule, FallbackRule
from contracts.formatting import percent
from signals.rules.detector import ChartScale, RuleSeries, SignalNumbers, TimeRange
from signals.rules.queries import by_variation_sql, signal_events_sql, signal_window_sql
from signals.rules.thresholds import ThresholdDetector, round_numbers
from signals.signal import Signal, SignalScope
from signals.statistics.outages import OUTAGE_SPANS, FailureClusters, is_outage
from signals.statistics.spans import SpanShares
from signals.statistics.threshold_significance import ThresholdTest
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.unit_values import attempts, fallbacks
from unit_metrics.unit_values.observations import UNIT_HASH_COUNT, EventArrays, concatenate
from unit_metrics.unit_values.observing import filter_by_kind
from unit_metrics.unit_values.sliding import SlidingUnits

_Rule = TypeVar("_Rule", FallbackRule, FailureRule)

_OTHER_MODELS: Final = "other_models"

_SUSPICIOUS_SURPRISE: Final = 3.0
"""A p-value of 0.001: with a threshold of 5%, three failures among four requests."""


class RequestThresholdDetector(ThresholdDetector[_Rule]):
    """Tests the requests that began in a window. To detect outages, it also tests the requests that just arrived."""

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

    def find_suspects(self, sample: EventArrays, now: int, restarts: Mapping[SignalScope, int]) -> list[SignalScope]:
        """Return the scopes for which a sample of the units suggests that the rule is about to fire."""
        requests = self.units(sample, 0).events
        lengths = np.append(OUTAGE_SPANS, self.rule.window)
        age = now - attempts.arrival_times(requests)
        excess = requests.value - self.allowed_share
        if not any((np.bincount(requests.variation, excess * (age <= length)) > 0).any() for length in lengths):
            return []  # healthy traffic is spared the cost of grouping by unit

        arrived = self._by_arrival(requests, restarts)
        spans = self._shares(arrived, np.array([now]), lengths)
        surprises = spans.surprise(self.allowed_share, is_above=True).max(axis=(0, 2))
        names = sorted(self.contract.variations)
        return [self.scope(names[variation]) for variation in np.flatnonzero(surprises >= _SUSPICIOUS_SURPRISE)]

    def _watch_units(
        self, observations: EventArrays, units: SlidingUnits, lengths: Integers, time_range: TimeRange
    ) -> Iterator[RuleSeries]:
        """Extend the threshold test: fire on an outage too, and keep a signal open while more failures may arrive."""
        all_series = super()._watch_units(observations, units, lengths, time_range)
        clusters = FailureClusters.of_requests(units.events, self.allowed_share, len(self.contract.variations))
        if not clusters.is_clustered.any():
            yield from all_series
            return

        windows = time_range.window_ends()
        arrived = self._by_arrival(units.events, time_range.restarts)
        spans = self._shares(arrived, windows, OUTAGE_SPANS)
        test = ThresholdTest(spans, OUTAGE_SPANS, windows, self.allowed_share, minimum_units=0)
        has_outage = np.asarray((is_outage(spans, self.allowed_share) & clusters.are_majority(windows)).any(axis=0))
        may_continue = clusters.may_continue(windows)

        def describe(series: RuleSeries, variation: int, window: int) -> SignalNumbers:
            numbers = series.describe(window)
            if not has_outage[variation, window]:
                return numbers
            of_window = {name: value for name, value in numbers.items() if not name.startswith("incident_")}
            return of_window | time_range.scale_up(self._describe_outage(test, arrived, series, window))

        def is_over(series: RuleSeries, variation: int, signal: Signal) -> Booleans:
            return np.asarray(series.is_over(signal) & ~may_continue[variation])

        for variation, series in enumerate(all_series):
            known_units = np.maximum(series.units, spans.units[-1, variation] * time_range.one_in)
            yield replace(
                series,
                fires=series.fires | (has_outage[variation] & (known_units >= self.rule.minimum_units)),
                describe=partial(describe, series, variation),
                is_over=partial(is_over, series, variation),
            )

    def _describe_outage(
        self, test: ThresholdTest, arrived: SlidingUnits, series: RuleSeries, window: int
    ) -> SignalNumbers:
        variation = self.variation_number(series.variation)
        span = test.clearest_span[variation, window]
        numbers = self._describe_incident(arrived, variation, series.since[window], series.until[window])
        numbers["lately"] = test.spans.observed[span, variation, window]
        numbers["lately_minutes"] = test.lengths[span] / MINUTE

        target = self._compare_with_target(test, series.variation)
        return numbers | target.describe(window) if target else numbers

    def _by_arrival(self, requests: EventArrays, restarts: Mapping[SignalScope, int]) -> SlidingUnits:
        """Assign requests to sliding windows by the time when they were published, instead of when they began.

        Requests that began before the previous signal ended count as healthy.
        """
        is_new = requests.time >= self._restart_times(restarts)[requests.variation]
        arrived = replace(
            requests,
            time=attempts.arrival_times(requests),
            unit=requests.unit % UNIT_HASH_COUNT,
            value=requests.value * is_new,
        )
        return SlidingUnits.of_readings(self.metric, arrived.by_unit())

    def _shares(self, units: SlidingUnits, windows: Integers, lengths: Integers) -> SpanShares:
        sums = [self._sum_terms(units, windows, length, self._restart_times({})) for length in lengths.tolist()]
        return SpanShares.of_sums(np.stack(sums, axis=1))


class FailureRateDetector(RequestThresholdDetector[FailureRule]):
    """Compares the failure rate with a threshold."""

    kind = "failures"
    title = "Requests that failed"
    metric = attempts.FAILURE_RATE
    columns = attempts.FAILURE_COLUMNS

    def observe_exposures(self, exposures: pa.Table) -> EventArrays:
        return attempts.observe_failures(self.contract, exposures, with_cancelled=self.rule.cancelled)

    def units(self, observations: EventArrays, since: int) -> SlidingUnits:
        return attempts.failure_rates(observations, _earliest_start(observations, since))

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
        return fallbacks.fallback_units(observations, _earliest_start(observations, since))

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


def _earliest_start(observations: EventArrays, since: int) -> int:
    """Return the earliest start of the requests that were published at or after `since`.

    Returns `since` if none of these requests began earlier.
    """
    return int(observations.time[attempts.arrival_times(observations) >= since].min(initial=since))
