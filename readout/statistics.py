"""The intervals and tests of a readout, and how they share its error rate. docs/statistics.md explains them."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import Final, NamedTuple

from contracts.flags import Role
from contracts.metrics.intervals import SummaryStats, sequential_boundary, squared_error_margins

SPLIT_LEVEL: Final = 0.01
"""Below this p-value, a split is a sample ratio mismatch: a Bayes factor above 100."""

_NEAR_RATES: Final = 10
ANY_RATES: Final = 2
"""Concentrations for `split_p_value`. Each keeps the error rate; a lower one finds 12 against 0 sooner."""

BALANCE_LEVEL: Final = 0.005

_RUNG: Final = 0.25
RUNGS: Final = tuple(step * _RUNG for step in range(-32, 33))
"""The numbers of standard errors, from -8 to 8, for which a sample stores a quantile's confidence limits."""


@dataclass(frozen=True, slots=True)
class ConfidenceLevel:
    """The confidence level of an interval, for a sequential test or a single look."""

    alpha: float
    """The two-sided error rate."""
    tuned_to: int | None = None
    """For a sequential test, the number of units at which the interval is tightest; None for a single look."""

    def critical_value(self, units: int) -> float:
        """Return half the width of the interval in standard errors."""
        if self.tuned_to is None:
            return NormalDist().inv_cdf(1 - self.alpha / 2)
        return sequential_boundary(units, self.tuned_to, self.alpha)


CANARY_HARM_LEVEL: Final = ConfidenceLevel(0.1)
"""The level at which a canary waits because of possible harm. It is lenient, since waiting costs a day at most."""

UNUSABLE_LEVEL: Final = ConfidenceLevel(0.02)
"""The level at which a release waits because of unusable answers. At 10%, up to 4.5% of healthy canaries waited."""

FAR_WORSE_LEVEL: Final = ConfidenceLevel(0.01)
"""The level at which a provisional value is far worse. It is lenient, since the whole interval must be far off."""

SPAN_LEVEL: Final = ConfidenceLevel(0.05)
"""The level of the effect on a single day or week. These intervals alone never hold a candidate."""

CUSTOMER_LEVEL: Final = ConfidenceLevel(0.05)
"""The level at which leaving out a large customer must lower an effect, before the readout asks about that customer."""

ATTRITION_LEVEL: Final = ConfidenceLevel(0.1)
"""The level of the test whether one variation's units leave sooner.

It is lenient, because a positive result only adds a second comparison.
"""


@dataclass(frozen=True, slots=True)
class ErrorBudget:
    """Divides the error rate of a readout among its tests, by a weighted Bonferroni correction.

    For example, with one candidate and five metrics, the primary metric gets 2.5%, and each other metric 0.5%. A second
    candidate halves both rates. A level with `tuned_to` is sequential: it holds over any number of looks.
    """

    candidates: int
    metrics: int
    tuned_to: int
    has_planned_end: bool = False
    """Whether the test gets a final analysis."""

    def metric(self, role: Role) -> ConfidenceLevel:
        """Return the confidence level for a metric with this role.

        The primary metric gets most of the error budget, so it needs a fifth fewer units than with equal shares.
        """
        if role == "primary":
            return self._divide(0.025)
        return self._divide(0.02, self.metrics - 1)

    def deciding(self, role: Role, *, is_final: bool = False) -> ConfidenceLevel:
        """Return the confidence level that a good verdict needs.

        A guardrail's test is one-sided: only the harmful end of its interval must be within the margin.
        """
        if role == "guardrail":
            return self.final_guardrail_limit if is_final else self.guardrail_limit
        return self.final if is_final else self.metric(role)

    @property
    def final(self) -> ConfidenceLevel:
        """The level of the single analysis of the primary metric at the planned end of the test.

        Together with the sequential test's 2.5%, the total error rate is under 5% rather than 6%. Both analyses often
        err in the same experiments, and an experiment that ends uses only part of its sequential budget.
        `benchmarks.error_rates.decisions` measures the total.
        """
        return ConfidenceLevel(0.035 / max(self.candidates, 1))

    @property
    def guardrail_limit(self) -> ConfidenceLevel:
        """The level of the harmful end of a guardrail's interval: 5%, one-sided, or 2% before a final analysis.

        Candidates share this error rate, but guardrails do not, because all of them must be within their margins (an
        intersection-union test): Berger, "Multiparameter hypothesis testing and acceptance sampling", Technometrics 24
        (1982).
        """
        two_sided_rate = 0.04 if self.has_planned_end else 0.1
        return self._divide(two_sided_rate)

    @property
    def final_guardrail_limit(self) -> ConfidenceLevel:
        """The level at which the final analysis passes or fails a guardrail: 4%, one-sided. See `final`."""
        return ConfidenceLevel(0.08 / max(self.candidates, 1))

    def segments(self, comparisons: int) -> ConfidenceLevel:
        """Return the level for each of this many comparisons of segments, which share an error rate of 1%."""
        return self._divide(0.01, comparisons)

    def segment_difference(self, role: Role, comparisons: int) -> ConfidenceLevel:
        """Return the confidence level for testing whether a segment's effect is worse than the overall effect.

        `comparisons` is the number of such tests for all metrics with this role.

        A false alarm holds a candidate back in at most 5% of looks: 4% for the primary metric and 1% for all
        guardrails, one-sided. That is 2.65 standard errors for ten segments of the primary metric.
        """
        return ConfidenceLevel((0.08 if role == "primary" else 0.02) / max(comparisons, 1))

    def calls(self, comparisons: int = 1) -> ConfidenceLevel:
        """Return the level for failed calls, for return visits, and for the thresholds of rollback rules."""
        return self._divide(0.01, comparisons)

    def change(self, metrics: int) -> ConfidenceLevel:
        """Return the level for telling whether an effect has changed, by calendar time or since entry.

        That is 3.1 standard errors for one metric. The latest days move with each look, so no sequential test applies.
        `benchmarks.error_rates.over_time` measures the error rate of daily looks, which must be under 5%.
        """
        return ConfidenceLevel(0.002 / max(metrics * self.candidates, 1))

    def recent(self, metrics: int) -> ConfidenceLevel:
        """Return the level for recent traffic or later visits. Each gives under 1% false alarms in 14 daily looks.

        That is 3.5 standard errors for one metric, and 3.9 for five metrics.
        """
        return ConfidenceLevel(0.00046 / max(metrics * self.candidates, 1))

    def _divide(self, alpha: float, comparisons: int = 1) -> ConfidenceLevel:
        """Return the sequential level that divides the error rate `alpha` equally among comparisons and candidates."""
        return ConfidenceLevel(alpha / max(comparisons, 1) / max(self.candidates, 1), self.tuned_to)


class ErrorBounds(NamedTuple):
    """An estimate, and how far below and above it the true value may be."""

    value: float
    down: float
    up: float


@dataclass(frozen=True, slots=True)
class ConfidenceInterval:
    """An estimate with its confidence limits."""

    estimate: float
    low: float
    high: float

    def towards(self, goal: str) -> ConfidenceInterval:
        """Return the interval as an improvement, whose `low` is the worst case."""
        return self if goal == "increase" else ConfidenceInterval(-self.estimate, -self.high, -self.low)


@dataclass(frozen=True, slots=True)
class CandidateEffect:
    """The difference between a candidate and control, with its confidence intervals."""

    absolute: ConfidenceInterval
    relative: ConfidenceInterval | None
    """As a share of control; None if control may be 0."""


def mean_bounds(
    control: SummaryStats, candidate: SummaryStats, errors: float, rare: float = 0.0
) -> tuple[ErrorBounds, ErrorBounds]:
    """Return the error bounds of control's mean and of the candidate's mean, at `errors` standard errors.

    `rare` is the size of an event that most units do not have, such as 1 for a proportion. It widens the bounds.
    """
    control_error, candidate_error = map(math.sqrt, squared_error_margins(control, candidate, errors, rare))
    control_bounds = ErrorBounds(control.value, down=control_error, up=control_error)
    candidate_bounds = ErrorBounds(candidate.value, down=candidate_error, up=candidate_error)
    return control_bounds, candidate_bounds


def single_mean_bounds(summary: SummaryStats, errors: float, rare: float = 0.0) -> ErrorBounds:
    """Return the error bounds of one variation's mean, for a comparison with a fixed threshold."""
    bounds, _ = mean_bounds(summary, summary, errors, rare)
    return bounds


def quantile_bounds(limits: Sequence[float], errors: float) -> ErrorBounds:
    """Return the error bounds of a quantile at `errors` standard errors.

    `limits` has the quantile's confidence limit for each of `RUNGS`, so the estimate is in the middle. `errors` is
    rounded up to one of `RUNGS`. Interpolating would be unsafe, because quantiles can change in jumps.
    """
    middle = len(limits) // 2
    steps = min(math.ceil(errors / _RUNG), middle)
    estimate = limits[middle]
    return ErrorBounds(estimate, down=estimate - limits[middle - steps], up=limits[middle + steps] - estimate)


def effect_of(control: ErrorBounds, candidate: ErrorBounds) -> CandidateEffect:
    """Return the candidate's difference from control, with an absolute and a relative confidence interval.

    There is no relative interval if control's value may be 0. The error bounds may be asymmetric, so they are combined
    by the method of variance estimates recovery: Zou and Donner, "Construction of confidence limits about effect
    measures", Statistics in Medicine 27 (2008). With symmetric bounds, the relative interval is Fieller's. It excludes
    "no change" exactly when the absolute interval does.
    """
    difference = candidate.value - control.value
    low = difference - math.hypot(control.up, candidate.down)
    high = difference + math.hypot(control.down, candidate.up)
    absolute = ConfidenceInterval(difference, low, high)
    if abs(control.value) <= max(control.down, control.up):
        return CandidateEffect(absolute, None)

    relative_low, _ = _fieller(control.value, control.up, candidate.value, candidate.down)
    _, relative_high = _fieller(control.value, control.down, candidate.value, candidate.up)
    return CandidateEffect(absolute, ConfidenceInterval(difference / abs(control.value), relative_low, relative_high))


def split_p_value(counts: Sequence[float], shares: Sequence[float], concentration: float = 1_000) -> float:
    """Test for a sample ratio mismatch: return the sequential p-value of the counts under these shares.

    The inverse of a Bayes factor against a Dirichlet prior around the shares, which is valid for any number of looks:
    Lindon and Malek, "Anytime-valid inference for multinomial count data", arXiv 2011.03567.
    """
    prior = [concentration * share for share in shares]
    log_bayes_factor = (
        _log_beta([a + count for a, count in zip(prior, counts, strict=True)])
        - _log_beta(prior)
        - sum(count * math.log(share) for count, share in zip(counts, shares, strict=True))
    )
    return math.exp(min(0.0, -log_bayes_factor))


def proportions_differ(
    marked: Sequence[int], units: Sequence[int], level: float = SPLIT_LEVEL, concentration: float = _NEAR_RATES
) -> bool:
    """Return whether the share of units with some property differs significantly between variations.

    `marked` counts each variation's units with the property. If the shares are equal, a variation with 10% of all units
    also has about 10% of the units with the property. The test counts the units with or without the property, whichever
    are rarer, so that sampling without replacement hardly matters.
    """
    if 2 * sum(marked) > sum(units):
        marked = [count - marked_count for count, marked_count in zip(units, marked, strict=True)]
    return rates_differ(marked, units, level, concentration)


def rates_differ(
    counts: Sequence[float], units: Sequence[float], level: float = SPLIT_LEVEL, concentration: float = _NEAR_RATES
) -> bool:
    """Return whether the counts are significantly out of proportion to the variations' units."""
    total = sum(units)
    if not total:
        return False
    observed = [count for count, unit_count in zip(counts, units, strict=True) if unit_count]
    shares = [count / total for count in units if count]
    return split_p_value(observed, shares, concentration) < level


def _fieller(control: float, control_error: float, candidate: float, candidate_error: float) -> tuple[float, float]:
    """Return the lower and upper limit of `(candidate - control) / abs(control)`, by Fieller's theorem for a ratio."""
    denominator = control**2 - control_error**2
    middle = math.copysign(1, control) * (control * (candidate - control) + control_error**2) / denominator
    half_width = math.sqrt(control_error**2 * candidate**2 + candidate_error**2 * denominator) / denominator
    return middle - half_width, middle + half_width


def _log_beta(parameters: Sequence[float]) -> float:
    """Return the logarithm of the multivariate beta function, which normalises a Dirichlet distribution."""
    return sum(map(math.lgamma, parameters)) - math.lgamma(sum(parameters))
