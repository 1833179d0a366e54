"""Says where the doubts of second readings appear. `open_questions` decides which of them a person must answer.

| the verdict on a metric | its doubt is |
|---|---|
| is withheld, and the metric decides the test | an objection |
| is worse or open, or has lost a gain that the candidate needs | a reason, beside that verdict |
| any other | a note |
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

from contracts.flags import Metric, RatioMetric
from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.question import Question
from readout.decide.rows import effect_row
from readout.decide.second_readings.reading import SecondResult
from readout.decide.verdicts import MetricVerdict
from readout.format import change, plain, shortlist
from readout.observed import metrics_by_role
from readout.result import GOOD_VERDICTS


def withholding_questions(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield the questions on which the verdicts of the deciding metrics wait."""
    held = [assessment.verdicts[metric.name] for metric in assessment.deciding_metrics if _is_held(assessment, metric)]
    for objection in ask(assessment, (result for verdict in held for result in verdict.questions)):
        is_unfit = any(assessment.verdicts[name].name == "unfit" for name in objection.metrics)
        yield replace(objection, stops_rollout=is_unfit and objection.rule == "ids")


def questions_beside(
    assessment: CandidateAssessment, metrics: Iterable[Metric | RatioMetric]
) -> Iterator[ReleaseObjection]:
    """Yield the questions about these metrics that hold nothing. They have the code of their metric's verdict."""
    for metric in metrics:
        verdict = assessment.verdicts[metric.name]
        if not _is_held(assessment, metric):
            for objection in ask(assessment, verdict.questions, "is different" if verdict.withheld_by else "is good"):
                yield replace(objection, code=verdict.name, metrics=[metric.name])


def describe_doubts(assessment: CandidateAssessment, mentioned: Collection[str | None]) -> Iterator[str]:
    """Yield the results of the second readings that shape a figure, unless their question's ID is `mentioned`.

    A reading that changes no verdict is named only for its first metric.
    """
    metrics = metrics_by_role(assessment.contract)
    named = {*mentioned}
    for objection in questions_beside(assessment, metrics):
        if objection.question and objection.question.id not in mentioned:
            named.add(objection.question.id)
            yield str(objection)

    for metric in metrics if assessment.is_comparable else ():
        for reading in assessment.second_readings(metric, assessment.stats.metrics[metric.name]):
            if reading.is_noteworthy and reading.question.id not in named:
                named.add(reading.question.id)
                result = reading.judge(assessment.criteria(metric))
                yield str(objection_of(reading.question, f"the result is: {_describe_change(assessment, result)}"))


def ask(
    assessment: CandidateAssessment, results: Iterable[SecondResult], outcome: str = "is different"
) -> Iterator[ReleaseObjection]:
    """Yield an objection for each question, with the first of its results for each metric."""
    by_question = defaultdict[str, dict[str, SecondResult]](dict)
    for result in results:
        by_question[result.reading.question.id].setdefault(result.metric.name, result)

    deciding = {metric.name for metric in assessment.deciding_metrics}
    for by_metric in by_question.values():
        first, *_ = own_results = [*by_metric.values()]
        changes = shortlist([_describe_change(assessment, result) for result in own_results])
        metrics = [name for name in by_metric if name in deciding]
        objection = objection_of(first.reading.question, f"the result {outcome}: {changes}", metrics)
        yield replace(objection, may_be_harm=any(_may_be_harm(assessment, result) for result in own_results))


def objection_of(question: Question, result: str, metrics: Iterable[str] = ()) -> ReleaseObjection:
    """Return the objection that leads to a question, one of whose answers may stop the candidate."""
    figures = {"seen": question.seen, "result": question.describe(result)}
    return ReleaseObjection(
        Cause.QUESTION, figures, [*metrics], code=question.rule, question=question, may_be_harm=True
    )


def _is_held(assessment: CandidateAssessment, metric: Metric | RatioMetric) -> bool:
    """Return whether a second reading keeps a deciding metric from a good verdict. A canary needs no such verdict."""
    verdict = assessment.verdicts[metric.name]
    if verdict.withheld_by is None or verdict.name in GOOD_VERDICTS or metric.role == "other":
        return False
    return assessment.observed.phase == "ab" or verdict.withheld_by.holds_canary


def _may_be_harm(assessment: CandidateAssessment, result: SecondResult) -> bool:
    """Return whether either answer makes a deciding metric worse. Contradicted IDs may, and their fix takes time."""
    if result.metric.role == "other":
        return False
    if result.reading.is_contradiction:
        return True
    return "worse" in {result.comparison.finding, assessment.verdicts[result.metric.name].comparison.finding}


def _describe_change(assessment: CandidateAssessment, result: SecondResult) -> str:
    verdict = MetricVerdict(result.comparison.finding, "interval", result.comparison)
    row = effect_row(result.metric, assessment.names.candidate, verdict)
    figure = "no estimate" if row.effect is None else change(row)
    return f"{plain(row.name)} ({figure}{', inconclusive' if verdict.name == 'open' else ''})"
