"""Sequential confidence intervals for the difference of two variations, used by readouts and rollback rules."""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from contracts.flags import Contract

_MIN_UNITS: Final = {"proportion": 20, "mean": 30, "ratio": 30, "quantile": 100}
_DEFAULT_TUNED_TO: Final = 5_000  # units, where the flag file has no minimumUnits


class ControlAndCandidate[T](NamedTuple):
    """A pair of values: one for control and one for the candidate."""

    control: T
    candidate: T


@dataclass(frozen=True, slots=True)
class SummaryStats:
    """The statistics of one metric in one variation."""

    count: int
    """Units that have a value; for weighted units, the effective sample size."""
    value: float
    """The mean or quantile of the units' values, or the ratio of two means."""
    variance: float
    """The variance of one unit; `variance / count` is the square of the standard error."""


def squared_error_margins(
    control: SummaryStats, candidate: SummaryStats, errors: float, rare: float = 0.0
) -> tuple[float, float]:
    """Return each variation's squared margin of error, at `errors` standard errors. Each needs at least two units.

    The larger of the unpooled (Welch) and the pooled standard error is used. With 5% of the units in one variation, the
    unpooled error alone raises false alarms in up to 58% of healthy experiments.

    `rare` is the size of an event that most units do not have: 1 for a proportion, a typical refund for refunds. The
    observed variance ignores events that have not occurred yet, so the interval is widened as if the smaller variation
    had `errors`² / 3 more events. That is 1.3 events in an ordinary 95% interval, where Agresti and Caffo add one event
    to each variation: "Simple and effective confidence intervals for proportions and differences of proportions result
    from adding two successes and two failures", The American Statistician 54 (2000).
    """
    count = control.count + candidate.count
    squares = (control.count - 1) * control.variance + (candidate.count - 1) * candidate.variance
    pooled_variance = squares / (count - 2)

    unpooled = (control.variance / control.count, candidate.variance / candidate.count)
    pooled = (pooled_variance / control.count, pooled_variance / candidate.count)
    # With equal counts both sums are equal, and a rounding error must not choose between them.
    control_variance, candidate_variance = pooled if sum(pooled) > sum(unpooled) * (1 + 1e-9) else unpooled

    z_squared = errors**2
    unseen = z_squared / 3 * (rare / min(control.count, candidate.count)) ** 2
    return z_squared * (control_variance + unseen / 2), z_squared * (candidate_variance + unseen / 2)


def units_needed(kind: str) -> int:
    """Return how many units with a value each variation needs for a valid interval.

    The interval of a proportion always holds, but with fewer than 20 units it could not distinguish 0% from 100%.
    `python -m benchmarks.error_rates.intervals --small` measures the other kinds.
    """
    return _MIN_UNITS[kind]


def tuned_to(contract: Contract) -> int:
    """Return the sample size for which the sequential test is tuned.

    At this number of units, its confidence intervals come closest to the intervals of a fixed-horizon test.
    """
    experiment = contract.experiment
    return 2 * experiment.minimum_units if experiment and experiment.minimum_units else _DEFAULT_TUNED_TO


def sequential_boundary(count: int, tuned_to: int, alpha: float) -> float:
    """Return half the width of a confidence sequence after `count` units, in standard errors.

    It is narrowest, compared with an ordinary interval, at `tuned_to` units. Asymptotic confidence sequences:
    Waudby-Smith et al., "Time-uniform central limit theory and asymptotic confidence sequences", arXiv 2103.06476.
    """
    rho_squared = (-2 * math.log(alpha) + math.log(-2 * math.log(alpha) + 1)) / tuned_to
    growth = count * rho_squared
    return math.sqrt(2 * (growth + 1) / growth * math.log(math.sqrt(growth + 1) / alpha))
