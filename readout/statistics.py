"""The intervals and tests of a readout, and how they share its error rate. docs/statistics.md explains them."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import Final, NamedTuple

from contracts.comparison import Arm, boundary, uncertainty
from contracts.flags import Role

SPLIT_LEVEL: Final = 0.01
"""Below this p-value, a split is a sample ratio mismatch: a Bayes factor above 100."""

BALANCE_LEVEL: Final = 0.005

_RUNG: Final = 0.25
RUNGS: Final = tuple(step * _RUNG for step in range(-32, 33))
"""The standard errors at which a sample keeps the confidence limits of a quantile."""


@dataclass(frozen=True, slots=True)
class Level:
    """How sure an interval is."""

    alpha: float
    """Its two-sided error rate."""
    tuned_to: int | None = None
    """For a sequential test, the units at which it is narrowest; None for a single look."""

    def errors(self, units: int) -> float:
        """Return half the width of the interval in standard errors."""
        if self.tuned_to is None:
            return NormalDist().inv_cdf(1 - self.alpha / 2)
        return boundary(units, self.tuned_to, self.alpha)


LIKELY: Final = Level(0.1)
"""Of harm for which a canary waits. That costs a day at most, so it need not be sure."""


@dataclass(frozen=True, slots=True)
class Budget:
    """The error rates of a readout. Those of a `Level` with `tuned_to` hold over any number of looks."""

    candidates: int
    metrics: int
    tuned_to: int
    has_planned_end: bool = False
    """Whether the test gets a final analysis."""
    is_equal: bool = False
    """Whether all metrics share 4% equally, as in version 0.1.0."""

    def metric(self, role: Role) -> Level:
        """Give the primary metric most of the budget, which saves a fifth of the units."""
        if self.is_equal:
            return self._shared(0.04, self.metrics)
        if role == "primary":
            return self._shared(0.025)
        return self._shared(0.02, self.metrics - 1)

    def deciding(self, role: Role, *, is_final: bool = False) -> Level:
        """Return the level that a good verdict needs. Only a guardrail's bad end has to be within its margin."""
        if role == "guardrail":
            return self.final_guardrail_limit if is_final else self.guardrail_limit
        return self.final if is_final else self.metric(role)

    @property
    def final(self) -> Level:
        """Of the one analysis of the primary metric at the planned end of the test."""
        return Level(0.015 / max(self.candidates, 1))

    @property
    def guardrail_limit(self) -> Level:
        """Of the bad end of a guardrail's interval: 5%, one-sided, less what the final analysis gets.

        Guardrails do not share it, since all must be within their margins (an intersection-union test): Berger,
        "Multiparameter hypothesis testing and acceptance sampling", Technometrics 24 (1982).
        """
        return self._shared(0.04 if self.has_planned_end else 0.1)

    @property
    def final_guardrail_limit(self) -> Level:
        """The same in the final analysis: 3%, one-sided."""
        return Level(0.06 / max(self.candidates, 1))

    def segments(self, comparisons: int) -> Level:
        return self._shared(0.01, comparisons)

    def segments_in_one_look(self, comparisons: int) -> Level:
        """Give segments their error rate in each look. This can only hold a release, which a later look may undo."""
        return Level(self.segments(comparisons).alpha)

    def calls(self, comparisons: int = 1) -> Level:
        """Of failed calls, and of the thresholds of rollback rules."""
        return self._shared(0.01, comparisons)

    def recent(self, metrics: int) -> Level:
        """3.5 standard errors for one metric and 3.9 for five: under 1% false alarms in 14 daily looks."""
        return Level(0.00046 / max(metrics * self.candidates, 1))

    def _shared(self, alpha: float, comparisons: int = 1) -> Level:
        return Level(alpha / max(comparisons, 1) / max(self.candidates, 1), self.tuned_to)


class Reach(NamedTuple):
    """An estimate, and how far below and above it the true value may be."""

    value: float
    down: float
    up: float


@dataclass(frozen=True, slots=True)
class Interval:
    """An estimate with its confidence limits."""

    estimate: float
    low: float
    high: float

    def towards(self, goal: str) -> "Interval":
        """Return the interval as an improvement, whose `low` is the worst case."""
        return self if goal == "increase" else Interval(-self.estimate, -self.high, -self.low)


@dataclass(frozen=True, slots=True)
class Effect:
    """A candidate against control."""

    absolute: Interval
    relative: Interval | None
    """As a share of control; None if control may be 0."""


def mean_reaches(control: Arm, candidate: Arm, errors: float, rare: float = 0.0) -> tuple[Reach, Reach]:
    """Return how far two means may be off; `contracts.comparison.uncertainty` explains the arguments."""
    of_control, of_candidate = map(math.sqrt, uncertainty(control, candidate, errors, rare))
    return Reach(control.value, of_control, of_control), Reach(candidate.value, of_candidate, of_candidate)


def quantile_reach(ladder: Sequence[float], errors: float) -> Reach:
    """Return how far a quantile may be off. It takes the next rung outwards, because a quantile may jump."""
    middle = len(ladder) // 2
    steps = min(math.ceil(errors / _RUNG), middle)
    return Reach(ladder[middle], ladder[middle] - ladder[middle - steps], ladder[middle + steps] - ladder[middle])


def effect_of(control: Reach, candidate: Reach) -> Effect:
    """Combine the limits of two arms, which may be asymmetric.

    The method of variance estimates recovery: Zou and Donner, "Construction of confidence limits about effect
    measures", Statistics in Medicine 27 (2008). With symmetric limits, the relative interval is Fieller's. It leaves
    out "no change" exactly where the absolute one does.
    """
    difference = candidate.value - control.value
    low = difference - math.hypot(control.up, candidate.down)
    high = difference + math.hypot(control.down, candidate.up)
    absolute = Interval(difference, low, high)
    if abs(control.value) <= max(control.down, control.up):
        return Effect(absolute, None)

    relative_low, _ = _fieller(control.value, control.up, candidate.value, candidate.down)
    _, relative_high = _fieller(control.value, control.down, candidate.value, candidate.up)
    return Effect(absolute, Interval(difference / abs(control.value), relative_low, relative_high))


def split_p_value(counts: Sequence[int], shares: Sequence[float], concentration: float = 1_000) -> float:
    """Return how surprising the counts are under these shares; below `SPLIT_LEVEL` the split is not as intended.

    The inverse of a Bayes factor against a Dirichlet prior around the shares, which holds at every look at once:
    Lindon and Malek, "Anytime-valid inference for multinomial count data", arXiv 2011.03567.
    """
    prior = [concentration * share for share in shares]
    log_bayes_factor = (
        _log_beta([a + count for a, count in zip(prior, counts, strict=True)])
        - _log_beta(prior)
        - sum(count * math.log(share) for count, share in zip(counts, shares, strict=True))
    )
    return math.exp(min(0.0, -log_bayes_factor))


def differ(marked: Sequence[int], units: Sequence[int], level: float = SPLIT_LEVEL) -> bool:
    """Return whether the share of marked units differs between variations.

    Among all marked units, each variation has its share of all units, unless it marks more or fewer than the others.
    The rarer of marked and unmarked units are counted, so that the shares hardly move as units are drawn.
    """
    if 2 * sum(marked) > sum(units):
        marked = [count - some for count, some in zip(units, marked, strict=True)]
    return uneven(marked, units, level)


def uneven(counts: Sequence[int], units: Sequence[int], level: float = SPLIT_LEVEL) -> bool:
    """Return whether a variation has more or fewer of something than its share of the units."""
    total = sum(units)
    if not total:
        return False
    found = [some for some, count in zip(counts, units, strict=True) if count]
    shares = [count / total for count in units if count]
    return split_p_value(found, shares, concentration=10) < level


def _fieller(control: float, control_reach: float, candidate: float, candidate_reach: float) -> tuple[float, float]:
    """Return the limits of the change as a share of control."""
    certain = control**2 - control_reach**2
    middle = math.copysign(1, control) * (control * (candidate - control) + control_reach**2) / certain
    reach = math.sqrt(control_reach**2 * candidate**2 + candidate_reach**2 * certain) / certain
    return middle - reach, middle + reach


def _log_beta(parameters: Sequence[float]) -> float:
    return sum(map(math.lgamma, parameters)) - math.lgamma(sum(parameters))
