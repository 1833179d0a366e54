"""Chooses the questions that a person must answer: those whose answer can change a candidate's next step."""

import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import msgspec

from readout.decide.assessment import CandidateAssessment
from readout.decide.decision import CandidateAdvice, advise, prove
from readout.decide.objections import ReleaseObjection
from readout.decide.proofs.findings import ask_about_high_passes
from readout.decide.proofs.proof import Proof
from readout.decide.question import Question
from readout.decide.questions import questions_beside
from readout.format import moment
from readout.observed import ObservedRelease
from readout.result import STOP_STEPS, QuestionRow, ReasonRow


def find_decisive_doubts(
    assessment: CandidateAssessment, proofs: Sequence[Proof], advice: CandidateAdvice
) -> list[ReleaseObjection]:
    """Return a candidate's doubts that may be harm, or are among the only reasons against a better step."""
    doubts = [objection for proof in proofs for objection in proof.objections if objection.question]
    doubts += questions_beside(assessment, assessment.deciding_metrics)
    of_deciding = {doubt.question for doubt in doubts}
    others = (metric for metric in assessment.contract.all_metrics if metric.role == "other")
    doubts += [doubt for doubt in questions_beside(assessment, others) if doubt.question not in of_deciding]
    doubts += ask_about_high_passes(assessment)
    if not doubts or advice.step is None or assessment.observed.is_superseded:
        return []

    is_held = _advise_at_best(assessment).step != advice.step
    holding = {reason.text for reason in advice.reasons if is_held}
    may_stop = advice.step not in {*STOP_STEPS, "keep_control", "remove_route"}

    def is_decisive(doubt: ReleaseObjection) -> bool:
        holds_better_step = str(doubt) in holding
        may_cause_stop = doubt.may_be_harm and may_stop
        return holds_better_step or may_cause_stop

    return [*filter(is_decisive, doubts)]


def list_questions(observed: ObservedRelease, doubts: Mapping[str, Sequence[ReleaseObjection]]) -> list[QuestionRow]:
    """Return each question once, with the results of all candidates, given the decisive doubts of each candidate."""
    questions: dict[str, Question] = {}
    results = defaultdict[str, list[tuple[str, str]]](list)
    for candidate, own_doubts in doubts.items():
        for doubt in own_doubts:
            if question := doubt.question:
                questions.setdefault(question.id, question)
                results[question.id].append((candidate, doubt.figures["result"]))
    return [_question_row(observed, question, results[question.id]) for question in questions.values()]


def with_questions(reasons: Sequence[ReasonRow], questions: Sequence[QuestionRow]) -> Iterator[ReasonRow]:
    """Complete each reason with its question and the answers, if that question is asked."""
    asked = {question.id: question for question in questions}
    for reason in reasons:
        if question := asked.get(reason.question or ""):
            yield msgspec.structs.replace(reason, text=f"{reason.text} {question}")
        else:
            yield msgspec.structs.replace(reason, question=None)


def describe_acknowledged(observed: ObservedRelease) -> Iterator[str]:
    """Say who has answered which question with `evidence signals ack`."""
    for answer in observed.acknowledged:
        why = answer.why.rstrip(".")
        yield f'{answer.by} acknowledged on {moment(answer.at)} UTC: "{answer.detail}" Reason: {why}.'


def _advise_at_best(assessment: CandidateAssessment) -> CandidateAdvice:
    """Return the next step if each question gets the answer that favours the candidate."""
    best = replace(assessment, presumes_best_answers=True)
    proofs = [
        replace(proof, objections=[objection for objection in proof.objections if not objection.question])
        for proof in prove(best)
    ]
    return advise(best, proofs)


def _question_row(observed: ObservedRelease, question: Question, results: Sequence[tuple[str, str]]) -> QuestionRow:
    """Return a question for the readout, given each candidate's name with a result of the second reading."""
    acknowledge = f"run evidence signals ack {question.id} --flag={shlex.quote(observed.flag_key)} --why REASON"
    has_several = len(observed.candidates) > 1
    return QuestionRow(
        id=question.id,
        text=question.text,
        detail=question.seen,
        results=[*dict.fromkeys(f"{name}: {result}" if has_several else result for name, result in results)],
        answers=(question.yes or acknowledge, question.no or acknowledge),
        variations=[*dict.fromkeys(name for name, _ in results)],
        subjects=question.subject_digests,
    )
