"""Judges one metric of a candidate.

A sequence of checks looks for problems such as missing values. The first check that applies gives the final verdict and
its cause. The last check applies the `second_readings`, which can only withhold a good verdict.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Literal, NamedTuple, get_args

from contracts.flags import Metric, RatioMetric, margin_problem
from contracts.metrics.intervals import ControlAndCandidate
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, MetricComparison, compare
from readout.decide.early_events import has_early_events
from readout.decide.missing_data import MissingData
from readout.decide.omissions import Omission, find_omissions, find_only_answer
from readout.decide.second_readings.reading import SecondReading, SecondResult
from readout.decide.silences import SilentSubgroup, find_silence
from readout.observed import EMPTY_SAMPLE, MetricStats, SamplePair
from readout.result import GOOD_VERDICTS, Verdict
from readout.thresholds import (
    MAX_HIDDEN_MARGIN_SHARE,
    MAX_MISSING_SHARE,
    MIN_CONTRAST,
    MIN_UNITS_FOR_ABSENCE,
)

VerdictCause = Literal[
    "guessed",
    "unusable_source",
    "unusable_margin",
    "early_events",
    "lost_field",
    "no_values",
    "only_yes",
    "only_no",
    "never_zero",
    "not_comparable",
    "shortfall",
    "stopped_source",
    "too_few",
    "diluted",
    "refusals",
    "changed_data",
    "uncapped",
    "faded",
    "second_reading",
    "interval",
]

_FINDINGS_WORST_FIRST: Final = get_args(IntervalFinding)


@dataclass(frozen=True, slots=True)
class VerdictContext:
    """What a verdict depends on besides its samples. Harm is reported at once; only a good verdict waits."""

    is_comparable: bool = True
    """Whether a difference says anything about the candidate."""
    has_minimum_units: bool = True
    has_unequal_refusals: bool = False
    has_changed_data: bool = False
    has_waited: bool = False
    """Whether units have been entering for longer than `MAX_SOURCE_DELAY`."""
    is_guessed: bool = False
    """Whether an import has guessed which variation is control, or what a metric means."""
    is_single_look: bool = False
    """Whether the test is analysed only once, so that its final analysis has all units."""
    sent_for_no: frozenset[str] = frozenset()
    """The names of the metrics whose event is sent for both answers."""
    best_lasting_finding: IntervalFinding = "better"
    """What is left of a gain that has faded."""
    readings: Sequence[SecondReading] = ()
    """The second readings of the metric that is judged."""


class MetricVerdict(NamedTuple):
    """A metric's verdict, its cause, and the comparison on which the verdict is based."""

    name: Verdict
    cause: VerdictCause
    comparison: MetricComparison
    is_final: bool = False
    """Whether the comparison is the final analysis."""
    missing_data: MissingData | None = None
    """For the cause `shortfall`: the data that one variation lacks."""
    silence: SilentSubgroup | None = None
    """For the cause `stopped_source`: the segment or recent time in which the candidate has no events."""
    questions: Sequence[SecondResult] = ()
    """The second readings that disagree with the comparison. For the cause `second_reading`, the first decides."""
    omission: Omission | None = None
    """For the causes `only_yes`, `only_no` and `never_zero`: the field; None if whole events are left out."""

    @property
    def withheld_by(self) -> SecondReading | None:
        """The second reading that has caused the verdict."""
        return self.questions[0].reading if self.cause == "second_reading" else None

    @property
    def possible_loss(self) -> float | None:
        """How much worse the candidate could still be, in the unit of the margin."""
        return self._deciding_comparison.loss

    @property
    def is_inconclusive(self) -> bool:
        """Whether the verdict is open only because an interval is too wide."""
        return (self.cause == "interval" or self._lacks_some_units) and self._deciding_comparison.finding == "open"

    def at_best(self) -> MetricVerdict:
        """Return the best verdict that answers to the questions could give."""
        if not self.questions:
            return self
        findings = [self.comparison.finding, *(result.finding or "open" for result in self.questions)]
        return MetricVerdict(max(findings, key=_FINDINGS_WORST_FIRST.index), "interval", self.comparison, self.is_final)

    @property
    def _lacks_some_units(self) -> bool:
        return self.withheld_by is not None and self.withheld_by.has_fewer_units

    @property
    def _deciding_comparison(self) -> MetricComparison:
        """The comparison without the dominant unit, if that caused the verdict; otherwise that of all units."""
        # A margin becomes absolute if control is near 0. Losses in different units cannot replace each other.
        if self._lacks_some_units and self.questions[0].comparison.margin == self.comparison.margin:
            return self.questions[0].comparison
        return self.comparison


def judge(
    metric: Metric | RatioMetric,
    stats: MetricStats,
    criteria: ComparisonCriteria,
    context: VerdictContext = VerdictContext(),
    final_criteria: ComparisonCriteria | None = None,
) -> MetricVerdict:
    """Judge a metric by the sequential test, or by the final analysis if that is due and is more conclusive.

    A test with a single look shows its final analysis also if the sequential test has decided, unless that hides harm.
    """
    # Show no values for an unusable source: its few matching rows, and the default zeros, would mislead.
    pair = ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE) if stats.coverage.problem else stats.overall
    sequential = _Analysis(metric, stats, pair, criteria, context).judge()
    if final_criteria is None or stats.final is None:
        return sequential
    if stats.coverage.problem or (sequential.name in {"better", "worse"} and not context.is_single_look):
        return sequential

    readings = [reading for reading in context.readings if not reading.precedes_final_analysis]
    final_context = replace(context, readings=readings)
    final_stats = stats if context.is_single_look else replace(stats, cap=None)  # `cap` describes all units
    final = _Analysis(metric, final_stats, stats.final, final_criteria, final_context).judge()
    if context.is_single_look:
        shows_final = sequential.name != "worse" or final.name == "worse"
    else:
        shows_final = sequential.name == "open" or final.name in {"better", "worse"}
    return final._replace(is_final=True) if shows_final else sequential


@dataclass(frozen=True)
class _Analysis:
    """One analysis of a metric. Each `_check_…` method returns a verdict, or None to leave it to the next check."""

    metric: Metric | RatioMetric
    stats: MetricStats
    pair: SamplePair
    criteria: ComparisonCriteria
    context: VerdictContext

    def judge(self) -> MetricVerdict:
        """Return the verdict of the first check that applies, or else the finding of the confidence interval."""
        checks = (
            self._check_usable,
            self._check_omitted_answer,
            self._check_recount,
            self._check_harm,
            self._check_harm_without_cap,
            self._check_margin,
            self._check_values,
            self._check_comparable,
            self._check_missing_data,
            self._check_omitted_zeros,
            self._check_stopped_source,
            self._check_early_events,
            self._check_sample_size,
            self._check_inconclusive,
            self._check_refusals,
            self._check_changed_data,
            self._check_faded_gain,
            self._check_second_readings,
        )
        for check in checks:
            if verdict := check():
                return verdict
        return self._verdict(self._comparison.finding, "interval")

    def _check_early_events(self) -> MetricVerdict | None:
        """Leave the metric open if its events seem to be dated too early. That never replaces a pause."""
        is_doubted = self.context.is_comparable and has_early_events(self.metric, self.stats, self.criteria)
        return self._verdict("open", "early_events") if is_doubted else None

    def _check_usable(self) -> MetricVerdict | None:
        """Leave the metric open if an import guessed its meaning, or if its source gives no usable value."""
        if self.context.is_guessed:
            return self._verdict("open", "guessed")
        if self.stats.coverage.problem:  # rows that all precede their units' entries match no unit either
            return self._check_early_events() or self._verdict("open", "unusable_source")
        return None

    def _check_omitted_answer(self) -> MetricVerdict | None:
        """Return `unfit` if only one answer is ever sent, and the field or the whole event is otherwise absent."""
        for omission in self._omissions:
            if omission.spoils_figure and omission.is_certain:
                cause: VerdictCause = "only_no" if omission.left_out == "true" else "only_yes"
                return MetricVerdict("unfit", cause, self._comparison, omission=omission)

        is_certain = sum(sample.units_with_rows for sample in self.pair) >= MIN_UNITS_FOR_ABSENCE
        if self._only_answer is not None and is_certain:
            return self._verdict("unfit", "only_yes" if self._only_answer else "only_no")
        return None

    def _check_recount(self) -> MetricVerdict | None:
        """Return `unfit` if only the recount of doubted IDs shows harm. Such IDs contradict their events."""
        harmed = [result for result in self._results if result.reading.is_contradiction and result.finding == "worse"]
        if harmed and self._comparison.finding != "worse" and self.context.is_comparable:
            return MetricVerdict("unfit", "second_reading", self._comparison, questions=self._worst_first(harmed))
        return None

    def _check_harm(self) -> MetricVerdict | None:
        """Return `worse` if the interval shows harm.

        If one variation's units leave sooner, their later events are missing values. So as for other missing values,
        harm must also show in the best case, which is the mean per unit.
        """
        if self._comparison.finding != "worse" or not self.context.is_comparable:
            return None
        best_cases = (result for result in self._results if result.reading.has_missing_values)
        if unharmed := [result for result in best_cases if result.finding != "worse"]:
            return MetricVerdict("open", "second_reading", self._comparison, questions=unharmed)
        return self._interval_verdict()

    def _check_harm_without_cap(self) -> MetricVerdict | None:
        """Return `worse` if a cap hides harm. The verdict has the capped values, and the change without the cap."""
        if self.stats.cap is None or not self.context.is_comparable:
            return None
        uncapped = compare(self.stats.cap.uncapped, self.metric, self.criteria)
        if uncapped.finding != "worse":
            return None
        return MetricVerdict("worse", "uncapped", replace(uncapped, pair=self._comparison.pair))

    def _check_margin(self) -> MetricVerdict | None:
        """Return `unfit` if the flag file's margin is so wide that any candidate would pass."""
        return self._verdict("unfit", "unusable_margin") if margin_problem(self.metric) else None

    def _check_values(self) -> MetricVerdict | None:
        """Return `unfit` if all variations lack values: the field was lost, or has never arrived."""
        coverage = self.stats.coverage
        if coverage.lacks_field:  # events arrive, but without the metric's field
            return self._verdict("unfit", "lost_field" if coverage.has_open_gap else "no_values")

        summaries = [sample.summary for sample in self.pair if sample.summary]
        units = sum(sample.units for sample in self.pair)
        if not summaries and self.context.has_waited and units >= MIN_UNITS_FOR_ABSENCE:
            return self._verdict("unfit", "no_values")
        return None

    def _check_comparable(self) -> MetricVerdict | None:
        """Return `too_few` until both variations have had randomly assigned units at the same time."""
        return None if self.context.is_comparable else self._verdict("too_few", "not_comparable")

    def _check_missing_data(self) -> MetricVerdict | None:
        """Return `unfit` if one variation lacks so many values that more units would not settle the metric.

        `better` and `as_good` are not overruled, because the comparison already assumed the worst case for these
        values. Missing IDs that may flatter the candidate allow only `better`.
        """
        comparison = self._comparison
        if comparison.finding == "as_good":
            for missing in comparison.missing_data:
                if missing.kind == "ids" and missing.max_favourable_bias(self.metric.goal):
                    return MetricVerdict("unfit", "shortfall", comparison, missing_data=missing)
        if comparison.finding in GOOD_VERDICTS:
            return None

        tolerated_bias = MAX_HIDDEN_MARGIN_SHARE * comparison.absolute_margin
        for missing in sorted(comparison.missing_data, key=lambda missing: -missing.shares.gap):
            may_flatter_candidate = missing.max_favourable_bias(self.metric.goal) > tolerated_bias
            may_wrong_candidate = missing.max_adverse_bias(self.metric.goal) > tolerated_bias
            # A large gap in control's data matters only if it could make the candidate look worse than it is.
            is_large_gap = missing.shares.gap > MAX_MISSING_SHARE and (missing.is_of_candidate or may_wrong_candidate)
            if may_flatter_candidate or is_large_gap:
                return MetricVerdict("unfit", "shortfall", comparison, missing_data=missing)
        return None

    def _check_omitted_zeros(self) -> MetricVerdict | None:
        """Return `unfit` if a number is never 0, or a rare field never false, and its absence may hide harm."""
        for omission in self._omissions:
            if omission.may_hide_harm(self.metric, self._comparison, self.criteria.level.alpha):
                return MetricVerdict("unfit", "never_zero", self._comparison, omission=omission)
        return None

    def _check_stopped_source(self) -> MetricVerdict | None:
        """Return `unfit` if the metric's events have stopped for one variation: for all its units, or in a subgroup."""
        if self.stats.coverage.stop:
            return self._verdict("unfit", "stopped_source")
        if silence := find_silence(self.metric, self.stats):
            return MetricVerdict("unfit", "stopped_source", self._comparison, silence=silence)
        return None

    def _check_sample_size(self) -> MetricVerdict | None:
        """Return `too_few` if there are too few values for an interval, or fewer units than `minimumUnits`."""
        # So far, that may be chance.
        has_one_answer = self._only_answer is not None or any(omission.spoils_figure for omission in self._omissions)
        has_enough = self._comparison.has_enough and self.context.has_minimum_units and not has_one_answer
        return None if has_enough else self._verdict("too_few", "too_few")

    def _check_inconclusive(self) -> MetricVerdict | None:
        """Return `open` if the interval is inconclusive. The cause is `diluted` if too many calls ran other routes."""
        comparison = self._comparison
        if comparison.finding != "open":
            return None
        is_diluted = self.criteria.contrast < MIN_CONTRAST or comparison.hidden_loss > comparison.absolute_margin
        return self._verdict("open", "diluted") if is_diluted else self._interval_verdict()

    def _check_refusals(self) -> MetricVerdict | None:
        """Leave the metric open if one variation had more records refused, which may favour the candidate."""
        return self._verdict("open", "refusals") if self.context.has_unequal_refusals else None

    def _check_changed_data(self) -> MetricVerdict | None:
        """Leave the metric open if a deploy may have changed the meaning of its events."""
        return self._verdict("open", "changed_data") if self.context.has_changed_data else None

    def _check_faded_gain(self) -> MetricVerdict | None:
        """Withhold `better` if the gain has not lasted. A second reading may explain that, such as an early outage."""
        lasting = self.context.best_lasting_finding
        if self._comparison.finding != "better" or lasting == "better":
            return None
        doubted = self._check_second_readings()
        return doubted if doubted and doubted.name == "open" else self._verdict(lasting, "faded")

    def _check_second_readings(self) -> MetricVerdict | None:
        """Withhold a good finding that a second reading does not confirm.

        The weakest finding counts. For example, `better` becomes `as_good` if it is only that without the largest
        customer. Any weaker finding gives `open`, never `worse`.
        """
        rank = _FINDINGS_WORST_FIRST.index
        weaker = [
            result for result in self._results if rank(result.finding or "better") < rank(self._comparison.finding)
        ]
        if not weaker:
            return None
        weakest, *_ = questions = self._worst_first(weaker)
        name: Verdict = "as_good" if weakest.finding == "as_good" else "open"
        return MetricVerdict(name, "second_reading", self._comparison, questions=questions)

    def _interval_verdict(self) -> MetricVerdict:
        """Return the interval's finding, which is not good. It names the second readings that would be good."""
        good = [result for result in self._results if result.finding in GOOD_VERDICTS]
        return MetricVerdict(self._comparison.finding, "interval", self._comparison, questions=good)

    def _worst_first(self, results: Sequence[SecondResult]) -> list[SecondResult]:
        def merit(result: SecondResult) -> tuple[int, float]:
            return _FINDINGS_WORST_FIRST.index(result.finding), -(result.comparison.loss or 0)

        return sorted(results, key=merit)

    def _verdict(self, name: Verdict, cause: VerdictCause) -> MetricVerdict:
        return MetricVerdict(name, cause, self._comparison)

    @cached_property
    def _comparison(self) -> MetricComparison:
        return compare(self.pair, self.metric, self.criteria)

    @cached_property
    def _omissions(self) -> list[Omission]:
        return [*find_omissions(self.metric, self.stats)]

    @cached_property
    def _only_answer(self) -> int | None:
        return find_only_answer(self.metric, self.stats, self.pair, self.context.sent_for_no)

    @cached_property
    def _results(self) -> list[SecondResult]:
        """The results of the second readings. Without a dominant unit, too few units may remain for any."""
        results = (reading.judge(self.criteria) for reading in self.context.readings)
        return [result for result in results if result.comparison.has_enough or not result.reading.has_fewer_units]
