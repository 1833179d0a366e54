"""Judges one metric of a candidate. The first guard that applies gives the verdict and its cause, for good."""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Literal, NamedTuple, get_args

from contracts.flags import Metric, Ratio
from readout.comparison import Comparison, Finding, Standard, compare
from readout.observed import NOTHING, Dominant, MetricSeen, Pair
from readout.result import GOOD, Verdict
from readout.shortfalls import Shortfall
from readout.silences import Silence, find_silence
from readout.thresholds import COMPLETE_SHARE, HIDDEN_MARGIN, LEAST_CONTRAST, MANY, VALUE_GAP
from unit_metrics.population.cohort import Both

Ground = Literal[
    "guessed",
    "unusable_source",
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
    "interval",
]
"""The cause of a verdict."""

_FINDINGS: Final = get_args(Finding)


@dataclass(frozen=True, slots=True)
class Circumstances:
    """What holds for all metrics of a candidate. Harm is reported as soon as it shows; only a good verdict waits."""

    is_comparable: bool = True
    """Whether a difference says anything about the candidate."""
    has_minimum_units: bool = True
    has_unequal_refusals: bool = False
    has_waited: bool = False
    """Whether units have come for longer than a source may be behind."""
    is_guessed: bool = False
    """Whether an import has guessed which variation is control, or what a metric means."""


class Ruling(NamedTuple):
    """A verdict, its cause, and the details of that cause."""

    verdict: Verdict
    ground: Ground
    shortfall: Shortfall | None = None
    dominant: Dominant | None = None
    silence: Silence | None = None


class Judgement(NamedTuple):
    """The ruling on a metric, and the comparison that it is about."""

    ruling: Ruling
    comparison: Comparison
    is_final: bool = False
    """Whether that is the final analysis."""


def judge(
    metric: Metric | Ratio,
    seen: MetricSeen,
    standard: Standard,
    circumstances: Circumstances = Circumstances(),
    final: Standard | None = None,
) -> Judgement:
    """Judge a metric by the sequential test, or by the final analysis if that is due and shows more."""
    # What little joins of an unusable source, or counts as 0, would mislead.
    pair = Both(NOTHING, NOTHING) if seen.coverage.problem else seen.overall
    sequential = _Analysis(metric, seen, pair, standard, circumstances).judge()
    verdict = sequential.ruling.verdict
    if final is None or seen.final is None or seen.coverage.problem or verdict in {"better", "worse"}:
        return sequential

    at_end = _Analysis(metric, replace(seen, declared=None), seen.final, final, circumstances).judge()
    if metric.role == "primary":
        decides = verdict == "open" or at_end.ruling.verdict in {"better", "worse"}
    else:
        decides = verdict == "open" and at_end.ruling.verdict == "as_good"
    return at_end._replace(is_final=True) if decides else sequential


@dataclass(frozen=True)
class _Analysis:
    """One look at a metric. Each guard returns a ruling, or None to pass."""

    metric: Metric | Ratio
    seen: MetricSeen
    pair: Pair
    standard: Standard
    circumstances: Circumstances

    def judge(self) -> Judgement:
        guards = (
            self._unusable,
            self._harm,
            self._no_values,
            self._not_comparable,
            self._shortfall,
            self._stopped_source,
            self._too_few,
            self._undecided,
            self._refusals,
            self._weaker_without_some,
        )
        ruling = next(filter(None, (guard() for guard in guards)), Ruling(self._comparison.finding, "interval"))
        return Judgement(ruling, self._comparison)

    def _unusable(self) -> Ruling | None:
        if self.circumstances.is_guessed:
            return Ruling("open", "guessed")
        return Ruling("open", "unusable_source") if self.seen.coverage.problem else None

    def _harm(self) -> Ruling | None:
        if self._comparison.finding != "worse" or not self.circumstances.is_comparable:
            return None
        return self._with_dominant("worse")

    def _no_values(self) -> Ruling | None:
        """Rule on values that all variations lack."""
        valued = [(sample.arm, sample.known) for sample in self.pair if sample.arm]
        if self.seen.coverage.lacks_field and self.seen.coverage.has_tail:
            return Ruling("unfit", "lost_field")

        is_overdue = self.circumstances.has_waited and sum(sample.units for sample in self.pair) >= MANY
        if self.seen.coverage.lacks_field or (not valued and is_overdue):
            return Ruling("unfit", "no_values")

        is_always_yes = self.metric.kind == "proportion" and all(arm.value == 1 for arm, _ in valued)
        is_incomplete = any(known < COMPLETE_SHARE for _, known in valued)
        if is_always_yes and is_incomplete and sum(arm.count for arm, _ in valued) >= MANY:
            return Ruling("unfit", "only_yes")  # as if a service left out `false`
        return None

    def _not_comparable(self) -> Ruling | None:
        return None if self.circumstances.is_comparable else Ruling("too_few", "not_comparable")

    def _shortfall(self) -> Ruling | None:
        """Rule on values that one variation lacks. A good finding has survived their worst case, and stands."""
        comparison, goal = self._comparison, self.metric.goal
        if comparison.finding in GOOD:
            return None
        for shortfall in sorted(comparison.shortfalls, key=lambda shortfall: -shortfall.gap):
            hides_margin = shortfall.flattery(goal) > HIDDEN_MARGIN * comparison.allowed
            hides_harm = shortfall.detraction(goal) > HIDDEN_MARGIN * comparison.allowed
            if hides_margin or (shortfall.gap > VALUE_GAP and (shortfall.is_of_candidate or hides_harm)):
                return Ruling("unfit", "shortfall", shortfall)
        return None

    def _stopped_source(self) -> Ruling | None:
        if self.seen.coverage.stop:
            return Ruling("unfit", "stopped_source")
        silence = find_silence(self.metric, self.seen)
        return Ruling("unfit", "stopped_source", silence=silence) if silence else None

    def _too_few(self) -> Ruling | None:
        has_enough = self._comparison.has_enough and self.circumstances.has_minimum_units
        return None if has_enough else Ruling("too_few", "too_few")

    def _undecided(self) -> Ruling | None:
        if self._comparison.finding != "open":
            return None
        is_diluted = self.standard.contrast < LEAST_CONTRAST or self._comparison.hidden > self._comparison.allowed
        return Ruling("open", "diluted") if is_diluted else self._with_dominant("open")

    def _refusals(self) -> Ruling | None:
        """Rule on refused records: those that remain may flatter the candidate."""
        return Ruling("open", "refusals") if self.circumstances.has_unequal_refusals else None

    def _weaker_without_some(self) -> Ruling | None:
        """Rule on a good finding that rests on periods with an undeclared split, or on one unit or customer."""
        rulings = [Ruling(finding, "dominant", dominant=dominant) for dominant, finding in self._without_dominants]
        if self.seen.declared is not None:
            rulings.append(Ruling(compare(self.seen.declared, self.metric, self.standard).finding, "undeclared_split"))

        weakest = min(rulings, key=lambda ruling: _FINDINGS.index(ruling.verdict), default=None)
        if weakest is None or _FINDINGS.index(weakest.verdict) >= _FINDINGS.index(self._comparison.finding):
            return None
        return weakest if weakest.verdict == "as_good" else weakest._replace(verdict="open")

    def _with_dominant(self, finding: Finding) -> Ruling:
        """Return the finding as the verdict, and name a unit or customer without which the metric would be good."""
        dominant = next((dominant for dominant, without in self._without_dominants if without in GOOD), None)
        return Ruling(finding, "interval", dominant=dominant)

    @cached_property
    def _comparison(self) -> Comparison:
        return compare(self.pair, self.metric, self.standard)

    @cached_property
    def _without_dominants(self) -> list[tuple[Dominant, Finding]]:
        """The finding without each dominant unit or customer, where enough units remain for one."""
        comparisons = ((each, compare(each.others, self.metric, self.standard)) for each in self.seen.dominants)
        return [(dominant, comparison.finding) for dominant, comparison in comparisons if comparison.has_enough]
