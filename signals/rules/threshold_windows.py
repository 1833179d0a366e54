"""Measures the share or mean of a threshold rule in sliding windows. Pure."""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from contracts.durations import Duration, Instant
from signals.rules.detector import OutageDetector, TimeRange
from signals.rules.thresholds import ThresholdDetector
from signals.statistics.rollbacks import ROLLBACK_LOOKBACK
from signals.statistics.spans import SpanMeans, SpanShares
from signals.statistics.threshold_significance import WINDOW_SPAN, ThresholdTest
from signals.statistics.windows import SLOW_STEP, count_units, sum_by_window
from signals.unit_values.observations import EventArrays, Observations
from signals.unit_values.sliding import SlidingUnits
from sinks.formats.arrays import Integers, is_run_start
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan


@dataclass(frozen=True)
class ThresholdWindows:
    """A rule's share or mean, for all variations in all sliding windows."""

    detector: ThresholdDetector[Any]
    observations: Observations
    time_range: TimeRange

    @cached_property
    def ends(self) -> Integers:
        return self.time_range.window_ends()

    @cached_property
    def lengths(self) -> Integers:
        """The time spans to test. Spans that are longer than the rule's window are due only every few minutes."""
        lengths = self.detector.lengths
        return lengths if any(self.ends % SLOW_STEP == 0) else lengths[: WINDOW_SPAN + 1]

    @cached_property
    def units(self) -> SlidingUnits:
        since = int(self.ends[0] - max(self.lengths[-1], ROLLBACK_LOOKBACK))
        return self.time_range.once(
            ("units", self.detector.units_key), lambda: self.detector.units(self.observations, since)
        )

    @cached_property
    def restarts(self) -> Integers:
        return self.detector.restart_times(self.time_range)

    @cached_property
    def test(self) -> ThresholdTest:
        detector = self.detector
        # Whether a request is harmed does not depend on the threshold.
        is_shared = isinstance(detector, OutageDetector) and not self.restarts.any()
        spans = self.time_range.once("spans", self._measure_spans) if is_shared else self._measure_spans()
        factors = np.array([[self.time_range.factor(variation)] for variation in range(len(self.restarts))])
        minimum = detector.rule.minimum_units / factors
        return ThresholdTest(spans, self.lengths, self.ends, self.threshold, minimum, self.is_upper)

    @property
    def is_mean(self) -> bool:
        return self.detector.metric.kind == "mean"

    @property
    def threshold(self) -> float:
        """The limit of the tested mean, or of the affected share."""
        return self.detector.bound if self.is_mean else self.detector.allowed_share

    @property
    def is_upper(self) -> bool:
        return self.detector.is_upper or not self.is_mean

    @property
    def is_provisional(self) -> bool:
        """Whether units that have just entered look healthy until their events come."""
        return self.units.enter_at_exposure and not self.units.delay

    def measure(self, now: Instant, span: TimeSpan) -> SpanShares | SpanMeans:
        """Return the share or mean of each variation in one span of time, as it is known at `now`."""
        until = now if self.is_provisional else span.until
        return self._of_sums([self._sum_terms(np.array([until]), until - span.since, np.zeros_like(self.restarts))])

    def measure_intervals(self, edges: Integers) -> Floats:
        """Return the share or mean by variation and interval, given the edges of equal intervals; NaN without units."""
        measured = self._of_sums([self._sum_terms(edges[1:], int(edges[1] - edges[0]), np.zeros_like(self.restarts))])
        values: Floats = np.where(measured.units[0] > 0, measured.observed[0], np.nan)
        return values

    def _measure_spans(self) -> SpanShares | SpanMeans:
        return self._of_sums([self._sum_terms(self.ends, length, self.restarts) for length in self.lengths.tolist()])

    def _of_sums(self, sums_by_span: list[Floats]) -> SpanShares | SpanMeans:
        return (SpanMeans if self.is_mean else SpanShares).of_sums(np.stack(sums_by_span, axis=1))

    def _sum_terms(self, windows: Integers, length: Duration, restarts: Integers) -> Floats:
        """Sum the units' terms for the statistical test, by term, variation and sliding window of this `length`.

        `restarts` has the time at which each variation started over. Earlier harm must not raise another signal. A mean
        therefore omits the earlier units. A share counts them as unaffected, so that the rule need not wait for
        `minimumUnits` again.
        """
        if not isinstance(self.detector, OutageDetector):
            return self._sum_terms_of(self.units, windows, length, restarts)

        # Units without any harmed request all have the same terms. Counting them takes a tenth of the time.
        harmed, healthy = self._split_by_harm
        healthy_units = count_units(healthy, len(restarts), length, windows)
        healthy_terms = np.array(SpanShares.terms(np.zeros((1, 1)), np.ones((1, 1))))
        return np.asarray(self._sum_terms_of(harmed, windows, length, restarts) + healthy_terms * healthy_units)

    @cached_property
    def _split_by_harm(self) -> tuple[SlidingUnits, EventArrays]:
        """The units that have a harmed request, and the requests of all other units."""
        requests = self.units.events
        unit = np.cumsum(is_run_start(requests.unit)) - 1
        has_harm = np.bincount(unit, requests.value)[unit] > 0
        return self.units.at(has_harm), requests.at(~has_harm)

    def _sum_terms_of(self, units: SlidingUnits, windows: Integers, length: Duration, restarts: Integers) -> Floats:
        ranges = units.constant_value_ranges(windows, length)
        unit = ranges.first_events.unit
        since = ranges.first_events.time
        until = windows[ranges.begin]
        values = since_restart = units.values(unit, since, until)

        restart = restarts[ranges.first_events.variation] - units.delay
        if (since < restart).any():
            since_restart = units.values(unit, np.maximum(since, restart), until)
            since_restart.total[(since < restart) & units.enter_at_exposure] = np.nan

        if self.is_mean:
            size = since_restart.size * since_restart.is_known
            terms = SpanMeans.terms(
                np.nan_to_num(since_restart.total), size, self.threshold, has_events=since_restart.latest > 0
            )
        else:
            terms = SpanShares.terms(self.detector.count_affected(since_restart), values.size * values.is_known)
        return np.array([sum_by_window(ranges, term, len(restarts), len(windows)) for term in terms])
