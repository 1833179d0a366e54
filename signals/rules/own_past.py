"""The part of the rule for gross harm that needs no control: it compares a route with its own last week. Pure.

Unusable answers are severe. Latency and cost only warn, because workloads change by themselves. Each kind of harm has
its own signal, so that an open warning about cost hides no refusals.

A variation is watched while it has nearly all requests. Control's latency and cost are watched at any split, since a
rise in both variations escapes their comparison.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Final, Literal, NamedTuple

import numpy as np

from contracts.durations import DAY, HOUR, Instant
from contracts.flag_files.fields import GrossHarmRule
from contracts.flag_files.model_names import parse_model
from contracts.text.formatting import amount, duration, in_unit, share
from signals.rules.detector import ChartScale, OutageDetector, RuleSeries, SignalNumbers, TimeRange
from signals.rules.harms import LIMIT_KEYS, RULE_FIELDS, count_endings, describe_endings, harmed_requests_sql
from signals.rules.queries import by_variation_sql
from signals.rules.route_traffic import RouteTraffic
from signals.signal import TARGET_IS_HEALTHIER, Action, HarmKind, Signal, SignalScope
from signals.statistics.rollbacks import is_rolled_back
from signals.statistics.surges import RequestLog
from signals.statistics.target import target_of
from signals.statistics.unusual import SPANS, HarmLimit, ValueLog, lasting_means
from signals.statistics.usual import MIN_HOURS, RouteBaseline, UsualRange
from signals.unit_values.requests import as_traffic
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.call_events import CallEvents

ALONE_SHARE: Final = 0.9
"""A variation with this share of the requests has too little beside it to be compared with."""

MAX_WARNING: Final = 4 * DAY
"""By then, the new latency or cost is the median of the last week."""

_TITLES: Final[Mapping[HarmKind, str]] = {
    "unusable": "Unusable answers",
    "slow": "Mean latency in ms",
    "expensive": "Mean cost per request in USD",
}


@dataclass(frozen=True)
class OwnPastDetector(OutageDetector[GrossHarmRule]):
    """Watches one kind of harm. `GrossHarmDetector` runs a detector for each kind."""

    harm: HarmKind = "unusable"
    chart_limit: float = 0
    """The limit of the signal that a chart explains."""

    kind = "gross_harm"
    lookback = HOUR

    @property
    def call_event(self) -> str:
        return self.contract.flag.call_event or self.rule.event

    def scope(self, variation: str | None, segment: str | None = None) -> SignalScope:
        return super().scope(variation, segment)._replace(unusual=self.harm)

    def limit(self, usual: UsualRange) -> HarmLimit:
        setting = getattr(self.rule, RULE_FIELDS[self.harm])
        if self.harm == "unusable":
            return HarmLimit.of_unusable(usual, setting)
        return HarmLimit.of_values(usual, setting)

    def watch(self, observations: CallEvents, time_range: TimeRange) -> Iterator[RuleSeries]:
        """Yield the curves for a signal's chart. Signals come from `watch_own_pasts`, which has the baselines."""
        traffic = RouteTraffic(observations, time_range.since - self.lookback)
        for name in self.contract.variations:
            yield _Watch(self, traffic, name, RouteBaseline(), time_range).series()

    def find_suspects(
        self,
        sample: CallEvents,  # noqa: ARG002
        now: Instant,  # noqa: ARG002
        signals: Mapping[SignalScope, Signal],  # noqa: ARG002
    ) -> list[SignalScope]:
        return []  # harm must last for minutes, so an early checkpoint gains little

    def warning_advice(self, signal: Signal) -> Action | None:
        advice = f"find the cause; if the change is intended, run evidence signals ack {signal.id[:8]} --why TEXT"
        return None if self.harm == "unusable" else Action(immediate=advice)

    def summary(self, signal: Signal) -> str:
        """Say what is seen now, and what is usual."""
        numbers = signal.evidence.numbers
        now, typical, worst = (self._format(numbers[name]) for name in ("mean", "typical", "worst_ordinary"))
        total = f"{numbers['requests']:,.0f}"
        match self.harm:
            case "unusable":
                finding = describe_endings(numbers, total)
                typical += " unusable"
            case "slow":
                finding = f"{total} answers took {now} on average"
            case "expensive":
                finding = f"{total} answers cost {now} on average"

        sample = "a sample of " if "one_in" in numbers else ""
        span = duration(signal.evidence.until - signal.evidence.since)
        bad_hours = "" if typical.startswith(worst) else f", and {worst} in a bad hour"
        return f"{finding} ({sample}{signal.variation}, in {span}), against {typical} as usual{bad_hours}"

    def scale(self) -> ChartScale:
        measure: Literal["share", "mean"] = "share" if self.harm == "unusable" else "mean"
        return ChartScale(_TITLES[self.harm], measure, self.chart_limit, int(SPANS[0]), units=1)

    def query(self, signal: Signal) -> str:
        return by_variation_sql(self.harm_sql(signal)[0], "count(*) AS requests, sum(value)::INTEGER AS harmed")

    def harm_sql(self, signal: Signal) -> tuple[str, str]:
        return self.units_sql(signal, *harmed_requests_sql(signal)), "nullif(value, 0)"

    def _format(self, value: float) -> str:
        match self.harm:
            case "unusable":
                return share(value)
            case "slow":
                return f"{amount(value / 1_000)} s"
            case "expensive":
                return in_unit(amount(value), "USD")


def watch_own_pasts(
    detectors: Sequence[OwnPastDetector], events: CallEvents, time_range: TimeRange
) -> Iterator[RuleSeries]:
    """Yield a series for each kind of harm, and for each variation that has a baseline.

    Hours that `time_range.baselines` lacks are summarised from the events.
    """
    names = sorted(detectors[0].contract.variations)
    baselines = [time_range.baselines.get(name, RouteBaseline()) for name in names]
    since = min(time_range.since - HOUR, *(baseline.through for baseline in baselines))
    traffic = time_range.once("route traffic", lambda: RouteTraffic(events, since))

    for number, (name, stored) in enumerate(zip(names, baselines, strict=True)):
        baseline = traffic.extend(stored, number, time_range.until)
        if len(baseline.hours) >= MIN_HOURS:
            yield from (_Watch(detector, traffic, name, baseline, time_range).series() for detector in detectors)


class _Finding(NamedTuple):
    """Gross harm in the span from `since` to `until`."""

    since: Instant
    until: Instant
    usual: UsualRange


@dataclass(frozen=True)
class _Watch:
    """Follows one kind of harm of one variation through the sliding windows."""

    detector: OwnPastDetector
    traffic: RouteTraffic
    name: str
    baseline: RouteBaseline
    time_range: TimeRange

    def series(self) -> RuleSeries:
        windows = self._windows
        since = windows - SPANS[0]
        quiet = RuleSeries(
            detector=self.detector,
            variation=self.name,
            since=since,
            until=windows,
            fires=np.zeros(len(windows), bool),
            units=self._count_exposures(self.name, int(SPANS[0])).astype(float),
            curve=np.full(len(windows), np.nan),
            describe=lambda _: {},
            is_over=self._is_over,
            by_interval=lambda edges: self._log.mean(edges[:-1], edges[1:]),
        )
        if not self._is_watched.any():  # no requests need to be assembled
            return quiet

        measured = replace(quiet, curve=self._log.mean(since, windows))
        finding = self._find_harm()
        if finding is None:
            return measured

        return replace(
            measured,
            since=np.full(len(windows), finding.since),
            fires=windows == finding.until,
            describe=lambda _: self._describe(finding),
            remark=self._compare_models(finding),
        )

    def _find_harm(self) -> _Finding | None:
        """Return the first gross harm since the scope's last signal has ended."""
        windows = self._windows
        restart = self.time_range.restarts.get(self.detector.scope(self.name), 0)
        is_tested = self._is_watched & (windows - SPANS[:, np.newaxis] >= restart)
        once = self.time_range.once
        harm = self.detector.harm
        all_means = once(("lasting means", self.name, harm), partial(lasting_means, self._log, windows))
        means = np.where(is_tested, all_means, np.nan)

        # What is usual changes only with each hour, and when the baseline restarts.
        restarts = np.searchsorted(sorted(self.baseline.restart_times(harm)), windows, "right")
        changes = np.flatnonzero(np.diff(windows // HOUR + restarts)) + 1
        for period, period_means in zip(np.split(windows, changes), np.hsplit(means, changes), strict=True):
            if np.isnan(period_means).all():
                continue
            usual = once(("usual", self.name, harm, period[0]), partial(self.baseline.usual_at, int(period[0]), harm))
            if usual is None:
                continue

            limit = self.detector.limit(usual)
            for window, span in np.argwhere(period_means.transpose() > limit.mean):
                finding = _Finding(int(period[window] - SPANS[span]), int(period[window]), usual)
                if limit.is_exceeded(self._log.between(finding.since, finding.until)):
                    return finding
        return None

    def _describe(self, finding: _Finding) -> SignalNumbers:
        harm = self.detector.harm
        log = self._log.between(finding.since, finding.until)
        numbers: SignalNumbers = {
            "units": len(np.unique(log.unit)),
            "requests": len(log.value),
            "mean": float(np.average(log.value, weights=log.unit_weights)),
            "typical": finding.usual.typical.mean,
            "worst_ordinary": finding.usual.worst.mean,
            "history_hours": finding.usual.hours,
            "allowed": self.detector.limit(finding.usual).mean,
        }
        if harm == "unusable":
            numbers |= count_endings(self.traffic.between(self._number, finding.since, finding.until).ending)
            numbers |= self._compare_target(finding, numbers["mean"])
        else:
            numbers[LIMIT_KEYS[harm]] = numbers["allowed"]
        return self.time_range.scale_up(numbers, self._number)

    def _compare_target(self, finding: _Finding, unusable_share: float) -> SignalNumbers:
        """Say whether the rollback target has under half as many unusable answers; nothing if it has no requests."""
        target = target_of(self.detector.contract)
        if target in {None, self.name}:
            return {}
        requests = self.traffic.between(self.detector.variation_number(target), finding.since, finding.until)
        if not len(requests.start):
            return {}
        return {TARGET_IS_HEALTHIER: float(np.mean(~requests.is_usable) < unusable_share / 2)}

    def _compare_models(self, finding: _Finding) -> str:
        before = finding.usual.model
        now = self.traffic.main_model(self._number, finding.since, finding.until)
        if before is None or now is None:
            return "whether the model's snapshot has changed is unknown"
        if now != before:
            return f"the model's snapshot has changed from {before} to {now}"
        if parse_model(now).snapshot:
            return f"the model's snapshot is still {now}"
        return f"the model is still {now}, and reports no snapshot"

    def _is_over(self, signal: Signal) -> Booleans:
        """Return for each sliding window whether a signal ends in it. The signal keeps the limit at which it began.

        Any signal ends when it is acknowledged, when the route changes, and when other variations have taken the users.
        """
        windows = self._windows
        restarts = [time for time in self.baseline.restart_times(self.detector.harm) if time >= signal.time]
        is_restarted = windows >= min(restarts, default=windows[-1] + 1)

        of_flag = sum(self._count_exposures(name, HOUR) for name in self.detector.contract.variations)
        is_replaced = (self._count_exposures(self.name, HOUR) == 0) & (of_flag > 0)

        has_ended = self._has_outage_ended if self.detector.harm == "unusable" else self._has_warning_ended
        return np.asarray(is_restarted | is_replaced | has_ended(signal))

    def _has_warning_ended(self, signal: Signal) -> Booleans:
        """Return where four days have passed, or the last hour is nearer to typical than to the limit."""
        numbers = signal.evidence.numbers
        age = self._windows - signal.time
        last_hour = self._log.mean(self._windows - HOUR, self._windows)
        is_healthy = last_hour <= (numbers["typical"] + numbers["allowed"]) / 2
        return np.asarray((is_healthy & (age >= HOUR)) | (age >= MAX_WARNING))

    def _has_outage_ended(self, signal: Signal) -> Booleans:
        """As for other rules, unusable answers end with a recovery, a rollback, or an hour without requests."""
        numbers = signal.evidence.numbers
        log = self._log
        answers = RequestLog(log.time, log.time, log.unit, log.value, log.visit_weights)
        healthy_share = (numbers["typical"] + numbers["allowed"]) / 2
        has_recovered = answers.has_recovered(self._windows, signal.time, healthy_share, numbers["mean"])

        last_hour = log.mean(self._windows - HOUR, self._windows)
        has_had_no_harm = ~(last_hour > healthy_share) & (self._windows - signal.time >= HOUR)

        traffic = as_traffic(self.traffic.requests)
        return np.asarray(has_recovered | has_had_no_harm | is_rolled_back(traffic, self._number, self._windows))

    @cached_property
    def _is_watched(self) -> Booleans:
        """By span and sliding window: whether the variation is compared with its past."""
        is_alone = self.time_range.once(("is alone", self.name), self._find_alone)
        return is_alone | (self.name == self.detector.contract.control and self.detector.harm != "unusable")

    def _find_alone(self) -> Booleans:
        """Return where control has almost no traffic, or for control, all others."""
        contract = self.detector.contract
        compared = contract.variations if self.name == contract.control else [self.name, contract.control]
        lengths = SPANS[:, np.newaxis]
        total = sum(self._count_exposures(name, lengths) for name in compared if name)
        return np.asarray(self._count_exposures(self.name, lengths) > ALONE_SHARE * total)

    def _count_exposures(self, name: str, length: int | Integers) -> Integers:
        """Estimate a variation's exposures in a span before each sliding window's end, allowing for sampling."""
        number = self.detector.variation_number(name)
        since, until = np.broadcast_arrays(self._windows - length, self._windows)
        return self.traffic.count_exposures(number, since, until) * self.time_range.factor(number)

    @property
    def _log(self) -> ValueLog:
        return self.traffic.log(self._number, self.detector.harm)

    @property
    def _number(self) -> int:
        return self.detector.variation_number(self.name)

    @cached_property
    def _windows(self) -> Integers:
        return self.time_range.window_ends()
