"""Words the questions of second readings, and says which of them hold a release.

| the verdict on a metric | its question is |
|---|---|
| is withheld, and the metric decides the test | an objection |
| is worse or open, or has lost a gain that the candidate needs | a reason, beside that verdict |
| any other | a note |
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace

from contracts.flags import Metric, RatioMetric
from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.rows import effect_row
from readout.decide.second_readings import Question, SecondResult
from readout.decide.verdicts import MetricVerdict
from readout.format import capitalize_first, change, plain, shortlist
from readout.observed import metrics_by_role
from readout.result import GOOD_VERDICTS, ReasonRow


def withholding_questions(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield the questions on which the verdicts of the deciding metrics wait."""
    held = [metric for metric in assessment.deciding_metrics if _is_held(assessment, metric)]
    for objection in ask(
        assessment, (result for metric in held for result in assessment.verdicts[metric.name].questions)
    ):
        is_unfit = any(assessment.verdicts[name].name == "unfit" for name in objection.metrics)
        yield replace(objection, stops_rollout=is_unfit and objection.rule == "ids")


def questions_beside(assessment: CandidateAssessment, metrics: Iterable[Metric | RatioMetric]) -> Iterator[ReasonRow]:
    """Yield the questions that could improve these verdicts. They hold nothing, so they have the verdict's code."""
    for metric in metrics:
        verdict = assessment.verdicts[metric.name]
        if not _is_held(assessment, metric):
            for sentence in _sentences(assessment, verdict):
                yield ReasonRow(assessment.names.candidate, verdict.name, metric.name, sentence)


def describe_questions(assessment: CandidateAssessment, reasons: Iterable[ReasonRow]) -> Iterator[str]:
    """Yield the questions that no objection and no reason asks."""
    asked = {reason.text for reason in reasons}
    named = set[str]()
    for metric in metrics_by_role(assessment.contract):
        if not _is_held(assessment, metric):
            yield from (text for text in _sentences(assessment, assessment.verdicts[metric.name]) if text not in asked)
        yield from _name_unasked(assessment, metric, named)


def ask(
    assessment: CandidateAssessment, results: Iterable[SecondResult], outcome: str = "is different"
) -> Iterator[ReleaseObjection]:
    """Yield an objection for each question, with the first of its results for each metric."""
    by_question = defaultdict[Question, dict[str, SecondResult]](dict)
    for result in results:
        by_question[result.reading.question].setdefault(result.metric.name, result)

    deciding = {metric.name for metric in assessment.deciding_metrics}
    for question, by_metric in by_question.items():
        changes = shortlist([_describe_change(assessment, result) for result in by_metric.values()])
        metrics = [name for name in by_metric if name in deciding]
        yield objection_of(question, f"the result {outcome}: {changes}", metrics)


def objection_of(question: Question, result: str, metrics: Iterable[str] = ()) -> ReleaseObjection:
    return ReleaseObjection(Cause.QUESTION, {"text": question.ask(result)}, [*metrics], code=question.rule)


def _is_held(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> bool:
    """Return whether a second reading keeps a deciding metric from a good verdict. A canary needs no such verdict."""
    verdict = assessment.verdicts[metric.name]
    is_withheld = verdict.withheld_by is not None and verdict.name not in GOOD_VERDICTS
    needs_verdict = assessment.observed.phase == "ab" or verdict.cause == "doubted_ids"
    return is_withheld and needs_verdict and metric.role != "other"


def _name_unasked(assessment: CandidateAssessment, metric: Metric | RatioMetric, named: set[str]) -> Iterator[str]:
    """Name what shapes a figure, even if its verdict holds either way: the largest unit, or a difference before.

    Each unit is named for its first metric only, and added to `named`.
    """
    stats = assessment.stats.metrics[metric.name]
    heaviest = [unit for unit in stats.dominant_units if unit.whole == "total"][:1]
    heaviest = [unit for unit in heaviest if str(unit) not in named]
    named.update(map(str, heaviest))
    readings = assessment.second_readings.of_metric(metric, replace(stats, dominant_units=heaviest))
    asked = {result.reading.cause for result in assessment.verdicts[metric.name].questions}
    for reading in readings:
        if reading.cause in {"dominant", "history"} - asked and assessment.is_comparable:
            question = reading.question
            result = _describe_change(assessment, reading.judge(metric, assessment.criteria(metric)))
            yield f"{question.seen} {capitalize_first(question.condition)}, the result is: {result}."


def _sentences(assessment: CandidateAssessment, verdict: MetricVerdict) -> Iterator[str]:
    return map(str, ask(assessment, verdict.questions, "is different" if verdict.withheld_by else "is good"))


def _describe_change(assessment: CandidateAssessment, result: SecondResult) -> str:
    verdict = MetricVerdict(result.comparison.finding, "interval", result.comparison)
    row = effect_row(result.metric, assessment.names.candidate, verdict)
    figure = "no estimate" if row.effect is None else change(row)
    return f"{plain(row.name)} ({figure}{', inconclusive' if verdict.name == 'open' else ''})"
