"""Judges one score of a candidate against control, case by case."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from functools import cached_property
from statistics import fmean
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.flag_files.fields import GateScore
from contracts.metrics.margins import Margin
from readout.decide.gate.intervals import TAIL_PROBABILITY, CasePairs, MeanDifference, confidence_limit, mean_difference
from readout.format import finite_or_none
from readout.result import CaseRow, ScoreRow, Verdict

ResultsByCase = Mapping[str, Sequence[float | None]]
"""By case: one variation's value in each repeat; None after an error."""

_MAX_WORST_CASES: Final = 5
_GROWTH_FACTORS: Final = [1.1**step for step in range(1, 74)]  # up to a thousand times the cases
_UNKNOWN: Final = MeanDifference(math.nan, math.nan)


class _ScoreScale(NamedTuple):
    """The range and the kind of a score, as far as its values show them."""

    worst: float
    best: float
    is_proportion: bool
    """Whether all values are 0 or 1."""
    is_expense: bool
    """Whether the score is an amount that should be low, such as a cost or a time."""
    is_share: bool

    @classmethod
    def infer(cls, all_repeats: Sequence[Sequence[float | None]], goal: str) -> Self:
        """Infer the scale from the values of all cases. It always includes 0, and for a proportion also 1."""
        values = {value for repeats in all_repeats for value in repeats if value is not None}
        is_proportion = values <= {0, 1}
        lowest = min({0.0, *values})
        highest = 1.0 if is_proportion else max({0.0, *values})

        is_expense = goal == "decrease" and not is_proportion and lowest == 0
        has_nonzero_value = any(values)
        is_share = has_nonzero_value and not is_expense and lowest == 0 and highest <= 1
        worst, best = (lowest, highest) if goal == "increase" else (highest, lowest)
        return cls(worst, best, is_proportion, is_expense, is_share)


class PairedScore:
    """A paired non-inferiority test of one score.

    The reported figures use only measured results. A pass must also hold with penalties for the candidate's missing
    results. So errors can prevent a pass, but never show that the candidate is worse.
    """

    def __init__(self, gate: GateScore, control: ResultsByCase, candidate: ResultsByCase) -> None:
        """Pair the results of both variations by case, and estimate their mean difference."""
        self._gate = gate
        self._cases = sorted({*control, *candidate})
        self._gain_sign = 1 if gate.goal == "increase" else -1
        self._scale = _ScoreScale.infer([*control.values(), *candidate.values()], gate.goal)

        # These arrays have a row for each case, and a column for control and for the candidate.
        by_case = [(control.get(case, ()), candidate.get(case, ())) for case in self._cases]
        self._measured = np.array([[*map(_measured_mean, pair)] for pair in by_case])
        self._error_shares = np.array([[*map(_error_share, pair)] for pair in by_case])
        self._is_absent = np.array([[not repeats for repeats in pair] for pair in by_case])
        self._missing_shares = self._error_shares + self._is_absent

        self._complete_pairs = self._measured[np.isfinite(self._measured).all(axis=1)]
        self._means = [_measured_mean(column[np.isfinite(column)].tolist()) for column in self._measured.T]
        self._estimate = mean_difference(self._complete_pairs) if len(self._complete_pairs) else _UNKNOWN
        self._worst_limit = self._limit(self._complete_pairs, -self._gain_sign)

    @property
    def is_share(self) -> bool:
        """Whether the score is a share: its values are between 0 and 1, and it is no cost or time."""
        return self._scale.is_share

    @property
    def passes(self) -> bool:
        """Whether the score is within its margin even in the worst case."""
        return self._is_within_margin(self._deciding_limit)

    @property
    def verdict(self) -> Verdict:
        """The verdict. `worse` needs significant harm, and an estimate beyond the margin."""
        if self.passes:
            return "better" if self._gain_sign * self._deciding_limit.absolute > 0 else "as_good"
        is_harm_shown = self._gain_sign * self._best_limit.absolute < 0
        return "worse" if is_harm_shown and not self._is_within_margin(self._estimate) else "open"

    def row(self, name: str, variation: str) -> ScoreRow:
        """Return the score's row in the gate's table, under this name and for this candidate."""
        low, high = sorted([self._worst_limit, self._best_limit])
        estimate = self._estimate
        control_value, value = self._means
        control_known, known = np.isfinite(self._measured).mean(axis=0).tolist()  # the shares of cases with a value
        return ScoreRow(
            name=name,
            role="guardrail",
            kind="proportion" if self._scale.is_proportion else "mean",
            quantile=None,
            goal=self._gate.goal,
            variation=variation,
            control_value=finite_or_none(control_value),
            value=finite_or_none(value),
            effect=finite_or_none(estimate.absolute),
            low=finite_or_none(low.absolute),
            high=finite_or_none(high.absolute),
            relative=finite_or_none(estimate.relative),
            relative_low=finite_or_none(low.relative),
            relative_high=finite_or_none(high.relative),
            verdict=self.verdict,
            margin=str(self._gate.margin),
            control_units=len(self._cases),
            units=len(self._cases),
            control_known=control_known,
            known=known,
            incomplete_cases=int(self._missing_shares.any(axis=1).sum()),
            margin_shown=self._smallest_margin(),
            cases_needed=self._count_cases_needed() if self.verdict == "open" else None,
        )

    def worst_cases(self, name: str) -> list[CaseRow]:
        """Return the cases in which the candidate has lost most. A missing result counts as the worst value."""
        control, candidate = self._measured.T
        losses = self._gain_sign * (control - np.nan_to_num(candidate, nan=self._scale.worst))
        worst_first = np.argsort(-losses, kind="stable")[:_MAX_WORST_CASES]
        return [
            CaseRow(name, self._cases[index], finite_or_none(control[index]), finite_or_none(candidate[index]))
            for index in worst_first
            if losses[index] > 0
        ]

    @cached_property
    def _best_limit(self) -> MeanDifference:
        """The confidence limit that is most favourable to the candidate."""
        return self._limit(self._complete_pairs, self._gain_sign)

    @cached_property
    def _deciding_limit(self) -> MeanDifference:
        """The confidence limit that decides a pass.

        It is computed with and without penalties for missing results, and the less favourable limit is used.
        """
        if not len(self._complete_pairs) or not self._missing_shares.any():
            return self._worst_limit
        return max(self._worst_limit, self._limit(self._penalised_pairs(), -self._gain_sign), key=self._loss)

    def _penalised_pairs(self) -> CasePairs:
        """Return all cases, penalising the candidate for each missing result in excess of control's missing results.

        With 10 errors of control and 14 of the candidate, 4 results get the worst value, and the other missing results
        get their variation's mean. Errors and absent cases are counted separately.
        """
        control_errors, candidate_errors = self._error_shares.sum(axis=0)
        control_absent, candidate_absent = self._is_absent.sum(axis=0)
        excess_errors = np.maximum(candidate_errors - control_errors, 0)
        excess_absent = np.maximum(candidate_absent - control_absent, 0)
        excess = excess_errors + excess_absent

        control_filler, candidate_filler = self._means
        if excess:  # spread the penalty over all of the candidate's missing results
            candidate_missing = self._missing_shares[:, 1].sum()
            candidate_filler += (self._scale.worst - candidate_filler) * excess / candidate_missing

        measured_part = np.nan_to_num(self._measured) * (1 - self._missing_shares)
        filled_part = np.array([control_filler, candidate_filler]) * self._missing_shares
        pairs: CasePairs = measured_part + filled_part
        return pairs

    def _limit(self, pairs: CasePairs, side: int, copies: float = 1) -> MeanDifference:
        """Return the upper confidence limit if `side` is 1, and the lower limit if it is -1.

        The interval includes one artificial extreme case, in which one variation has the lowest value and the other
        variation has the highest value. That is too strict for an expense (a cost or a time), which has no maximum.

        So once there are enough cases for a sign test, an expense's extreme case uses the largest observed difference
        in the direction of `side`. As a minimum, it uses the mean expense multiplied by the share of cases whose
        difference is 0 or in that direction.
        """
        if not len(pairs):
            return _UNKNOWN
        low, high = sorted([self._scale.worst, self._scale.best])
        # A sign test needs so many cases that chance is unlikely to give all differences the same sign.
        is_enough_for_sign_test = 0.5 ** (len(pairs) * copies) < TAIL_PROBABILITY
        if self._scale.is_expense and is_enough_for_sign_test:
            control, candidate = pairs.T
            differences = side * (candidate - control)
            share_towards_side = (differences >= 0).mean()
            high = max(float(differences.max()), float(pairs.mean() * share_towards_side))
        if side > 0:
            return confidence_limit(pairs, (low, high), 1 - TAIL_PROBABILITY, copies=copies)
        return confidence_limit(pairs, (high, low), TAIL_PROBABILITY, copies=copies)

    def _count_cases_needed(self) -> int | None:
        """Return how many complete cases a pass needs, assuming that any observed loss is real and any gain is not."""
        pairs = self._complete_pairs
        if not len(pairs) or self._is_within_margin(self._worst_limit):  # only missing results prevent a pass
            return len(self._cases)
        if self._gain_sign * self._estimate.absolute > 0:
            pairs = pairs - [0, self._estimate.absolute]  # take the gain from the candidate's column

        def passes(copies: float) -> bool:
            return self._is_within_margin(self._limit(pairs, -self._gain_sign, copies))

        # Find the smallest factor by which the cases must be multiplied to pass.
        step = bisect_left(_GROWTH_FACTORS, True, key=passes)  # noqa: FBT003 - the value to find
        return math.ceil(_GROWTH_FACTORS[step] * len(pairs)) if step < len(_GROWTH_FACTORS) else None

    def _smallest_margin(self) -> str | None:
        """Return the smallest margin, to two significant digits, with which the score would pass."""
        loss = self._loss(self._deciding_limit)
        if not 0 < loss < math.inf:
            return None
        second_digit = 10 ** (math.floor(math.log10(loss)) - 1)  # 0.001 for 0.0234, which is rounded up to 0.024
        rounded_up = (loss // second_digit + 1) * second_digit
        return str(Margin(rounded_up, self._gate.margin.is_relative))

    def _is_within_margin(self, change: MeanDifference) -> bool:
        """Return whether a change is a gain, or a loss that is smaller than the margin."""
        return self._gain_sign * change.absolute > 0 or self._loss(change) < self._gate.margin.amount

    def _loss(self, change: MeanDifference) -> float:
        """Return a change as a loss in the unit of the margin, relative or absolute. A gain is negative."""
        return -self._gain_sign * (change.relative if self._gate.margin.is_relative else change.absolute)


def _measured_mean(values: Sequence[float | None]) -> float:
    """Return the mean of the values that are not None; NaN if there are none."""
    measured = [value for value in values if value is not None]
    return fmean(measured) if measured else math.nan


def _error_share(repeats: Sequence[float | None]) -> float:
    """Return the share of a case's repeats that ended in an error."""
    return repeats.count(None) / len(repeats) if repeats else 0.0
