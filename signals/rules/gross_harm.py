"""Detects far more unusable, slow or expensive answers than control gives: `{unusable: true}`. Pure."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final, Self

import numpy as np

from contracts.durations import HOUR, MINUTE, SECOND, Duration, Instant
from contracts.flag_files.fields import GrossHarmRule
from contracts.text.formatting import amount, duration, in_unit
from contracts.times import format_time
from signals.rules.detector import (
    ChartScale,
    Detector,
    OutageDetector,
    RuleSeries,
    SignalNumbers,
    TimeRange,
    first_confirmed,
)
from signals.rules.harms import (
    HARMS,
    LIMIT_KEYS,
    MEDIAN,
    RULE_FIELDS,
    UNUSABLE,
    Harm,
    HarmSizes,
    count_endings,
    describe_endings,
    harmed_requests_sql,
)
from signals.rules.own_past import OwnPastDetector, watch_own_pasts
from signals.rules.queries import by_variation_sql
from signals.signal import TARGET_IS_HEALTHIER, HarmKind, Signal, SignalScope
from signals.statistics.gross_harm import BASELINE, LONG_SPANS, Comparison, HarmTest
from signals.statistics.rollbacks import ROLLBACK_LOOKBACK, is_rolled_back, last_pause
from signals.statistics.surges import RECENT_SPANS, RequestLog, Surge
from signals.statistics.target import target_of
from signals.statistics.windows import SLOW_STEP
from signals.unit_values.observations import EventArrays
from signals.unit_values.requests import as_traffic
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.requests import Ending, Requests
from unit_metrics.kernel.spans import TimeSpan

_BACKTEST_MARGINS: Final = (0.01, 0.02, 0.05, 0.1, 0.2)
_BACKTEST_FACTORS: Final = (1.5, 2, 2.5, 3, 4, 5, 6, 8, 10, 12, 15, 20, 30, 50, 100)

_MIN_CHART_REQUESTS: Final = 20


@dataclass(frozen=True)
class GrossHarmDetector(OutageDetector[GrossHarmRule]):
    """Compares the answers of each variation with control's, and without control's traffic with its own past."""

    harm_kinds: tuple[HarmKind, ...] = tuple(RULE_FIELDS)

    kind = "gross_harm"
    samples_by_variation = True
    lookback = int(LONG_SPANS[-1]) + BASELINE

    @property
    def bound_field(self) -> str:
        return RULE_FIELDS[self.harm_kinds[0]]

    def split_by_threshold(self) -> list[Self]:
        return [replace(self, harm_kinds=(kind,)) for kind in self.harm_kinds]

    @property
    def call_event(self) -> str:
        return self.contract.flag.call_event or self.rule.event

    def watch(self, observations: CallEvents, time_range: TimeRange) -> Iterator[RuleSeries]:
        if not len(time_range.window_ends()):
            return
        yield from (watch.series() for watch in self._watches(observations, time_range))

        if not time_range.known_since:  # the newest minutes alone are too short
            detectors = [*map(self.own_past, self.harm_kinds)]
            yield from watch_own_pasts(detectors, observations, time_range)

    def own_past(self, harm: HarmKind) -> OwnPastDetector:
        return OwnPastDetector(self.contract, self.name, self.rule, harm=harm)

    def explaining(self, signal: Signal) -> Detector[Any]:
        if signal.unusual is None:
            return self
        return replace(self.own_past(signal.unusual), chart_limit=signal.evidence.numbers["allowed"])

    def find_suspects(
        self, sample: CallEvents, now: Instant, signals: Mapping[SignalScope, Signal]
    ) -> list[SignalScope]:
        reported = {scope for scope, signal in signals.items() if signal.ended is None}
        watches = self._watches(sample, TimeRange.before(now, signals))
        return [watch.scope for watch in watches if watch.scope not in reported and watch.stands_out[-1]]

    def summary(self, signal: Signal) -> str:
        """Say what users got, such as "31 of 33 answers were refused"."""
        numbers = signal.evidence.numbers
        total = f"{numbers['requests']:,.0f}"
        harmed = f"{numbers['harmed']:,.0f} of {total} answers"
        harm = Harm.of(signal)
        match harm.kind:
            case "slow":
                finding = f"{harmed} took over {amount(numbers['latency_limit'] / 1_000)} s"
            case "expensive":
                finding = f"{harmed} cost over {in_unit(amount(numbers['cost_limit']), 'USD')}"
            case "unusable":
                finding = describe_endings(numbers, total)

        span = duration(numbers["incident_minutes"] * MINUTE)
        sample = "a sample of " if "one_in" in numbers else ""
        control = f"{numbers['control_harmed']:,.0f} of {numbers['control_requests']:,.0f}"
        summary = f"{finding} ({sample}{signal.variation}, in {span}), against {control} in {self.contract.control}"
        if harm.kind == "unusable":
            return f"{summary}; cancelled requests are left out" if harm.without_cancelled else summary

        factor = getattr(self.rule, RULE_FIELDS[harm.kind])
        quantile = "median" if harm.quantile == MEDIAN else f"p{100 * harm.quantile:.0f}"
        return f"{summary}; that limit is {factor:g} times the {quantile} of {self.contract.control}"

    def scale(self) -> ChartScale:
        title = "How many more answers than in control were unusable, slow or expensive"
        bounds = _BACKTEST_MARGINS if "unusable" in self.harm_kinds else _BACKTEST_FACTORS
        return ChartScale(title, "points", self.rule.worse_by, int(RECENT_SPANS[-1]), 1, bounds)

    def query(self, signal: Signal) -> str:
        return by_variation_sql(self.harm_sql(signal)[0], "count(*) AS requests, sum(value)::INTEGER AS harmed")

    def harm_sql(self, signal: Signal) -> tuple[str, str]:
        """Select the requests of the surge, which may end before the signal's window does."""
        is_harmed, conditions = harmed_requests_sql(signal)
        if minutes := signal.evidence.numbers.get("incident_minutes"):
            end = signal.evidence.since + int(minutes * MINUTE) + SECOND  # the stored number is rounded
            conditions = f"AND event_time < '{format_time(end)}' {conditions}"
        return self.units_sql(signal, is_harmed, conditions), "nullif(value, 0)"

    def _watches(self, observations: CallEvents, time_range: TimeRange) -> list[_Watch]:
        windows = time_range.window_ends()
        longest = LONG_SPANS[-1] if any(windows % SLOW_STEP == 0) else RECENT_SPANS[-1]
        since = int(windows[0] - max(longest + BASELINE, ROLLBACK_LOOKBACK))
        answers = time_range.once("requests", lambda: self.requests(observations, since))
        control = self.variation_number(self.contract.control)
        harms = {
            harm: harm.measure(answers, self.rule, control, time_range)
            for harm in HARMS
            if harm.kind in self.harm_kinds
        }
        left_out = {self.contract.control, *self.idle_variations(observations, time_range)}
        candidates = [name for name in sorted(self.contract.variations) if name not in left_out]
        row_logs = time_range.once("row logs", dict[bytes, RequestLog])
        return [_Watch(self, answers, harms, name, time_range, row_logs) for name in candidates]


@dataclass(frozen=True)
class _Watch:
    """Follows one candidate through the sliding windows. Methods take a window by its index."""

    detector: GrossHarmDetector
    answers: Requests
    harms: Mapping[Harm, HarmSizes]
    name: str
    time_range: TimeRange
    row_logs: dict[bytes, RequestLog]
    """For each set of requests, a log with row numbers as `harm`. Several tests share a set, which is sorted once."""

    @property
    def scope(self) -> SignalScope:
        return self.detector.scope(self.name)

    @cached_property
    def stands_out(self) -> Booleans:
        return np.asarray(np.any([test.stands_out for test in self._tests.values()], axis=0))

    def series(self) -> RuleSeries:
        fires = first_confirmed(self.stands_out, self._find_harm)
        since = self._windows - RECENT_SPANS[-1]
        for window in np.flatnonzero(fires).tolist():
            since[window] = self._confirmed_harm(window)[1].span.since // 1_000 * 1_000  # signals store milliseconds

        requests = self._requests.count(self._windows, LONG_SPANS[-1:]).total[0]
        return RuleSeries(
            detector=self.detector,
            variation=self.name,
            since=since,
            until=self._windows,
            fires=fires,
            units=requests * self.time_range.factor(self._variation),
            curve=np.fmax.reduce([test.excess(_MIN_CHART_REQUESTS) for test in self._tests.values()]),
            describe=self._describe,
            is_over=self._is_over,
            last_pause=self._last_pause,
            by_interval=lambda edges: np.fmax.reduce([test.excess_by_interval(edges) for test in self._tests.values()]),
        )

    def _find_harm(self, window: int) -> tuple[Harm, Comparison] | None:
        """Return the first gross harm that a rollback would stop."""
        for harm, test in self._tests.items():
            comparison = test.compare(window)
            if comparison and self._is_target_healthier(harm, comparison.span):
                return harm, comparison
        return None

    def _confirmed_harm(self, window: int) -> tuple[Harm, Comparison]:
        harm = self._find_harm(window)
        assert harm is not None  # noqa: S101 - the rule fires in this window
        return harm

    def _is_target_healthier(self, harm: Harm, span: TimeSpan) -> bool:
        """Return False if the rollback target's users fare no better: slow answers are better than none."""
        answers = self.answers
        is_bad = self.harms[harm].is_harmed | ~answers.is_usable
        target = target_of(self.detector.contract)
        in_target = is_bad[self._began_in(target, span)]
        if target == self.name or not len(in_target):
            return True
        return bool(in_target.mean() < is_bad[self._began_in(self.name, span)].mean())

    def _describe(self, window: int) -> SignalNumbers:
        harm, (surge, span, candidate, control) = self._confirmed_harm(window)
        numbers: SignalNumbers = {
            "incident_minutes": (span.until - span.since) / MINUTE,
            "incident_share": candidate.harm.mean(),
            "incident_control": control.harm.mean(),
            "allowed": surge.limit,
            "units": len(np.unique(candidate.unit)),
            "requests": len(candidate.harm),
            "harmed": candidate.harm.sum(),
            "control_requests": len(control.harm),
            "control_harmed": control.harm.sum(),
            TARGET_IS_HEALTHIER: 1,
            **harm.as_numbers(),
        }

        rows = self._began_in(self.name, span) & (self.answers.end < self._windows[window])
        rows &= self.harms[harm].is_known
        if (limit := self.harms[harm].limit) is not None:
            numbers[LIMIT_KEYS[harm.kind]] = np.nanmin(limit[rows])
        else:
            numbers |= count_endings(self.answers.ending[rows])
        return self.time_range.scale_up(numbers, self._variation)

    def _is_over(self, signal: Signal) -> Booleans:
        """Return for each sliding window whether the candidate has recovered, was rolled back, or has no traffic."""
        numbers = signal.evidence.numbers
        windows = self._windows
        requests = self._tests[Harm.of(signal)].candidate
        wait = self._wait(requests, max(signal.time, int(windows[0])), numbers["allowed"])

        # A quantile may be barely over its limit, and a recovery from so small an excess would take days to show.
        share = max(numbers["incident_share"], min(2 * numbers["allowed"], 1))
        is_over = requests.has_recovered(windows, signal.time + wait, numbers["allowed"], share)
        is_over |= is_rolled_back(self._traffic, self._variation, windows - wait) & (windows - wait > signal.time)
        is_unused = self._requests.count(windows, np.array([HOUR])).total[0] == 0
        return np.asarray(is_over | (is_unused & (windows % SLOW_STEP == 0)))

    def _last_pause(self, window: int) -> Instant:
        _, comparison = self._confirmed_harm(window)
        settled = int(self._windows[window]) - comparison.surge.wait
        return last_pause(self._traffic, self._variation, comparison.span.since, settled)

    @staticmethod
    def _wait(requests: RequestLog, now: Instant, limit: float) -> Duration:
        """Return how long the harmed requests have lately taken. A variation that hangs looks unused for that long."""
        surge = Surge.find(requests.ended_in(TimeSpan(now - int(RECENT_SPANS[-1]), now)), limit)
        return surge.wait if surge else 0

    @cached_property
    def _tests(self) -> dict[Harm, HarmTest]:
        restart = self.time_range.restarts.get(self.scope, 0)
        return {
            harm: HarmTest(
                self._log(self.name, sizes.size).without_harm_before(restart),
                self._log(self.detector.contract.control, sizes.size),
                sizes.tolerance,
                self._windows,
                self._awaited_share() if harm == UNUSABLE else np.ones(len(self._windows)),
            )
            for harm, sizes in self.harms.items()
        }

    @property
    def _requests(self) -> RequestLog:
        """The candidate's requests that any test counts. The first test leaves out the fewest."""
        return next(iter(self._tests.values())).candidate

    def _awaited_share(self) -> Floats:
        """Return by sliding window the share of control's recent requests that were not cancelled."""
        is_cancelled = self.answers.ending == Ending.CANCELLED
        control = self._log(self.detector.contract.control, is_cancelled.astype(float))
        return np.asarray(1 - control.count(self._windows, np.array([BASELINE])).share[0])

    def _log(self, variation: str | None, sizes: Floats) -> RequestLog:
        answers = self.answers
        is_counted = np.isfinite(sizes) & (answers.variation == self.detector.variation_number(variation))
        key = is_counted.tobytes()
        if key not in self.row_logs:
            rows = np.flatnonzero(is_counted)
            self.row_logs[key] = RequestLog.of(
                answers.start[rows], answers.end[rows], answers.unit[rows], rows.astype(float)
            )
        log = self.row_logs[key]
        return replace(log, harm=sizes[log.harm.astype(int)])

    @cached_property
    def _traffic(self) -> EventArrays:
        return as_traffic(self.answers)

    @cached_property
    def _windows(self) -> Integers:
        return self.time_range.window_ends()

    @property
    def _variation(self) -> int:
        return self.detector.variation_number(self.name)

    def _began_in(self, variation: str | None, span: TimeSpan) -> Booleans:
        answers = self.answers
        is_variation = answers.variation == self.detector.variation_number(variation)
        return np.asarray(is_variation & (answers.start >= span.since) & (answers.start < span.until))
