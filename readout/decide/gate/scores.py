"""Judges one score of a candidate against control, case by case."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from functools import cached_property
from statistics import fmean
from typing import Final

import numpy as np

from contracts.flag_files import GateScore
from contracts.margins import Margin
from readout.decide.gate.intervals import TAIL_PROBABILITY, CasePairs, MeanDifference, confidence_limit, mean_difference
from readout.format import finite_or_none
from readout.result import CaseRow, ScoreRow, Verdict

ResultsByCase = Mapping[str, Sequence[float | None]]
"""By case: one variation's value in each repeat; None after an error."""

_MAX_WORST_CASES: Final = 5
_GROWTH_FACTORS: Final = [1.1**step for step in range(1, 74)]  # up to a thousand times the cases
_UNKNOWN: Final = MeanDifference(math.nan, math.nan)


class PairedScore:
    """A paired non-inferiority test of one score.

    The reported figures use only measured results. A pass must also hold with penalties for the candidate's missing
    results. So errors can prevent a pass, but never show that the candidate is worse.
    """

    def __init__(self, gate: GateScore, control: ResultsByCase, candidate: ResultsByCase) -> None:
        self._gate = gate
        self._cases = sorted({*control, *candidate})
        self._sign = 1 if gate.goal == "increase" else -1

        all_repeats = [*control.values(), *candidate.values()]
        values = {value for repeats in all_repeats for value in repeats if value is not None}
        self._is_proportion = values <= {0, 1}
        scale = {0.0, 1.0} if self._is_proportion else {0.0, *values}
        self._worst, self._best = (min(scale), max(scale))[:: self._sign]
        self._is_expense = gate.goal == "decrease" and not self._is_proportion and self._best == 0
        self.is_share = any(values) and not self._is_expense and min(scale) == 0 and max(scale) <= 1

        # These arrays have a row for each case, and a column for control and for the candidate.
        by_case = [(control.get(case, ()), candidate.get(case, ())) for case in self._cases]
        self._measured = np.array([[*map(_measured_mean, pair)] for pair in by_case])
        self._error_shares = np.array([[*map(_error_share, pair)] for pair in by_case])
        self._is_absent = np.array([[not repeats for repeats in pair] for pair in by_case])
        self._missing_shares = self._error_shares + self._is_absent

        self._pairs = self._measured[np.isfinite(self._measured).all(axis=1)]
        self._means = [_measured_mean(column[np.isfinite(column)].tolist()) for column in self._measured.T]
        self._estimate = mean_difference(self._pairs) if len(self._pairs) else _UNKNOWN
        self._worst_limit = self._limit(self._pairs, -self._sign)

    @property
    def passes(self) -> bool:
        return self._is_within_margin(self._deciding_limit)

    @property
    def verdict(self) -> Verdict:
        if self.passes:
            return "better" if self._sign * self._deciding_limit.absolute > 0 else "as_good"
        is_harm_shown = self._sign * self._best_limit.absolute < 0
        return "worse" if is_harm_shown and not self._is_within_margin(self._estimate) else "open"

    def row(self, name: str, variation: str) -> ScoreRow:
        low, high = sorted([self._worst_limit, self._best_limit])
        estimate = self._estimate
        control_value, value = self._means
        control_known, known = np.isfinite(self._measured).mean(axis=0).tolist()
        return ScoreRow(
            name=name,
            role="guardrail",
            kind="proportion" if self._is_proportion else "mean",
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
        """Return the cases in which the candidate has lost most."""
        losses = self._sign * (self._measured[:, 0] - np.nan_to_num(self._measured[:, 1], nan=self._worst))
        worst = np.argsort(-losses, kind="stable")[:_MAX_WORST_CASES]
        return [
            CaseRow(name, self._cases[index], *map(finite_or_none, self._measured[index]))
            for index in worst
            if losses[index] > 0
        ]

    @cached_property
    def _best_limit(self) -> MeanDifference:
        return self._limit(self._pairs, self._sign)

    @cached_property
    def _deciding_limit(self) -> MeanDifference:
        """The confidence limit that decides a pass.

        It is computed with and without penalties for missing results, and the less favourable limit is used.
        """
        if not len(self._pairs) or not self._missing_shares.any():
            return self._worst_limit
        return max(self._worst_limit, self._limit(self._penalised_pairs(), -self._sign), key=self._loss)

    def _penalised_pairs(self) -> CasePairs:
        """Return all cases, penalising the candidate for each missing result in excess of control's missing results.

        With 10 errors of control and 14 of the candidate, 4 results get the worst value, and the other missing results
        get their variation's mean. Errors and absent cases are counted separately.
        """
        counts = [self._error_shares.sum(axis=0), self._is_absent.sum(axis=0)]
        excess = sum(max(candidate - control, 0) for control, candidate in counts)
        defaults = np.array(self._means)
        if excess:
            defaults[1] += (self._worst - defaults[1]) * excess / self._missing_shares[:, 1].sum()
        pairs: CasePairs = np.nan_to_num(self._measured) * (1 - self._missing_shares) + defaults * self._missing_shares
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
        low, high = sorted([self._worst, self._best])
        if self._is_expense and 0.5 ** (len(pairs) * copies) < TAIL_PROBABILITY:
            differences = side * (pairs[:, 1] - pairs[:, 0])
            high = max(float(differences.max()), float(pairs.mean() * (differences >= 0).mean()))
        if side > 0:
            return confidence_limit(pairs, (low, high), 1 - TAIL_PROBABILITY, copies=copies)
        return confidence_limit(pairs, (high, low), TAIL_PROBABILITY, copies=copies)

    def _count_cases_needed(self) -> int | None:
        """Return how many complete cases a pass needs, assuming that any observed loss is real and any gain is not."""
        pairs = self._pairs
        if not len(pairs) or self._is_within_margin(self._worst_limit):  # only missing results prevent a pass
            return len(self._cases)
        if self._sign * self._estimate.absolute > 0:
            pairs = pairs - [0, self._estimate.absolute]

        def passes(copies: float) -> bool:
            return self._is_within_margin(self._limit(pairs, -self._sign, copies))

        step = bisect_left(_GROWTH_FACTORS, True, key=passes)  # noqa: FBT003 - the value to find
        return math.ceil(_GROWTH_FACTORS[step] * len(pairs)) if step < len(_GROWTH_FACTORS) else None

    def _smallest_margin(self) -> str | None:
        """Return the smallest margin, to two significant digits, with which the score would pass."""
        loss = self._loss(self._deciding_limit)
        if not 0 < loss < math.inf:
            return None
        step = 10 ** (math.floor(math.log10(loss)) - 1)
        return str(Margin((loss // step + 1) * step, self._gate.margin.is_relative))

    def _is_within_margin(self, change: MeanDifference) -> bool:
        return self._sign * change.absolute > 0 or self._loss(change) < self._gate.margin.amount

    def _loss(self, change: MeanDifference) -> float:
        return -self._sign * (change.relative if self._gate.margin.is_relative else change.absolute)


def _measured_mean(values: Sequence[float | None]) -> float:
    measured = [value for value in values if value is not None]
    return fmean(measured) if measured else math.nan


def _error_share(repeats: Sequence[float | None]) -> float:
    return repeats.count(None) / len(repeats) if repeats else 0.0
