"""Objects to results that rest on IDs which the data contradicts. It is part of `data_quality`."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from contracts.flags import Metric, RatioMetric
from contracts.text.formatting import count_of
from contracts.text.one_line import shorten
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, MetricComparison, compare, looks_worse
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.proofs.answers import unusable_metric
from readout.decide.proofs.model_calls import UNANSWERED
from readout.decide.recounts import compare_recount
from readout.decide.rows import effect_row
from readout.decide.verdicts import MetricVerdict
from readout.format import change, plain, shortlist
from readout.observed import DoubtedIds, MetricStats
from readout.statistics import CANARY_HARM_LEVEL

_MAX_SHOWN_LENGTH: Final = 60  # characters of an ID
_LENIENT: Final = ComparisonCriteria(CANARY_HARM_LEVEL)

_CAUSES: Final = {
    "eventId": Cause.SHARED_EVENT_ID,
    "userRequestId": Cause.SHARED_REQUEST_ID,
    "traceId": Cause.SHARED_REQUEST_ID,
    "version": Cause.SHARED_EVENT_ID,
    "moved": Cause.POSSIBLE_UPDATES,
}


class _ChangedResult(NamedTuple):
    """A metric whose result the recount does not confirm."""

    metric: Metric | RatioMetric
    recount: MetricComparison
    stops_rollout: bool


def id_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection for each doubted field, if the recount changes a deciding metric or a rate of failures."""
    results = [*_find_changed_metrics(assessment), *_find_changed_rates(assessment)]
    if not results:
        return

    for doubted in assessment.stats.doubted_ids:
        yield assessment.objection(
            _CAUSES[doubted.field],
            [result.metric.name for result in results if result.metric in assessment.deciding_metrics],
            finding=_describe(doubted),
            events=count_of(doubted.count, "event"),
            changes=shortlist([_describe_change(assessment, result) for result in results]),
            restart=_describe_restart(assessment),
            stops_rollout=any(result.stops_rollout for result in results),
        )


def describe_doubted_ids(assessment: CandidateAssessment) -> str:
    """Return a sentence for each doubted field, for a proof without an objection to it."""
    return " ".join(f"{_describe(doubted)}." for doubted in assessment.stats.doubted_ids)


def _describe_restart(assessment: CandidateAssessment) -> str:
    """Say how to get a result without the events from before a fix."""
    observed = assessment.observed
    if observed.imported:
        return "import again"
    if observed.plan:
        return "start over with evidence release stop and evidence release advance"
    return "add the state offline for the time before the fix"


def _find_changed_metrics(assessment: CandidateAssessment) -> Iterator[_ChangedResult]:
    """Yield the deciding metrics that have no verdict because of the recount, or look worse only in the recount."""
    for metric in assessment.deciding_metrics:
        stats = assessment.stats.metrics[metric.name]
        verdict = assessment.verdicts[metric.name]
        is_harmed = verdict.comparison.finding == "worse"
        recount = compare_recount(stats, metric, assessment.criteria(metric), is_harmed=is_harmed)
        if recount is None:
            continue
        is_overruled = verdict.cause == "doubted_ids" and verdict.name != "as_good"
        is_undecided = verdict.name in {"open", "too_few"}
        if is_overruled or (is_undecided and _hides_harm(assessment, metric, stats)):
            yield _ChangedResult(metric, recount, stops_rollout=verdict.name == "unfit")


def _find_changed_rates(assessment: CandidateAssessment) -> Iterator[_ChangedResult]:
    """Yield the rates of failed and of unusable answers, if they look worse only in the recount."""
    calls = assessment.stats.calls
    for rate, stats in ((UNANSWERED, calls.unanswered), (unusable_metric(assessment), calls.unusable)):
        if stats.recount and _hides_harm(assessment, rate, stats):
            recount = compare(stats.recount, rate, ComparisonCriteria(assessment.budget.calls()))
            yield _ChangedResult(rate, recount, stops_rollout=recount.finding == "worse")


def _hides_harm(assessment: CandidateAssessment, metric: Metric | RatioMetric, stats: MetricStats) -> bool:
    """Return whether only the recount looks worse, by the standard that holds a canary."""
    recounted = compare_recount(stats, metric, _LENIENT)
    if recounted is None or not assessment.is_comparable:
        return False
    counted = compare(stats.overall, metric, _LENIENT)
    return looks_worse(recounted, metric) and not looks_worse(counted, metric)


def _describe(doubted: DoubtedIds) -> str:
    """Say what was seen of a field, with an example."""
    example, unit_id = (shorten(text, _MAX_SHOWN_LENGTH) for text in (doubted.example, doubted.unit_id))
    where = f"{doubted.field}, such as {example!r} of {unit_id!r}"
    if doubted.field == "eventId":
        return f"Different events have the same {where}"
    if doubted.field == "version":
        return f"Corrections without a unique eventId are left out, such as one of {unit_id!r}"
    if doubted.field == "moved":
        return f"Versions such as {example!r} of {unit_id!r} count at their original's time, outside a metric's window"
    return f"{count_of(doubted.count, 'request')} may be several requests with the same {where}"


def _describe_change(assessment: CandidateAssessment, result: _ChangedResult) -> str:
    verdict = MetricVerdict(result.recount.finding, "interval", result.recount)
    return f"{plain(result.metric.name)} ({change(effect_row(result.metric, assessment.names.candidate, verdict))})"
