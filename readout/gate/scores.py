"""Judges one score of a candidate against control, case by case. Pure."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from functools import cached_property
from statistics import fmean
from typing import Final

import numpy as np

from contracts.flag_files import GateScore
from readout.format import finite_or_none
from readout.gate.intervals import CasePairs, MeanDifference, confidence_limit, mean_difference
from readout.result import CaseRow, ScoreRow, Verdict

ResultsByCase = Mapping[str, Sequence[float | None]]
"""By case: one variation's value in each repeat; None after an error."""

_MAX_WORST_CASES: Final = 5
_GROWTH_FACTORS: Final = [1.1**step for step in range(1, 74)]  # up to a thousand times the cases


class PairedScore:
    """A paired non-inferiority test of one score.

    A missing result is replaced by its worst case when testing for a pass, and by its best case when testing for harm.
    So errors can prevent a pass, but never show that the candidate is worse.
    """

    def __init__(self, gate: GateScore, control: ResultsByCase, candidate: ResultsByCase) -> None:
        self._gate = gate
        self._results = control, candidate
        self._cases = sorted({*control, *candidate})
        self._sign = 1 if gate.goal == "increase" else -1

        all_repeats = [*control.values(), *candidate.values()]
        values = {value for repeats in all_repeats for value in repeats if value is not None}
        self._is_proportion = values <= {0, 1}
        scale = {0.0, 1.0} if self._is_proportion else {0.0, *values}
        self._worst, self._best = (min(scale), max(scale))[:: self._sign]

        self._observed_pairs = self._pairs(math.nan, math.nan)
        self._pessimistic_pairs = self._pairs(self._best, self._worst)
        self._worst_limit = confidence_limit(self._pessimistic_pairs, (self._best, self._worst))

    @property
    def passes(self) -> bool:
        return self._sign * self._worst_limit.absolute > 0 or self._is_within_margin(self._worst_limit)

    @property
    def verdict(self) -> Verdict:
        if self.passes:
            return "better" if self._sign * self._worst_limit.absolute > 0 else "as_good"
        is_harm_shown = self._sign * self._best_limit.absolute < 0
        if is_harm_shown and not self._is_within_margin(mean_difference(self._pairs(self._worst, self._best))):
            return "worse"
        return "open"

    def row(self, name: str, variation: str) -> ScoreRow:
        low, high = sorted([self._worst_limit, self._best_limit])
        estimate = mean_difference(self._pessimistic_pairs)
        control_value, value = self._pessimistic_pairs.mean(axis=0).tolist()
        control_known, known = np.isfinite(self._observed_pairs).mean(axis=0).tolist()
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
            incomplete_cases=len(self._cases) - len(self._complete_pairs()),
            cases_needed=self._count_cases_needed() if self.verdict == "open" else None,
        )

    def worst_cases(self, name: str) -> list[CaseRow]:
        """Return the cases in which the candidate has lost most."""
        losses = self._sign * (self._pessimistic_pairs[:, 0] - self._pessimistic_pairs[:, 1])
        worst = np.argsort(-losses, kind="stable")[:_MAX_WORST_CASES]
        return [
            CaseRow(name, self._cases[index], *map(finite_or_none, self._observed_pairs[index]))
            for index in worst
            if losses[index] > 0
        ]

    @cached_property
    def _best_limit(self) -> MeanDifference:
        return confidence_limit(self._pairs(self._worst, self._best), (self._worst, self._best))

    def _count_cases_needed(self) -> int | None:
        """Return how many similar, complete cases would be needed to pass.

        An observed gain, or a loss beyond the margin, may be chance, so the estimate assumes no difference in those
        cases.
        """
        pairs = self._complete_pairs()
        if not len(pairs):
            return None
        estimate = mean_difference(pairs)
        if self._sign * estimate.absolute > 0 or not self._is_within_margin(estimate):
            pairs = pairs - [0, estimate.absolute]

        def passes(copies: float) -> bool:
            return self._is_within_margin(confidence_limit(pairs, (self._best, self._worst), copies=copies))

        step = bisect_left(_GROWTH_FACTORS, True, key=passes)  # noqa: FBT003 - the value to find
        return math.ceil(_GROWTH_FACTORS[step] * len(pairs)) if step < len(_GROWTH_FACTORS) else None

    def _is_within_margin(self, change: MeanDifference) -> bool:
        margin = self._gate.margin
        return self._sign * (change.relative if margin.is_relative else change.absolute) > -margin.amount

    def _complete_pairs(self) -> CasePairs:
        complete: CasePairs = self._observed_pairs[np.isfinite(self._observed_pairs).all(axis=1)]
        return complete

    def _pairs(self, control_default: float, candidate_default: float) -> CasePairs:
        """Return the mean of each case's repeats, with these defaults for missing results."""
        columns = []
        for results, default in zip(self._results, (control_default, candidate_default), strict=True):
            columns.append([_mean_of_repeats(results.get(case), default) for case in self._cases])
        return np.column_stack(columns)


def _mean_of_repeats(repeats: Sequence[float | None] | None, default: float) -> float:
    if not repeats:
        return default
    return fmean([default if value is None else value for value in repeats])
