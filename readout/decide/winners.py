"""Chooses among several winners, since a flag can have only one default variation."""

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from contracts.flags import Metric, RatioMetric
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import compare
from readout.decide.decision import CandidateAdvice, reasons_of
from readout.decide.objections import Cause, ReleaseObjection
from readout.observed import metrics_by_role
from readout.statistics import ConfidenceInterval

_WINNING_STEPS: Final = ("expand", "make_default")


class _Lead(NamedTuple):
    """By how much one candidate's improvement exceeds another's."""

    size: float
    is_significant: bool


def choose_winner(
    assessments: Sequence[CandidateAssessment], advice: Mapping[str, CandidateAdvice]
) -> dict[str, CandidateAdvice]:
    """Return the advice, changed so that at most one candidate becomes the default.

    For example, A improves the primary metric by 5 points and B by 3, and both have the step `make_default`. A keeps
    that step, with a reason that says whether its lead of 2 points is significant. B gets `keep_control`, as the
    runner-up. If A no longer gets traffic, B is chosen instead. Candidates with the step `expand` all keep it.
    """
    updated = dict(advice)
    winners = [assessment for assessment in assessments if advice[assessment.names.candidate].step in _WINNING_STEPS]
    if len(winners) <= 1:
        return updated

    metric = _choose_ranking_metric(winners)
    ranking = sorted(winners, key=lambda winner: _count_defeats(winner, winners, metric))

    # A winner that was taken out of use is not brought back.
    running = [winner for winner in ranking if winner.stats.calls.is_running.candidate]
    best = running[0] if running else ranking[0]
    best_name = best.names.candidate
    ranking.remove(best)

    leads = {}  # over the candidates that are behind the best candidate, in order of rank
    for rival in ranking:
        name = rival.names.candidate
        lead = _measure_lead(best, rival, metric)
        if lead.size >= 0:
            leads[name] = lead
            reason = rival.objection(Cause.RUNNER_UP, best=best_name, metric=metric.name)
        else:  # a rival that is ahead was passed over because it no longer gets traffic
            reason = rival.objection(Cause.STOPPED)

        if advice[name].step == "make_default":
            updated[name] = _add_reason(advice[name], rival, reason)._replace(step="keep_control")

    if leads:
        cause = Cause.CLEAR_LEAD if all(lead.is_significant for lead in leads.values()) else Cause.UNCLEAR_LEAD
        runner_up = next(iter(leads))
        reason = best.objection(cause, other=runner_up, metric=metric.name)
        updated[best_name] = _add_reason(advice[best_name], best, reason)
    return updated


def _choose_ranking_metric(winners: Sequence[CandidateAssessment]) -> Metric | RatioMetric:
    """Return the first metric on which any winner is better, or else the primary metric."""
    metrics = metrics_by_role(winners[0].contract)
    gains = (metric for metric in metrics if any(winner.verdict(metric) == "better" for winner in winners))
    return next(gains, metrics[0])


def _count_defeats(
    candidate: CandidateAssessment, winners: Sequence[CandidateAssessment], metric: Metric | RatioMetric
) -> int:
    """Return how many other winners are ahead of a candidate."""
    return sum(_measure_lead(candidate, rival, metric).size < 0 for rival in winners if rival is not candidate)


def _measure_lead(candidate: CandidateAssessment, rival: CandidateAssessment, metric: Metric | RatioMetric) -> _Lead:
    """Return the lead during the time in which both candidates ran, if that lead is significant.

    Otherwise return the difference of their overall improvements, which never counts as significant.
    """
    gain = _improvement(candidate, metric, alongside=rival)
    rival_gain = _improvement(rival, metric, alongside=candidate)
    if gain and rival_gain and _differ_significantly(gain, rival_gain):
        return _Lead(gain.estimate - rival_gain.estimate, is_significant=True)

    gain = _improvement(candidate, metric)
    rival_gain = _improvement(rival, metric)
    estimate = gain.estimate if gain else 0
    rival_estimate = rival_gain.estimate if rival_gain else 0
    return _Lead(estimate - rival_estimate, is_significant=False)


def _differ_significantly(first: ConfidenceInterval, second: ConfidenceInterval) -> bool:
    """Compare two improvements as if they were independent. That is conservative if they share control's units."""
    behind, ahead = sorted((first, second), key=lambda interval: interval.estimate)
    margin_of_error = math.hypot(ahead.estimate - ahead.low, behind.high - behind.estimate)
    return ahead.estimate - behind.estimate > margin_of_error


def _improvement(
    candidate: CandidateAssessment, metric: Metric | RatioMetric, alongside: CandidateAssessment | None = None
) -> ConfidenceInterval | None:
    """Return a candidate's improvement over control: overall, or while it ran alongside another candidate."""
    stats = candidate.stats.metrics[metric.name]
    pair = stats.alongside.get(alongside.names.candidate, stats.overall) if alongside else stats.overall
    effect = compare(pair, metric, candidate.criteria(metric)).effect
    return effect.absolute.towards(metric.goal) if effect else None


def _add_reason(advice: CandidateAdvice, candidate: CandidateAssessment, reason: ReleaseObjection) -> CandidateAdvice:
    return CandidateAdvice(advice.step, [*advice.reasons, *reasons_of(candidate, [reason])])
