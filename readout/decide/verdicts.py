"""Judges one metric of a candidate.

A sequence of checks looks for problems such as missing values. The first check that applies gives the final verdict and
its cause.
"""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Literal, NamedTuple, get_args

from contracts.flags import Metric, RatioMetric, margin_problem
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, MetricComparison, compare, looks_worse
from readout.decide.early_events import has_early_events
from readout.decide.missing_data import MissingData
from readout.decide.omissions import Omission, find_omissions, find_only_answer
from readout.decide.recounts import compare_recount
from readout.decide.silences import SilentSubgroup, find_silence
from readout.observed import EMPTY_SAMPLE, InfluentialUnit, MetricStats, SamplePair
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
    "scale",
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
    "undeclared_split",
    "outage",
    "dominant",
    "attrition",
    "doubted_ids",
    "interval",
]
"""The cause of a verdict."""

_FINDINGS_WORST_FIRST: Final = get_args(IntervalFinding)


@dataclass(frozen=True, slots=True)
class VerdictContext:
    """Conditions that apply to all metrics of a candidate. Harm is reported at once; only a good verdict waits."""

    is_comparable: bool = True
    """Whether a difference says anything about the candidate."""
    has_minimum_units: bool = True
    has_unequal_refusals: bool = False
    has_waited: bool = False
    """Whether units have been entering for longer than `MAX_SOURCE_DELAY`."""
    is_guessed: bool = False
    """Whether an import has guessed which variation is control, or what a metric means."""
    has_dropped_events: bool = False
    """Whether different events were dropped as duplicates."""
    has_only_control_failed: bool = False
    """Whether there were outages, and all of them were control's."""
    control_failed_share: float = 0.0
    """The share of control's units with a failed or cancelled request."""
    sent_for_no: frozenset[str] = frozenset()
    """The names of the metrics whose event is sent for both answers."""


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
    dominant: InfluentialUnit | None = None
    """The unit or customer without which the verdict would be different."""
    without_dominant: MetricComparison | None = None
    """For the cause `dominant`: the comparison without that unit."""
    omission: Omission | None = None
    """For the causes `only_yes`, `only_no` and `never_zero`: the field; None if whole events are left out."""

    @property
    def possible_loss(self) -> float | None:
        """How much worse the candidate could still be, in the unit of the margin."""
        return self._deciding_comparison.loss

    @property
    def is_inconclusive(self) -> bool:
        """Whether the verdict is open only because an interval is too wide."""
        return self.cause in {"interval", "dominant"} and self._deciding_comparison.finding == "open"

    @property
    def _deciding_comparison(self) -> MetricComparison:
        """The comparison without the dominant unit, if that caused the verdict; otherwise that of all units."""
        # A margin becomes absolute if control is near 0. Losses in different units cannot replace each other.
        if self.without_dominant and self.without_dominant.margin == self.comparison.margin:
            return self.without_dominant
        return self.comparison


def judge(
    metric: Metric | RatioMetric,
    stats: MetricStats,
    criteria: ComparisonCriteria,
    context: VerdictContext = VerdictContext(),
    final_criteria: ComparisonCriteria | None = None,
) -> MetricVerdict:
    """Judge a metric by the sequential test, or by the final analysis if that is due and is more conclusive."""
    # Show no values for an unusable source: its few matching rows, and the default zeros, would mislead.
    pair = ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE) if stats.coverage.problem else stats.overall
    analysis = _Analysis(metric, stats, pair, criteria, context)
    sequential = analysis.judge()
    if excused := analysis.excuse_outage(sequential):
        return excused
    if final_criteria is None or stats.final is None:
        return sequential
    if stats.coverage.problem or sequential.name in {"better", "worse"}:
        return sequential

    # The final samples already leave out periods with an undeclared split, so that check is not repeated.
    final = _Analysis(metric, replace(stats, declared=None), stats.final, final_criteria, context).judge()
    is_more_conclusive = sequential.name == "open" or final.name in {"better", "worse"}
    return final._replace(is_final=True) if is_more_conclusive else sequential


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
            self._check_early_events,
            self._check_usable,
            self._check_omitted_answer,
            self._check_recount,
            self._check_harm,
            self._check_margin,
            self._check_scale,
            self._check_values,
            self._check_comparable,
            self._check_missing_data,
            self._check_omitted_zeros,
            self._check_stopped_source,
            self._check_sample_size,
            self._check_inconclusive,
            self._check_refusals,
            self._check_robustness,
        )
        for check in checks:
            if verdict := check():
                return verdict
        return self._verdict(self._comparison.finding, "interval")

    def _check_early_events(self) -> MetricVerdict | None:
        """Leave the metric open if its events seem to be dated too early, unless it shows harm even so."""
        is_doubted = self.context.is_comparable and has_early_events(self.metric, self.stats, self.criteria)
        return self._verdict("open", "early_events") if is_doubted and self._comparison.finding != "worse" else None

    def _check_usable(self) -> MetricVerdict | None:
        """Leave the metric open if an import guessed its meaning, or if its source gives no usable value."""
        if self.context.is_guessed:
            return self._verdict("open", "guessed")
        return self._verdict("open", "unusable_source") if self.stats.coverage.problem else None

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
        """Return `unfit` if only the recount shows harm, or if dropped events explain all of the harm.

        A doubted request never excuses harm, because it may really be one request.
        """
        if self._recount is None or not self.context.is_comparable:
            return None
        if self._comparison.finding == "worse":
            is_explained = self._recount.finding != "worse" and not looks_worse(self._recount, self.metric)
            is_changed = self.context.has_dropped_events and is_explained
        else:
            is_changed = self._recount.finding == "worse"
        return self._verdict("unfit", "doubted_ids") if is_changed else None

    def _check_harm(self) -> MetricVerdict | None:
        """Return `worse` if the interval shows harm.

        If one variation's units leave sooner (attrition), the mean per unit must show the harm too.
        """
        if self._comparison.finding != "worse" or not self.context.is_comparable:
            return None
        if self._per_unit_finding not in {None, "worse"}:
            return self._verdict("open", "attrition")
        return self._interval_verdict()

    def _check_margin(self) -> MetricVerdict | None:
        """Return `unfit` if the flag file's margin is so wide that any candidate would pass."""
        return self._verdict("unfit", "unusable_margin") if margin_problem(self.metric) else None

    def _check_scale(self) -> MetricVerdict | None:
        """Return `unfit` if a yes-or-no metric gets grades, which all count as a yes."""
        return self._verdict("unfit", "scale") if self.stats.reads_scale else None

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

    def _check_robustness(self) -> MetricVerdict | None:
        """Downgrade a good finding that depends on one customer, an outage, an undeclared split, attrition or IDs.

        The comparison is repeated without each of these, and the weakest finding counts. For example, `better` becomes
        `as_good` if it is only that without the largest customer. Any weaker finding gives `open`, never `worse`.
        """
        alternatives = [
            MetricVerdict(others.finding, "dominant", self._comparison, dominant=dominant, without_dominant=others)
            for dominant, others in self._without_dominants
        ]
        subsets: dict[VerdictCause, SamplePair | None] = {
            "undeclared_split": self.stats.declared,
            "outage": self.stats.without_outages,
        }
        for cause, pair in subsets.items():
            if pair is not None:
                alternatives.append(self._verdict(compare(pair, self.metric, self.criteria).finding, cause))
        if self._per_unit_finding:
            alternatives.append(self._verdict(self._per_unit_finding, "attrition"))
        if self._recount:
            alternatives.append(self._verdict(self._recount.finding, "doubted_ids"))

        rank = _FINDINGS_WORST_FIRST.index
        weakest = min(alternatives, key=lambda verdict: rank(verdict.name), default=None)
        if weakest is None or rank(weakest.name) >= rank(self._comparison.finding):
            return None
        return weakest if weakest.name == "as_good" else weakest._replace(name="open")

    def excuse_outage(self, verdict: MetricVerdict) -> MetricVerdict | None:
        """Return a good verdict if only control's outage prevents it. This is the reverse of `_check_robustness`.

        Failed requests are cheap and fast, so an outage must not make control the harder one to match. But it
        excuses no harm that the candidate did meanwhile: all of the candidate's traffic must match the healthy control.
        """
        if _may_worsen_with_fewer_events(self.metric):
            return None

        is_held_by_interval = verdict.cause == "interval" and verdict.name not in GOOD_VERDICTS
        if not (is_held_by_interval and self.context.has_only_control_failed and self.stats.without_outages):
            return None
        healthy = replace(self, pair=self.stats.without_outages).judge()
        all_traffic = self.stats.without_outages._replace(candidate=self.pair.candidate)
        findings = (healthy.name, compare(all_traffic, self.metric, self.criteria).finding)
        is_excused = all(name in GOOD_VERDICTS for name in findings) and self._failures_explain(healthy.comparison)
        return healthy._replace(cause="outage") if is_excused else None

    def _failures_explain(self, healthy: MetricComparison) -> bool:
        """Return whether control's failures explain why its value is lower with the outage than without.

        If 9% of its units had a failure, they explain $0.91 against $1. At $0.78, its answers were cheaper too.
        """
        with_outage = self._comparison.pair.control.summary
        without_outage = healthy.pair.control.summary
        if with_outage is None or without_outage is None:
            return False
        explained = self.context.control_failed_share * abs(without_outage.value)
        unexplained = without_outage.value - with_outage.value - explained
        return unexplained <= MAX_HIDDEN_MARGIN_SHARE * healthy.absolute_margin

    def _interval_verdict(self) -> MetricVerdict:
        """Use the interval's finding as the verdict.

        If leaving out one dominant unit or customer would give a good verdict, the result names that unit or customer.
        """
        decisive = (dominant for dominant, others in self._without_dominants if others.finding in GOOD_VERDICTS)
        return MetricVerdict(self._comparison.finding, "interval", self._comparison, dominant=next(decisive, None))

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
    def _recount(self) -> MetricComparison | None:
        """The comparison with doubted IDs overruled; None if no ID is doubted."""
        return compare_recount(self.stats, self.metric, self.criteria, is_harmed=self._comparison.finding == "worse")

    @cached_property
    def _per_unit_finding(self) -> IntervalFinding | None:
        """The finding for the mean per unit; None unless attrition may bias a metric of single events."""
        return compare(self.stats.per_unit, self.metric, self.criteria).finding if self.stats.per_unit else None

    @cached_property
    def _without_dominants(self) -> list[tuple[InfluentialUnit, MetricComparison]]:
        """The comparison without each influential unit or customer, where enough units remain for a finding."""
        comparisons = (
            (dominant, compare(dominant.others, self.metric, self.criteria)) for dominant in self.stats.dominant_units
        )
        return [(dominant, comparison) for dominant, comparison in comparisons if comparison.has_enough]


def _may_worsen_with_fewer_events(metric: Metric | RatioMetric) -> bool:
    """Return whether control's value without 3 of 7 days could be too easy to match.

    Its revenue would be lower, and its shortest wait longer. More of its units would get the penalty `missing: 60`.
    """
    return metric.goal == "increase" or any(
        aggregate_traits(part.aggregate).reduction.trend == "falls" or part.missing for part in metric.parts
    )
