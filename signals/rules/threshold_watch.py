"""Evaluates a threshold rule: when it fires, what its signal says, and when the signal ends. Pure."""

from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import Any, Final

import numpy as np

from contracts.durations import MINUTE, Instant
from signals.rules.detector import (
    OutageDetector,
    RuleSeries,
    SignalNumbers,
    TimeRange,
    first_confirmed,
    wait_as_numbers,
)
from signals.rules.threshold_windows import ThresholdWindows
from signals.rules.thresholds import ThresholdDetector
from signals.signal import TARGET_IS_HEALTHIER, Signal, SignalScope
from signals.statistics.rollbacks import is_rolled_back, last_pause
from signals.statistics.surges import RECENT_SPANS, RequestLog, Surge
from signals.statistics.target import LONGEST_HANG, TargetComparison
from signals.statistics.threshold_significance import is_outage
from signals.unit_values.observations import Observations
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

_LONGEST_RECENT_SPAN: Final = int(RECENT_SPANS[-1])


@dataclass(frozen=True)
class ThresholdWatch:
    """Follows one variation through the sliding windows. Methods take a window by its index.

    The rule fires when its whole window is clearly beyond the threshold. A rule on requests also fires for an *outage*:
    a surge far above the threshold that has lasted and goes on. Either way, it waits while the rollback target
    looks better on too few units.
    """

    windows: ThresholdWindows
    variation: int

    @property
    def scope(self) -> SignalScope:
        return self._detector.scope(self._name)

    def series(self) -> RuleSeries:
        windows = self.windows
        has_whole_window = windows.ends - self._detector.rule.window >= windows.time_range.known_since
        fires = windows.test.fires[self.variation] & has_whole_window
        if isinstance(self._detector, OutageDetector):
            fires &= np.logical_or.accumulate(first_confirmed(fires, self._is_decided))
            fires |= first_confirmed(self._stands_out & ~np.logical_or.accumulate(fires), self._has_outage)
        return RuleSeries(
            detector=self._detector,
            variation=self._name,
            since=self._since,
            until=windows.ends,
            fires=fires,
            units=windows.test.units[self.variation] * windows.time_range.factor(self.variation),
            curve=windows.test.rate[self.variation],
            describe=self._describe,
            is_over=self._is_over,
            last_pause=self._last_pause,
            successor=self._successor,
            by_interval=None if self._detector.adds_up_events else self._by_interval,
        )

    def is_suspect(self, signal: Signal | None) -> bool:
        """Return whether a quick test of the last window suggests a new signal. `signal` is the scope's last."""
        if signal is None or signal.ended is not None:
            return bool(self._stands_out[-1])
        return not signal.rollback_helps and bool(self._stands_out_from_target(signal)[-1])

    def _by_interval(self, edges: Integers) -> Floats:
        if self.windows.is_provisional and not self.windows.is_mean:  # a unit's harm may come in a later interval
            return self._log(self.variation, TimeSpan(int(edges[0]), int(edges[-1]))).share_by_interval(edges)
        return np.asarray(self.windows.measure_intervals(edges)[self.variation])

    def _has_outage(self, window: int) -> bool:
        now = self._end(window)
        surge = self._recent_surge(now)
        if surge is None or not (surge.has_lasted and surge.goes_on):
            return False

        shares = self.windows.measure(now, surge.span)
        units = max(shares.units[0, self.variation, 0], self.windows.test.units[self.variation, window])
        has_enough_units = units * self.windows.time_range.factor(self.variation) >= self._detector.rule.minimum_units
        if not has_enough_units or not is_outage(shares, self.windows.threshold)[0, self.variation, 0]:
            return False
        return not self._waits_for_target(now, surge)

    def _is_decided(self, window: int) -> bool:
        """Return whether it is known if a rollback helps, in a sliding window that is beyond the threshold."""
        surge = self._surge_in(window)
        return surge is None or not self._waits_for_target(self._end(window), surge)

    def _waits_for_target(self, now: Instant, surge: Surge) -> bool:
        target = self._target_comparison(now)
        return target is not None and target.is_undecided(surge.spans_to_compare[0])

    def _successor(self, signal: Signal) -> Signal | None:
        """Return the signal that causes the rollback, if the variation's surge goes on and the target recovers."""
        for window in np.flatnonzero(self._stands_out_from_target(signal) & (self.windows.ends > signal.time)).tolist():
            now = self._end(window)
            surge = self._recent_surge(now)
            if surge and not surge.goes_on:
                continue
            spans = surge.spans_to_compare if surge else [TimeSpan(max(self._since[window], signal.time), now)]
            last_rate = self._shared_rate(signal)
            target = self._compare_with_target(now, spans, is_repeated=True, last_rate=last_rate)
            if target.get(TARGET_IS_HEALTHIER) == 0:
                continue
            if surge is None or self._has_lasted(now, target.get("target", last_rate)):
                numbers = self._describe_harm(window, surge) | target
                return self._detector.signal(self._name, int(self._since[window]), now, numbers)
        return None

    def _shared_rate(self, signal: Signal) -> float | None:
        """Return the rate at which a signal found the target no healthier; None if the target had not answered."""
        numbers = signal.evidence.numbers
        if "target" not in numbers:
            return None
        worse = max if self.windows.is_upper else min
        return worse(numbers[name] for name in ("target", "share", "mean") if name in numbers)

    def _has_lasted(self, now: Instant, target_rate: float | None) -> bool:
        """Return whether the harm beyond the target's rate is more than a blip."""
        surge = self._recent_surge(now, self._limit(target_rate))
        return surge is not None and surge.has_lasted

    def _limit(self, target_rate: float | None) -> float:
        """Return the share of requests that may be harmed: as many as the rule allows, or as the target has."""
        allowed = self._detector.allowed_share
        return allowed if target_rate is None or self.windows.is_mean else max(allowed, target_rate)

    def _describe(self, window: int) -> SignalNumbers:
        now = self._end(window)
        span = self._counted_span(window)
        surge = self._surge_in(window) if self.windows.test.fires[self.variation, window] else self._recent_surge(now)
        spans = surge.spans_to_compare if surge else [span]
        return self._describe_harm(window, surge) | self._compare_with_target(now, spans, is_repeated=False)

    def _describe_harm(self, window: int, surge: Surge | None) -> SignalNumbers:
        """Return the numbers of a signal: the test of the rule's window, the causes, and the surge's shares."""
        windows = self.windows
        now = self._end(window)
        numbers = windows.test.describe(self.variation, window)
        numbers |= wait_as_numbers(windows.units.delay)
        numbers |= self._detector.count_causes(windows.observations, self.variation, self._since[window], now)
        if not windows.is_mean:
            numbers |= self._describe_surge(now, surge.span if surge else self._counted_span(window))
        return windows.time_range.scale_up(numbers, self.variation, self._control or 0)

    def _describe_surge(self, now: Instant, span: TimeSpan) -> SignalNumbers:
        """Return the harmed shares of the variation and of control while the harm lasted.

        A total outage of one minute is only 7% of a 15-minute window, but people need to read 100%.
        """
        measured = self.windows.measure(now, span)
        units = measured.units.ravel()  # by variation
        shares = measured.observed.ravel()
        numbers = {
            "incident_minutes": (span.until - span.since) / MINUTE,
            "incident_units": units[self.variation],
            "incident_share": shares[self.variation],
        }
        if self._control is not None and units[self._control]:
            numbers |= {"incident_control_units": units[self._control], "incident_control": shares[self._control]}
        return numbers

    def _compare_with_target(
        self, now: Instant, spans: list[TimeSpan], *, is_repeated: bool, last_rate: float | None = None
    ) -> SignalNumbers:
        target = self._target_comparison(now)
        return target.describe(spans, is_repeated=is_repeated, last_rate=last_rate) if target else {}

    def _target_comparison(self, now: Instant) -> TargetComparison | None:
        windows = self.windows
        if self._target is None:
            return None
        factors = (windows.time_range.factor(self.variation), windows.time_range.factor(self._target))
        measure = cache(partial(windows.measure, now))
        answers = self._target_log.ended_in(TimeSpan(now - LONGEST_HANG, now))
        silence = TimeSpan(int(answers.start.max(initial=now - LONGEST_HANG)), now)
        return TargetComparison(
            measure, self.variation, self._target, windows.threshold, windows.is_upper, silence, factors
        )

    def _is_over(self, signal: Signal) -> Booleans:
        """Return for each sliding window whether the signal ends in it.

        A signal ends when the variation has recovered, gets no more units, or was rolled back. If requests fail after
        five minutes, that is known only five minutes later: until then, a variation that hangs just looks unused.
        """
        detector = self._detector
        ends = self.windows.ends
        surge = self._surge_until(max(signal.time, int(ends[0])))
        wait = surge.wait if surge else 0
        windows = self.windows
        if wait:
            windows = ThresholdWindows(detector, windows.observations, windows.time_range.earlier(wait))

        # A span that is shorter than the signal's has too many provisional units to show a recovery.
        shortest = signal.time - signal.evidence.since if windows.is_provisional else 0
        is_over = windows.test.has_recovered(self.variation, signal, shortest) | windows.test.is_unused(self.variation)
        is_over |= is_rolled_back(windows.units.arrivals, self.variation, windows.ends)
        if surge and not windows.is_mean and not windows.is_provisional:
            share = min(surge.share, signal.evidence.numbers.get("incident_share", 0))
            is_over |= self._recent.has_recovered(ends, signal.time + wait, surge.limit, share)
        return is_over & (windows.ends > signal.time)

    def _last_pause(self, window: int) -> Instant:
        now = self._end(window)
        surge = self._surge_until(now)
        traffic = self._detector.traffic(self.windows.observations, self.windows.units)
        return last_pause(traffic, self.variation, int(self._since[window]), now - (surge.wait if surge else 0))

    def _recent_surge(self, now: Instant, limit: float | None = None) -> Surge | None:
        """Return the surge among the requests that have just ended."""
        requests = self._recent.ended_in(TimeSpan(now - _LONGEST_RECENT_SPAN, now))
        return Surge.find(requests, limit or self._detector.allowed_share)

    def _surge_in(self, window: int) -> Surge | None:
        """Return the surge in the span that a signal in this sliding window reports."""
        return Surge.find(self._log(self.variation, self._counted_span(window)), self._detector.allowed_share)

    def _surge_until(self, time: Instant) -> Surge | None:
        """Return the surge among the requests that were under way shortly before `time`, however late they ended."""
        span = TimeSpan(time - max(self._detector.rule.window, _LONGEST_RECENT_SPAN), time)
        return Surge.find(self._log(self.variation, span), self._detector.allowed_share)

    @cached_property
    def _stands_out(self) -> Booleans:
        counts = self._recent.count(self.windows.ends, RECENT_SPANS)
        return np.asarray(counts.stand_out(self._detector.allowed_share).any(axis=0))

    def _stands_out_from_target(self, signal: Signal) -> Booleans:
        """Return in which sliding windows the target may be at most half as far beyond the threshold."""
        if self._target is None:
            return np.zeros(len(self.windows.ends), bool)
        lengths = np.append(RECENT_SPANS, self._detector.rule.window)
        target = self._target_log.count(self.windows.ends, lengths)
        limit = self._detector.allowed_share
        share = np.where(target.total > 0, target.share, self._limit(self._shared_rate(signal)))
        halfway = np.maximum(share, 2 * share - limit)
        return np.asarray(self._recent.count(self.windows.ends, lengths).stand_out(halfway).any(axis=0))

    @cached_property
    def _recent(self) -> RequestLog:
        return self._log(self.variation, self._recent_span)

    @cached_property
    def _target_log(self) -> RequestLog:
        assert self._target is not None  # noqa: S101 - callers check
        return self._log(self._target, self._recent_span)

    @property
    def _recent_span(self) -> TimeSpan:
        return TimeSpan(self._end(0) - max(self._detector.rule.window, _LONGEST_RECENT_SPAN), self._end(-1))

    def _log(self, variation: int, span: TimeSpan) -> RequestLog:
        log = self._detector.request_log(self.windows.units, variation, span)
        return log.without_harm_before(self.windows.restarts[variation]) if variation == self.variation else log

    @cached_property
    def _since(self) -> Integers:
        """The start of the span that a signal in each sliding window reports."""
        windows = self.windows
        since = windows.ends - windows.lengths[windows.test.reported_span[self.variation]]
        return np.asarray(np.maximum(since, windows.time_range.known_since))

    def _counted_span(self, window: int) -> TimeSpan:
        return TimeSpan(int(max(self._since[window], self.windows.restarts[self.variation])), self._end(window))

    def _end(self, window: int) -> Instant:
        return int(self.windows.ends[window])

    @property
    def _detector(self) -> ThresholdDetector[Any]:
        return self.windows.detector

    @property
    def _name(self) -> str:
        return sorted(self._detector.contract.variations)[self.variation]

    @property
    def _control(self) -> int | None:
        return self._number(self._detector.contract.control)

    @property
    def _target(self) -> int | None:
        return self._number(self._detector.target)

    def _number(self, other: str | None) -> int | None:
        """Return the number of another variation; None if there is none, or if it is this variation."""
        return None if other in {None, self._name} else self._detector.variation_number(other)


def watch_variations(
    detector: ThresholdDetector[Any], observations: Observations, time_range: TimeRange
) -> list[ThresholdWatch]:
    """Return a watch for each variation in use; none if no sliding window ends in the range."""
    windows = ThresholdWindows(detector, observations, time_range)
    names = sorted(detector.contract.variations) if len(windows.ends) else ()
    idle = detector.idle_variations(observations, time_range)
    return [ThresholdWatch(windows, number) for number, name in enumerate(names) if name not in idle]
