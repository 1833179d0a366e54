"""Judges one metric of a candidate.

A sequence of checks, called guards, looks for problems such as missing values. The first guard that applies gives the
final verdict and its cause.
"""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Literal, NamedTuple, get_args

from contracts.flags import Metric, RatioMetric, margin_problem
from readout.decide.comparison import ComparisonCriteria, IntervalFinding, MetricComparison, compare
from readout.decide.missing_data import MissingData
from readout.decide.silences import SilentSubgroup, find_silence
from readout.observed import EMPTY_SAMPLE, InfluentialUnit, MetricStats, SamplePair
from readout.result import GOOD_VERDICTS, Verdict
from readout.thresholds import (
    COMPLETE_SHARE,
    MAX_HIDDEN_MARGIN_SHARE,
    MAX_VALUE_GAP,
    MIN_CONTRAST,
    MIN_UNITS_FOR_ABSENCE,
)
from unit_metrics.population.cohort import ControlAndCandidate

VerdictCause = Literal[
    "guessed",
    "unusable_source",
    "unusable_margin",
    "lost_field",
    "no_values",
    "only_yes",
    "not_comparable",
    "shortfall",
    "stopped_source",
    "too_few",
    "diluted",
    "refusals",
    "undeclared_split",
    "dominant",
    "attrition",
    "interval",
]
"""The cause of a verdict."""

_FINDINGS: Final = get_args(IntervalFinding)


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


class ExplainedVerdict(NamedTuple):
    """A verdict, its cause, and the details of that cause."""

    verdict: Verdict
    cause: VerdictCause
    missing_data: MissingData | None = None
    dominant: InfluentialUnit | None = None
    silence: SilentSubgroup | None = None


class MetricJudgement(NamedTuple):
    """A metric's verdict with its cause (`ruling`), and the comparison on which the verdict is based."""

    ruling: ExplainedVerdict
    comparison: MetricComparison
    is_final: bool = False
    """Whether the comparison is the final analysis."""
    without_dominant: MetricComparison | None = None
    """The comparison after leaving out a dominant unit. Set only if that comparison caused the verdict."""

    @property
    def possible_loss(self) -> float | None:
        """How much worse the candidate could still be, in the unit of the margin."""
        return self._deciding_comparison.loss

    @property
    def is_inconclusive(self) -> bool:
        """Whether the verdict is open only because an interval is too wide."""
        return self.ruling.cause in {"interval", "dominant"} and self._deciding_comparison.finding == "open"

    @property
    def _deciding_comparison(self) -> MetricComparison:
        others = self.without_dominant
        return others if others and others.margin == self.comparison.margin else self.comparison


def judge(
    metric: Metric | RatioMetric,
    stats: MetricStats,
    criteria: ComparisonCriteria,
    circumstances: VerdictContext = VerdictContext(),
    final: ComparisonCriteria | None = None,
) -> MetricJudgement:
    """Judge a metric by the sequential test, or by the final analysis if that is due and is more conclusive."""
    # Show no values for an unusable source: its few matching rows, and the default zeros, would mislead.
    pair = ControlAndCandidate(EMPTY_SAMPLE, EMPTY_SAMPLE) if stats.coverage.problem else stats.overall
    sequential = _Analysis(metric, stats, pair, criteria, circumstances).judge()
    verdict = sequential.ruling.verdict
    if final is None or stats.final is None or stats.coverage.problem or verdict in {"better", "worse"}:
        return sequential

    at_end = _Analysis(metric, replace(stats, declared=None), stats.final, final, circumstances).judge()
    decides = verdict == "open" or at_end.ruling.verdict in {"better", "worse"}
    return at_end._replace(is_final=True) if decides else sequential


@dataclass(frozen=True)
class _Analysis:
    """One analysis of a metric. Each guard returns a verdict, or None to leave the decision to the next guard."""

    metric: Metric | RatioMetric
    stats: MetricStats
    pair: SamplePair
    criteria: ComparisonCriteria
    circumstances: VerdictContext

    def judge(self) -> MetricJudgement:
        guards = (
            self._unusable,
            self._harm,
            self._unusable_margin,
            self._no_values,
            self._not_comparable,
            self._missing_data,
            self._stopped_source,
            self._too_few,
            self._inconclusive,
            self._refusals,
            self._not_robust,
        )
        ruling = next(
            filter(None, (guard() for guard in guards)), ExplainedVerdict(self._comparison.finding, "interval")
        )
        if ruling.cause == "dominant":
            others = next(others for dominant, others in self._without_dominants if dominant is ruling.dominant)
            return MetricJudgement(ruling, self._comparison, without_dominant=others)
        return MetricJudgement(ruling, self._comparison)

    def _unusable(self) -> ExplainedVerdict | None:
        if self.circumstances.is_guessed:
            return ExplainedVerdict("open", "guessed")
        return ExplainedVerdict("open", "unusable_source") if self.stats.coverage.problem else None

    def _harm(self) -> ExplainedVerdict | None:
        if self._comparison.finding != "worse" or not self.circumstances.is_comparable:
            return None
        if self._per_unit_finding not in {None, "worse"}:
            return ExplainedVerdict("open", "attrition")
        return self._with_dominant("worse")

    def _unusable_margin(self) -> ExplainedVerdict | None:
        return ExplainedVerdict("unfit", "unusable_margin") if margin_problem(self.metric) else None

    def _no_values(self) -> ExplainedVerdict | None:
        """Check for values that all variations lack."""
        valued = [(sample.arm, sample.known) for sample in self.pair if sample.arm]
        if self.stats.coverage.lacks_field and self.stats.coverage.has_tail:
            return ExplainedVerdict("unfit", "lost_field")

        is_overdue = (
            self.circumstances.has_waited and sum(sample.units for sample in self.pair) >= MIN_UNITS_FOR_ABSENCE
        )
        if self.stats.coverage.lacks_field or (not valued and is_overdue):
            return ExplainedVerdict("unfit", "no_values")

        is_always_yes = self.metric.kind == "proportion" and all(arm.value == 1 for arm, _ in valued)
        is_incomplete = any(known < COMPLETE_SHARE for _, known in valued)
        if is_always_yes and is_incomplete and sum(arm.count for arm, _ in valued) >= MIN_UNITS_FOR_ABSENCE:
            return ExplainedVerdict("unfit", "only_yes")  # as if a service left out `false`
        return None

    def _not_comparable(self) -> ExplainedVerdict | None:
        return None if self.circumstances.is_comparable else ExplainedVerdict("too_few", "not_comparable")

    def _missing_data(self) -> ExplainedVerdict | None:
        """Check for values that one variation lacks.

        `better` and `as_good` are not overruled, because the comparison already assumed the worst case for these
        values.
        """
        comparison = self._comparison
        goal = self.metric.goal
        if comparison.finding in GOOD_VERDICTS:
            return None
        for missing in sorted(comparison.missing_data, key=lambda missing: -missing.gap):
            hides_margin = missing.max_favourable_bias(goal) > MAX_HIDDEN_MARGIN_SHARE * comparison.absolute_margin
            hides_harm = missing.max_adverse_bias(goal) > MAX_HIDDEN_MARGIN_SHARE * comparison.absolute_margin
            if hides_margin or (missing.gap > MAX_VALUE_GAP and (missing.is_of_candidate or hides_harm)):
                return ExplainedVerdict("unfit", "shortfall", missing)
        return None

    def _stopped_source(self) -> ExplainedVerdict | None:
        if self.stats.coverage.stop:
            return ExplainedVerdict("unfit", "stopped_source")
        silence = find_silence(self.metric, self.stats)
        return ExplainedVerdict("unfit", "stopped_source", silence=silence) if silence else None

    def _too_few(self) -> ExplainedVerdict | None:
        has_enough = self._comparison.has_enough and self.circumstances.has_minimum_units
        return None if has_enough else ExplainedVerdict("too_few", "too_few")

    def _inconclusive(self) -> ExplainedVerdict | None:
        if self._comparison.finding != "open":
            return None
        is_diluted = (
            self.criteria.contrast < MIN_CONTRAST or self._comparison.hidden_loss > self._comparison.absolute_margin
        )
        return ExplainedVerdict("open", "diluted") if is_diluted else self._with_dominant("open")

    def _refusals(self) -> ExplainedVerdict | None:
        """Check for unequal refusals: the remaining records may be biased in the candidate's favour."""
        return ExplainedVerdict("open", "refusals") if self.circumstances.has_unequal_refusals else None

    def _not_robust(self) -> ExplainedVerdict | None:
        """Downgrade a good finding that depends on an undeclared split, on one unit or customer, or on attrition."""
        rulings = [
            ExplainedVerdict(others.finding, "dominant", dominant=dominant)
            for dominant, others in self._without_dominants
        ]
        if self.stats.declared is not None:
            rulings.append(
                ExplainedVerdict(compare(self.stats.declared, self.metric, self.criteria).finding, "undeclared_split")
            )
        if self._per_unit_finding:
            rulings.append(ExplainedVerdict(self._per_unit_finding, "attrition"))

        weakest = min(rulings, key=lambda ruling: _FINDINGS.index(ruling.verdict), default=None)
        if weakest is None or _FINDINGS.index(weakest.verdict) >= _FINDINGS.index(self._comparison.finding):
            return None
        return weakest if weakest.verdict == "as_good" else weakest._replace(verdict="open")

    def _with_dominant(self, finding: IntervalFinding) -> ExplainedVerdict:
        """Use the interval's result as the verdict.

        If leaving out one dominant unit or customer would give a good verdict, the result names that unit or customer.
        """
        decisive = (dominant for dominant, others in self._without_dominants if others.finding in GOOD_VERDICTS)
        return ExplainedVerdict(finding, "interval", dominant=next(decisive, None))

    @cached_property
    def _comparison(self) -> MetricComparison:
        return compare(self.pair, self.metric, self.criteria)

    @cached_property
    def _per_unit_finding(self) -> IntervalFinding | None:
        return compare(self.stats.per_unit, self.metric, self.criteria).finding if self.stats.per_unit else None

    @cached_property
    def _without_dominants(self) -> list[tuple[InfluentialUnit, MetricComparison]]:
        """The comparison without each influential unit or customer, where enough units remain for a finding."""
        comparisons = (
            (dominant, compare(dominant.others, self.metric, self.criteria)) for dominant in self.stats.dominants
        )
        return [(dominant, comparison) for dominant, comparison in comparisons if comparison.has_enough]
