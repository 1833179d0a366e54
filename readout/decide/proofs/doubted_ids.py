"""Objects to results that rest on IDs which the data contradicts. It is part of `data_quality`.

Their recount is a second reading. But a contradiction is more than a guess, so it may also pause a candidate. Like any
reading that `holds_canary`, it counts before there is a good verdict to withhold.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from contracts.flags import Metric, RatioMetric
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, compare, looks_worse
from readout.decide.objections import ReleaseObjection
from readout.decide.proofs.answers import unusable_metric
from readout.decide.proofs.model_calls import UNANSWERED
from readout.decide.questions import ask
from readout.decide.second_readings.reading import SecondResult
from readout.decide.second_readings.records import describe_doubted_ids
from readout.observed import MetricStats
from readout.statistics import CANARY_HARM_LEVEL

_LENIENT: Final = ComparisonCriteria(CANARY_HARM_LEVEL)


def id_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield objections if only a recount looks worse, or if dropped events explain all of a metric's harm."""
    if not assessment.is_comparable:
        return
    calls = assessment.stats.calls
    for rate, stats in ((UNANSWERED, calls.unanswered), (unusable_metric(assessment), calls.unusable)):
        results = _hidden_harm(assessment, rate, stats, ComparisonCriteria(assessment.budget.calls()))
        is_worse = any(result.finding == "worse" for result in results)
        yield from (replace(objection, stops_rollout=is_worse) for objection in ask(assessment, results))

    for metric in assessment.deciding_metrics:
        stats = assessment.stats.metrics[metric.name]
        verdict = assessment.verdicts[metric.name]
        criteria = assessment.criteria(metric)
        if verdict.name == "worse" and assessment.dropped_events:
            recounts = _recounts(assessment, metric, stats, criteria)
            harmless = [
                each for each in recounts if each.finding != "worse" and not looks_worse(each.comparison, metric)
            ]
            yield from (replace(objection, stops_rollout=True) for objection in ask(assessment, harmless))
        elif verdict.name in {"open", "too_few"} and not verdict.withheld_by:
            yield from ask(assessment, _hidden_harm(assessment, metric, stats, criteria))


def describe_all_doubted_ids(assessment: CandidateAssessment) -> str:
    """Return a sentence for each doubted field, for a proof without an objection to it."""
    return " ".join(f"{describe_doubted_ids(doubted)}." for doubted in assessment.stats.doubted_ids)


def _recounts(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, stats: MetricStats, criteria: ComparisonCriteria
) -> list[SecondResult]:
    readings = assessment.second_readings(metric, stats)
    return [reading.judge(criteria) for reading in readings if reading.is_contradiction]


def _hidden_harm(
    assessment: CandidateAssessment, metric: Metric | RatioMetric, stats: MetricStats, criteria: ComparisonCriteria
) -> list[SecondResult]:
    """Return the readings that look worse although the figures do not, by the standard that holds a canary."""
    readings = [reading for reading in assessment.second_readings(metric, stats) if reading.holds_canary]
    if not readings or looks_worse(compare(stats.overall, metric, _LENIENT), metric):
        return []
    return [each.judge(criteria) for each in readings if looks_worse(compare(each.pair, metric, _LENIENT), metric)]
