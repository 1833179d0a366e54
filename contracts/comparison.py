"""Decides whether a metric differs between two variations, at any number of looks; for readouts and rollback rules."""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from contracts.flags import Contract

_FEWEST_UNITS: Final = {"proportion": 20, "mean": 30, "ratio": 30, "quantile": 100}
_TUNED_TO: Final = 5_000  # units, where the flag file has no minimumUnits


@dataclass(frozen=True, slots=True)
class Arm:
    """The statistics of one metric in one variation."""

    count: int
    """Units that have a value; for weighted units, the effective sample size."""
    value: float
    """Their mean, their quantile, or the ratio of two means."""
    variance: float
    """Of one unit; `variance / count` is the square of the standard error."""


def half_width(control: Arm, treatment: Arm, tuned_to: int, alpha: float, rare: float = 0.0) -> float:
    """Return by how much the difference of two arms may be wrong, at any look; `uncertainty` explains `rare`."""
    errors = boundary(control.count + treatment.count, tuned_to, alpha)
    return math.sqrt(sum(uncertainty(control, treatment, errors, rare)))


def uncertainty(control: Arm, treatment: Arm, errors: float, rare: float = 0.0) -> tuple[float, float]:
    """Return the squares of how far each arm may be off, by so many standard `errors`. Each needs two units.

    The larger of two standard errors counts, the one with a variance for each arm and the one with a common variance:
    with 5 % of the units in an arm, the first alone raises false alarms in up to 58 % of healthy experiments.

    `rare` is what a single unit may add that most units do not have: 1 for a proportion, a usual refund for refunds.
    A variance says nothing of events that have not come yet, so the interval is as wide as if the smaller arm had a few
    more of them: a third of the width's square, 1.3 in an ordinary 95 % interval. Agresti and Caffo add one event to
    each arm there: "Simple and effective confidence intervals for proportions and differences of proportions result
    from adding two successes and two failures", The American Statistician 54 (2000).
    """
    count = control.count + treatment.count
    squares = (control.count - 1) * control.variance + (treatment.count - 1) * treatment.variance
    common = squares / (count - 2)
    one, other = max(
        (control.variance / control.count, treatment.variance / treatment.count),
        (common / control.count, common / treatment.count),
        key=sum,
    )
    width = errors**2
    unseen = width / 3 * (rare / min(control.count, treatment.count)) ** 2
    return width * (one + unseen / 2), width * (other + unseen / 2)


def units_needed(kind: str) -> int:
    """Return how many units with a value each arm needs, so that `half_width` holds.

    The interval of a proportion always holds, but with fewer than 20 units it could not tell all from none.
    `python -m benchmarks.intervals --small` measures the others.
    """
    return _FEWEST_UNITS[kind]


def tuned_to(contract: "Contract") -> int:
    """Return after how many units the intervals of a test are narrowest, compared with those of a single look."""
    experiment = contract.experiment
    return 2 * experiment.minimum_units if experiment and experiment.minimum_units else _TUNED_TO


def boundary(count: int, tuned_to: int, alpha: float) -> float:
    """Return half the width of a confidence sequence after `count` units, in standard errors.

    It is narrowest, compared with an ordinary interval, at `tuned_to` units. Asymptotic confidence sequences:
    Waudby-Smith et al., "Time-uniform central limit theory and asymptotic confidence sequences", arXiv 2103.06476.
    """
    rho_squared = (-2 * math.log(alpha) + math.log(-2 * math.log(alpha) + 1)) / tuned_to
    growth = count * rho_squared
    return math.sqrt(2 * (growth + 1) / growth * math.log(math.sqrt(growth + 1) / alpha))
