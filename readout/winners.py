"""Chooses among several winners, since a flag has one default."""

import math
from collections.abc import Mapping, Sequence
from typing import Final

from contracts.flags import Metric, Ratio
from readout.assessment import Assessment
from readout.decision import Advice, reasons_of
from readout.objections import Objection
from readout.observed import ordered
from readout.statistics import Interval

_WINS: Final = ("expand", "make_default")


def choose_winner(assessments: Sequence[Assessment], advice: Mapping[str, Advice]) -> dict[str, Advice]:
    """Return the advice with one default at most: the winner that is ahead. It says whether its lead is shown."""
    winners = [each for each in assessments if advice[each.names.candidate].step in _WINS]
    if len(winners) < 2:  # noqa: PLR2004 - nothing to choose
        return dict(advice)

    metric = _telling_metric(winners)
    # A winner that was taken out of use is not brought back.
    best, *others = sorted(
        winners,
        key=lambda each: (each.trial.calls.is_running.candidate, _improvement(each, metric).estimate),
        reverse=True,
    )
    chosen = dict(advice)
    rivals = [each for each in others if _improvement(each, metric).estimate <= _improvement(best, metric).estimate]
    if rivals:
        second = max(rivals, key=lambda each: _improvement(each, metric).estimate)
        is_shown = all(_is_ahead(_improvement(best, metric), _improvement(each, metric)) for each in rivals)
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


def _improvement(assessment: Assessment, metric: Metric | Ratio) -> Interval:
    effect = assessment.judgements[metric.name].comparison.effect
    return effect.absolute.towards(metric.goal) if effect else Interval(-math.inf, -math.inf, math.inf)


def _is_ahead(one: Interval, other: Interval) -> bool:
    """Return whether an effect exceeds another. That is conservative where both share control's units."""
    return one.estimate - other.estimate > math.hypot(one.estimate - one.low, other.high - other.estimate)


def _with_reason(assessment: Assessment, advice: Mapping[str, Advice], reason: Objection) -> Advice:
    step, reasons = advice[assessment.names.candidate]
    return Advice(step, [*reasons, *reasons_of(assessment, [reason])])
