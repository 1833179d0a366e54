"""Words the open questions of a readout."""

from contracts.releases.commands import flag_command
from readout.decide.explain.pauses import next_command
from readout.result import BaseReadout


def count_open_questions(readout: BaseReadout) -> int:
    """Return the number of the readout's own questions, and of an import's."""
    return len(readout.questions) + len(readout.imported.open_questions if readout.imported else ())


def mention_questions(readout: BaseReadout) -> str:
    """Return the end of a headline, which says that questions are open."""
    count = len(readout.questions)
    return {0: "", 1: "; a question is open"}.get(count, f"; {count} questions are open")


def refer_to_questions(readout: BaseReadout) -> str:
    """Say where the open questions are, if there are any."""
    return f"To answer, run {flag_command('readout', readout.flag_key)}." if readout.questions else ""


def ask_in_one_paragraph(readout: BaseReadout) -> list[str]:
    """Return all questions with their answers, for a place that has only running text."""
    sentences = [" ".join([*question.findings, str(question)]) for question in readout.questions]
    return [*sentences, describe_what_follows(readout)] if sentences else []


def describe_what_follows(readout: BaseReadout) -> str:
    """Name the flag file that answers edit, and the command after any answer."""
    file = f"The flag file is {readout.decision.file}. " if readout.decision.file else ""
    then = "Then" if readout.imported else "Deploy any edit, and then"
    return f"{file}{then} run {next_command(readout)}."
