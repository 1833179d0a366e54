"""An e-detector (Shiryaev-Roberts) for the claim that a candidate's units are no worse than control's. Pure.

Each cohort is a bet against the claim, whose expected payoff is at most 1 if the claim holds, whatever the split and
the level of both variations. A fifth of the stake is placed at the start. The rest is spread over the cohorts of 14
days, so that harm which begins later is found too. By Ville's inequality, the wealth then reaches 1/alpha in those days
with a chance of at most alpha, however often one looks.

For example, with alpha = 1% the rule fires once the total stake of 1 has grown to 100. Missing values are imputed both
as good and as bad, and the lower wealth counts. So a variation never looks worse because its values arrive sooner or
later.
"""

import math
from typing import Final

import numpy as np

from contracts.durations import DAY
from signals.statistics.cohorts import CohortStatistics
from unit_metrics.kernel.arrays import Floats

_BETS: Final = np.array([0.1, 0.3, 0.9, 2.7])[:, np.newaxis]
"""The tuning parameters of the test, which the literature on e-values calls bet sizes.

Small bets detect slight harm in large samples, and large bets detect severe harm in small samples.
"""

_STAKE_RATE: Final = 0.8 / (14 * DAY)

FIRST_STAKE: Final = np.full((2, len(_BETS)), math.log(0.2))
"""The initial value for `log_wealth`, with a row per imputation of missing values and a column per bet size."""


def log_wealth(cohorts: CohortStatistics, before: Floats) -> Floats:
    """Return the log of the wealth after each cohort, by imputation, bet and cohort."""
    step = np.maximum(cohorts.largest_step, 1e-3)[:, np.newaxis]
    variance_penalty = (
        np.expm1(_BETS * step) - _BETS * step
    ) / step**2  # Bennett's bound, which holds for rare events too
    gain = _BETS * cohorts.excess[:, np.newaxis] - variance_penalty * cohorts.variance[:, np.newaxis]

    cumulative_gain = np.cumsum(gain, axis=-1)
    stake = np.log(_STAKE_RATE * (cohorts.until - cohorts.since))
    stakes = np.logaddexp.accumulate(stake - (cumulative_gain - gain), axis=-1)
    wealth: Floats = cumulative_gain + np.logaddexp(before[..., np.newaxis], stakes)
    return wealth


def log_evidence(wealth: Floats) -> float:
    """Return the log of the highest e-value after any cohort."""
    mixed = np.logaddexp.reduce(wealth, axis=1) - math.log(len(_BETS))
    return float(mixed.min(axis=0).max())
