"""An e-detector (Shiryaev-Roberts) for the claim that a candidate's units are no worse than control's. Pure.

Units that entered at about the same time form a cohort. Each cohort is a bet against the claim, whose expected payoff
is at most 1 if the claim holds, whatever the split and the level of both variations. A fifth of the stake is placed at
the start. The rest is spread over the cohorts of 14 days, so that harm which begins later is found too. By Ville's
inequality, the wealth then reaches 1/alpha in those days with a chance of at most alpha, however often one looks.

Units without a value are counted twice: as good ones, and as bad ones. The smaller wealth counts, so that a
variation never looks worse because its values come sooner or later.
"""

import math
from dataclasses import dataclass
from typing import Final

import numpy as np

from contracts.durations import DAY, MINUTE
from signals.statistics.windows import Floats
from sinks.formats.arrays import Booleans, Integers

COHORT: Final = 15 * MINUTE
"""µs in which the units of one cohort enter."""

_BETS: Final = np.array([0.1, 0.3, 0.9, 2.7])[:, np.newaxis]
"""Small bets find slight harm in many units, and large ones find gross harm in few."""

_COHORT_STAKE: Final = math.log(0.8 * COHORT / (14 * DAY))

FIRST_STAKE: Final = np.full((2, len(_BETS)), math.log(0.2))
"""The log of the wealth before the first cohort, by the way of counting units without a value, and by bet."""


@dataclass(frozen=True, slots=True)
class Cohorts:
    """How much worse the candidate is: arrays by the way of counting units without a value, and by cohort."""

    excess: Floats
    """The difference of the mean badness, times n0 n1 / n. Its expected value is at most 0 if the claim holds."""
    variance: Floats
    """Of the excess, if the variations were assigned at random."""
    largest_step: Floats
    """How much a single unit can add to the excess."""

    @classmethod
    def of(cls, count: int, cohort: Integers, is_candidate: Booleans, badness: Floats) -> "Cohorts":
        """Sum up units, given the number of each one's cohort and its badness: from 0 to 1, or NaN without a value."""
        place = cohort * 2 + is_candidate

        def totals(weights: Floats | None) -> Floats:
            return np.bincount(place, weights, 2 * count).reshape(count, 2).T.astype(float)

        ways = [np.where(np.isnan(badness), stand_in, badness) for stand_in in _good_and_bad(badness)]
        controls, candidates = totals(None)
        control_sum, candidate_sum = np.stack([totals(way) for way in ways], axis=1)
        squares = np.array([totals(way**2).sum(axis=0) for way in ways])

        units = np.maximum(controls + candidates, 1)
        mean = (control_sum + candidate_sum) / units
        spread = np.maximum(squares - units * mean**2, 0) / np.maximum(units - 1, 1)
        return cls(
            excess=(controls * candidate_sum - candidates * control_sum) / units,
            variance=controls * candidates / units * spread,
            largest_step=np.maximum(controls * (1 - mean), candidates * mean) / units,
        )

    def wealth(self, before: Floats) -> Floats:
        """Return the log of the wealth after each cohort, by way of counting, bet and cohort."""
        step = np.maximum(self.largest_step, 1e-3)[:, np.newaxis]
        price = (np.expm1(_BETS * step) - _BETS * step) / step**2  # Bennett's bound, which holds for rare events too
        gain = _BETS * self.excess[:, np.newaxis] - price * self.variance[:, np.newaxis]

        gained = np.cumsum(gain, axis=-1)
        stakes = np.logaddexp.accumulate(_COHORT_STAKE - (gained - gain), axis=-1)
        wealth: Floats = gained + np.logaddexp(before[..., np.newaxis], stakes)
        return wealth

    def z_since(self) -> Floats:
        """Return for each cohort the z-score of the excess from it on, the higher of both ways; NaN without values."""
        excess = np.cumsum(self.excess[:, ::-1], axis=-1)[:, ::-1]
        variance = np.cumsum(self.variance[:, ::-1], axis=-1)[:, ::-1]
        scores: Floats = (excess / np.sqrt(np.where(variance > 0, variance, np.nan))).max(axis=0)
        return scores


def log_evidence(wealth: Floats) -> Floats:
    """Return the log of the e-value after each cohort."""
    mixed: Floats = np.logaddexp.reduce(wealth, axis=1) - math.log(len(_BETS))
    return np.minimum(*mixed)  # type: ignore[no-any-return]


def _good_and_bad(badness: Floats) -> tuple[float, float]:
    """Return the mean of the values that are better than average, and of those that are worse."""
    known = badness[~np.isnan(badness)]
    if not len(known) or known.min() == known.max():
        return 0.0, 0.0
    is_bad = known > known.mean()
    return float(known[~is_bad].mean()), float(known[is_bad].mean())
