"""The part of `evidence signals ack` that answers a readout's question, or a warning about changed data."""

from cli.console import print_result
from cli.readout import read_lake
from contracts.errors import EvidenceError
from contracts.releases.commands import flag_command
from contracts.text.one_line import safe_text
from contracts.times import MAX_TIME
from signals.answers import QuestionAnswer, write_answer
from signals.signal import BEFORE_REPAIR, Signal
from signals.store import Acknowledgement
from signals.subjects import digest_subject
from sinks.storage import Storage


def answer_question(storage: Storage, flag_key: str, id_prefix: str, acknowledgement: Acknowledgement) -> None:
    """Record that what an open question is about counts as it is. Raises EvidenceError if no such question is open."""
    from readout.decide.readout import readout  # noqa: PLC0415 - loads DuckDB

    next_command = flag_command("readout", flag_key)
    for max_age in (MAX_TIME, 0):  # a stored comparison is quick, but may not have the question yet
        observed = read_lake(flag_key, experiment=None, max_age=max_age)
        result = readout(observed)
        questions = [question for question in result.questions if question.id.startswith(id_prefix)]
        if questions or not observed.refreshed_at:
            break
    if len(questions) != 1:
        raise EvidenceError(f"{flag_key} has no open question with the ID {id_prefix}; see: {next_command}")

    [question] = questions
    if not question.subjects:
        raise EvidenceError(f"this question needs one of its own answers: {question}")
    answer = QuestionAnswer(
        **dict(acknowledgement),
        flag_key=flag_key,
        experiment_key=result.experiment_key,
        subjects=tuple(question.subjects),
        detail=question.detail,
    )
    write_answer(storage, answer)
    print_result(f"Acknowledged {question.id}: {safe_text(question.detail)}")
    print_result(f"For the next step, run {next_command}")


def confirm_change(storage: Storage, warning: Signal, acknowledgement: Acknowledgement) -> None:
    """Record that a change of data is real. That answers the readout's question about it too."""
    seen, *_ = warning.summary.partition(BEFORE_REPAIR)
    answer = QuestionAnswer(
        **dict(acknowledgement),
        flag_key=warning.flag_key,
        experiment_key=warning.experiment_key,
        subjects=(digest_subject(warning.rule),),
        detail=f"{seen[0].upper()}{seen[1:]}.",
    )
    write_answer(storage, answer)
    print_result(f"Acknowledged {warning.id}: {safe_text(seen)}.")
    print_result("The warning ends within minutes, and readouts count those events as they are.")
