"""Detects a candidate that is worse than control: `{metric: solved, worseBy: 0.03}`. Pure.

Control's values are made worse by the margin. An e-detector, which is a sequential test, then checks whether the
candidate's values are worse still. If control solves 80% and the margin is 0.03, the rule fires once the candidate is
shown to solve less than 77%.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import filterfalse
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE, Duration, Instant
from contracts.flag_files.fields import ComparisonRule
from contracts.text.formatting import amount, duration
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.detector import ChartScale, RuleSeries, SavedState, SignalNumbers, TimeRange, wait_as_numbers
from signals.signal import Signal
from signals.statistics.cohorts import MAX_COHORT_LENGTH, MIN_COHORT_LENGTH, ComparisonSample, two_proportion_z
from signals.statistics.e_detector import FIRST_STAKE, log_evidence, log_wealth
from signals.statistics.rollbacks import is_abandoned, is_rolled_back, last_pause
from signals.statistics.windows import SLOW_STEP, STEP
from signals.unit_values.observations import EventArrays
from signals.unit_values.timeline import MetricTimeline, TimelineEntries, may_need_whole_window, reentry_period
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.aggregating import are_shares, may_be_share
from unit_metrics.kernel.arrays import Floats

_ALPHA: Final = 0.01
"""The chance of a false signal in 14 days, divided among a flag's rules of this kind and candidates (Bonferroni)."""

_SETTLING_TIME: Final = 10 * MINUTE
"""A unit's value counts only after this long without a new event, because a conversation may still be going on."""

_LASTING_ERRORS: Final = 2
"""The allowance, in standard errors, for chance differences that persist because the same units return every day."""

_COVERAGE_Z: Final = 2
"""The z-score at which the share of units with a value counts as different between the candidate and control."""

_MAX_TABLE_DELAY: Final = 7 * DAY
"""How far a table of the warehouse may be behind."""

_RECOVERY_Z: Final = -3.0
"""The z-score which shows that the latest units are within the margin."""

_IS_SHARE: Final = "is_share"
"""A key of a signal's numbers: the metric is a mean of booleans."""

_CHART_UNITS: Final = 1_000
_MIN_CHART_UNITS: Final = 30
"""Each point of a chart covers the candidate's latest 1,000 units, and needs 30 units in each variation."""


class WorseByDetector(ControlComparisonDetector[ComparisonRule]):
    """Fires for a candidate whose metric is shown to be worse than control's by more than the margin."""

    kind = "comparison"
    interval = SLOW_STEP

    @property
    def bound(self) -> float:
        return self.rule.worse_by.amount

    def with_rule(self, **fields: float) -> Self:
        margin = replace(self.rule.worse_by, amount=fields["worse_by"])
        return type(self)(self.contract, self.name, self.rule.model_copy(update={"worse_by": margin}))

    @property
    def horizon(self) -> Duration:
        """How long late values can still change a cohort's contribution to the test."""
        window = self.metric.window_us
        return window + DAY if may_need_whole_window(self.metric) else max(window + HOUR, DAY)

    @property
    def lookback(self) -> Duration:
        return self.horizon + reentry_period(self.metric) + MAX_COHORT_LENGTH + self.reads_warehouse * _MAX_TABLE_DELAY

    @property
    def candidates(self) -> list[str]:
        """The compared variations: all except control, and except a rollback target that gets no share of traffic."""
        contract = self.contract
        rollback = contract.flag.rollback
        rollback_target = rollback.default_variation if rollback else None
        others = [name for name in contract.variations if name != contract.control]
        return [name for name in others if name != rollback_target or name in contract.allocation]

    @property
    def log_evidence_threshold(self) -> float:
        """The log of the e-value at which the rule fires. Retired variations do not raise it."""
        rules = sum(isinstance(rule, ComparisonRule) for rule in self.contract.rollback_rules.values())
        in_use = {*self.candidates}.difference(self.contract.flag.retired)
        return math.log(rules * max(len(in_use), 1) / _ALPHA)

    def watch(self, observations: EventArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        times = time_range.looks(self.interval)
        if not len(times):
            return
        timeline = time_range.once("timeline", lambda: MetricTimeline(self.contract, self.metric, observations))
        entries = time_range.once("entries", timeline.repeated_entries)

        idle = self.idle_variations(observations, time_range)
        for name in filterfalse(idle.__contains__, self.candidates):
            test = _SequentialTest(
                self, timeline, entries, self.variation_number(name), time_range, time_range.state_of(self.scope(name))
            )
            evidence, onset, units, loss, recovered_since = np.array([test.look(at) for at in times.tolist()]).T
            has_no_traffic = is_abandoned(timeline.tested_exposures, test.candidate, times)
            since = onset.astype(np.int64)
            yield RuleSeries(
                detector=self,
                variation=name,
                since=since,
                until=times,
                fires=(evidence >= self.log_evidence_threshold) & ~has_no_traffic,
                units=units * time_range.factor(),
                curve=loss,
                describe=partial(test.describe, since, times),
                is_over=partial(test.is_over, times, has_no_traffic, recovered_since),
                state=test.state,
                last_pause=partial(test.last_pause, since, times),
            )

    def summary(self, signal: Signal) -> str:
        numbers = signal.evidence.numbers
        margin = self.rule.worse_by
        is_share = self.metric.kind == "proportion" or _IS_SHARE in numbers
        kind: Final = "proportion" if is_share else "mean"
        value = amount(numbers.get("value"), kind)
        control = amount(numbers.get("control"), kind)
        allowed = amount(margin.amount, "points") if is_share and not margin.is_relative else str(margin)
        units = f"{'about ' * ('one_in' in numbers)}{numbers['units']:,.0f} units of {signal.variation}"
        span = duration(signal.time - signal.evidence.since)
        return (
            f"{self.rule.metric} was {value} for {units} in {span}, and {control} for {self.contract.control}; "
            f"the margin is {allowed}"
        )

    def scale(self) -> ChartScale:
        absolute: Final = "points" if self.metric.kind == "proportion" else "loss"
        return ChartScale(
            title=f"How much worse {self.rule.metric} is than in control, last {_CHART_UNITS:,} units",
            measure="relative" if self.rule.worse_by.is_relative else absolute,
            limit=self.bound,
            units=1,
            bounds=[float(f"{self.bound * factor:.3g}") for factor in (0.1, 0.2, 0.5, 1, 1.5, 2, 3, 5, 10)],
        )


class _Look(NamedTuple):
    """What is known of a candidate at one time."""

    evidence: float
    """The logarithm of the e-value, which measures the evidence that the candidate is worse than the margin allows."""
    onset: Instant
    """When the harm began, if there is any."""
    units: int = 0
    loss: float = math.nan
    """How much worse the latest units are, for a chart."""
    recovered_since: Instant = 0
    """The latest time, such that the units that entered after it are within the margin."""


@dataclass(slots=True)
class _SequentialTest:
    """The sequential test of one candidate against control."""

    detector: WorseByDetector
    timeline: MetricTimeline
    entries: TimelineEntries
    candidate: int
    time_range: TimeRange
    state: SavedState

    def look(self, at: Instant) -> _Look:
        """Evaluate the sequential test at the time `at`.

        Cohorts older than the detector's `horizon` can no longer change, so their evidence moves into the saved state.
        """
        detector = self.detector
        at = min(at, self.time_range.known_until)
        sample = self._sample(max(self.state.through, at - detector.lookback), at)
        if not len(sample.time):
            return _Look(0, at)

        cohorts = sample.cohorts(detector.rule.worse_by, _LASTING_ERRORS * self._lasting_error(at))
        wealth = log_wealth(cohorts, FIRST_STAKE if self.state.wealth is None else np.array(self.state.wealth))
        if settled := np.count_nonzero(cohorts.until <= at - detector.horizon):
            self.state = SavedState(int(cohorts.until[settled - 1]), wealth[..., settled - 1].tolist())

        scores = cohorts.z_scores_since()
        has_day = at - self.timeline.settling_time - cohorts.since >= DAY - MIN_COHORT_LENGTH
        is_recovered = (scores <= _RECOVERY_Z) | (has_day & (scores <= 0))
        likeliest_onset = cohorts.since[np.nan_to_num(scores, nan=-np.inf).argmax()]
        return _Look(
            evidence=log_evidence(wealth),
            onset=sample.time[np.searchsorted(sample.time, likeliest_onset)] // STEP * STEP,
            units=int(np.count_nonzero(sample.is_candidate & sample.values.is_known)),
            loss=self._latest_loss(sample),
            recovered_since=int(cohorts.since[is_recovered].max(initial=0)),
        )

    def describe(self, onsets: Integers, looks: Integers, number: int) -> SignalNumbers:
        """Return the measurements for a signal that is raised at the evaluation with the index `number`.

        Each unit counts once, from its first exposure after the harm began.
        """
        since = int(onsets[number])
        at = int(looks[number])
        entered_until = min(at, self.time_range.known_until) - self.timeline.settling_time
        entries = self.timeline.first_entries(since)
        sample = self.detector.sample(entries, entries.between(since, entered_until, self._variations), at)
        numbers = self.time_range.scale_up(sample.describe()) | wait_as_numbers(at - entered_until)
        if may_be_share(self.detector.metric) and are_shares(sample.values.compared_values()[1]):
            numbers[_IS_SHARE] = 1
        return numbers

    def is_over(self, looks: Integers, has_no_traffic: Booleans, recovered_since: Floats, signal: Signal) -> Booleans:
        """Return at which looks the candidate has recovered, has no traffic, or was just rolled back."""
        is_over: Booleans = has_no_traffic | (recovered_since >= signal.time)
        windows = TimeRange(max(signal.time, int(looks[0]) - HOUR), int(looks[-1])).window_ends(STEP)
        if len(windows):
            rollbacks = windows[is_rolled_back(self.timeline.tested_exposures, self.candidate, windows)]
            is_over[np.searchsorted(looks, rollbacks)] = True
        return is_over

    def last_pause(self, onsets: Integers, looks: Integers, number: int) -> Instant:
        """Return when the candidate was last rolled back, since the harm that the look with this index has found."""
        return last_pause(self.timeline.tested_exposures, self.candidate, int(onsets[number]), int(looks[number]))

    @property
    def _variations(self) -> tuple[int, int]:
        return self.detector.variation_number(self.detector.contract.control), self.candidate

    def _sample(self, since: Instant, at: Instant) -> ComparisonSample:
        """Return the units that entered after `since` and have a value, or may still get a value."""
        metric = self.detector.metric
        rows = self.entries.between(since, at - self.timeline.settling_time, self._variations)
        sample = self.detector.sample(self.entries, rows, at)
        has_value = sample.values.is_known
        is_open = self.entries.end[rows] > at
        if not metric.per_call:
            sample.values.total[is_open & (sample.values.latest > at - _SETTLING_TIME)] = np.nan

        # For an optional value, such as a rating, only the units that have a value are compared. If the candidate has
        # more values than control, wait at most a day for the missing values; otherwise they would hide harm until a
        # long window ends. If the candidate has fewer values, the good values may be the missing ones, so keep all
        # units.
        is_old = sample.time <= at - min(metric.window_us, DAY)
        coverage_z = two_proportion_z(has_value[is_old], sample.is_candidate[is_old])
        if coverage_z < -_COVERAGE_Z:
            return sample
        is_due = is_old if coverage_z > _COVERAGE_Z else sample.time <= at - metric.window_us
        return sample.where(has_value | ~is_due)

    def _lasting_error(self, at: Instant) -> float:
        """Return the `persistent_error` of the units that entered in the last two re-entry periods.

        It changes slowly, so it is computed four times a day.
        """
        at = at // MAX_COHORT_LENGTH * MAX_COHORT_LENGTH
        errors = self.time_range.once(("lasting errors", self.candidate), dict[int, float])
        if at not in errors:
            sample = self._sample(at - self.timeline.settling_time - 2 * reentry_period(self.detector.metric), at)
            errors[at] = sample.where(sample.values.is_known).persistent_error()
        return errors[at]

    def _latest_loss(self, sample: ComparisonSample) -> float:
        """Return how much worse the latest units are: relative to control if the margin is relative, else absolute."""
        since = sample.time[sample.is_candidate][-_CHART_UNITS:].min(initial=sample.time[-1])
        numbers = sample.where(sample.time >= since).describe()
        scale = abs(numbers["control"]) if self.detector.rule.worse_by.is_relative else 1
        if min(numbers["units"], numbers["control_units"]) < _MIN_CHART_UNITS or not scale:
            return math.nan
        return self.detector.loss(numbers) / scale
