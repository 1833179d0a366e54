"""Chooses among several winners, since a flag has one default."""

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from contracts.flags import Metric, Ratio
from readout.assessment import Assessment
from readout.comparison import compare
from readout.decision import Advice, reasons_of
from readout.objections import Objection
from readout.observed import ordered
from readout.statistics import Interval

_WINS: Final = ("expand", "make_default")


class _Lead(NamedTuple):
    """By how much one candidate's improvement exceeds another's."""

    size: float
    is_shown: bool


def choose_winner(assessments: Sequence[Assessment], advice: Mapping[str, Advice]) -> dict[str, Advice]:
    """Return the advice with one default at most: the winner that is ahead. It says whether its lead is shown."""
    winners = [each for each in assessments if advice[each.names.candidate].step in _WINS]
    if len(winners) < 2:  # noqa: PLR2004 - nothing to choose
        return dict(advice)

    metric = _telling_metric(winners)
    leads = {
        one.names: {other.names: _lead(one, other, metric) for other in winners if other is not one} for one in winners
    }
    by_lead = sorted(winners, key=lambda one: sum(lead.size < 0 for lead in leads[one.names].values()))
    # A winner that was taken out of use is not brought back.
    best = max(by_lead, key=lambda each: each.trial.calls.is_running.candidate)
    others = [each for each in by_lead if each is not best]
    chosen = dict(advice)
    rivals = [each for each in others if leads[best.names][each.names].size >= 0]
    if rivals:
        second = rivals[0]
        is_shown = all(leads[best.names][each.names].is_shown for each in rivals)
        lead = best.objection(
            "clear_lead" if is_shown else "unclear_lead", other=second.names.candidate, metric=metric.name
        )
        chosen[best.names.candidate] = _with_reason(best, advice, lead)

    for other in (each for each in others if advice[each.names.candidate].step == "make_default"):
        why = other.objection("runner_up", best=best.names.candidate, metric=metric.name)
        if other not in rivals:
            why = other.objection("stopped")
        chosen[other.names.candidate] = _with_reason(other, advice, why)._replace(step="keep_control")
    return chosen


def _telling_metric(winners: Sequence[Assessment]) -> Metric | Ratio:
    """Return the first metric on which any of them is better: the primary one, unless all are only as good on it."""
    metrics = ordered(winners[0].contract)
    return next(metric for metric in metrics if any(each.verdict(metric) == "better" for each in winners))


def _lead(one: Assessment, other: Assessment, metric: Metric | Ratio) -> _Lead:
    """Compare two candidates while both ran, or else over all their time, which shows nothing.

    The test is conservative where they share control's units.
    """
    own, others = _improvement(one, metric, other), _improvement(other, metric, one)
    if own and others:
        behind, ahead = sorted((own, others), key=lambda each: each.estimate)
        if ahead.estimate - behind.estimate > math.hypot(ahead.estimate - ahead.low, behind.high - behind.estimate):
            return _Lead(own.estimate - others.estimate, is_shown=True)
    own, others = _improvement(one, metric), _improvement(other, metric)
    return _Lead((own.estimate if own else 0) - (others.estimate if others else 0), is_shown=False)


def _improvement(assessment: Assessment, metric: Metric | Ratio, rival: Assessment | None = None) -> Interval | None:
    seen = assessment.trial.metrics[metric.name]
    pair = seen.alongside.get(rival.names.candidate, seen.overall) if rival else seen.overall
    effect = compare(pair, metric, assessment.standard(metric)).effect
    return effect.absolute.towards(metric.goal) if effect else None


def _with_reason(assessment: Assessment, advice: Mapping[str, Advice], reason: Objection) -> Advice:
    step, reasons = advice[assessment.names.candidate]
    return Advice(step, [*reasons, *reasons_of(assessment, [reason])])
