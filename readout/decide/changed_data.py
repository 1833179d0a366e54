"""Asks whether a change of the data is real. Until it is repaired or acknowledged, its metrics get no good verdict."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from contracts.text.formatting import count_of
from contracts.times import to_microseconds
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.question import Question
from readout.decide.second_readings.comparison_context import ComparisonContext
from readout.format import moment, plain, shortlist, to_second
from readout.observed import ObservedChange
from signals.subjects import is_confirmed

_SAMPLING_MARGIN: Final = timedelta(hours=1)
"""A unit is sampled once per hour, so a change may be this much longer at each end."""


def find_open_changes(context: ComparisonContext) -> list[ObservedChange]:
    """Return the changes in control or the candidate that nobody has acknowledged. One that recurs is listed once."""
    answers = [(answer.subjects, to_microseconds(answer.at)) for answer in context.observed.acknowledged]
    recurrences = defaultdict[tuple[object, ...], list[ObservedChange]](list)
    for change in context.observed.data_changes:
        is_answered = is_confirmed(change.subject, to_microseconds(to_second(change.answered_since)), answers)
        if not is_answered and (not change.variations or {*change.variations} & {*context.names}):
            recurrences[change.subject, change.metrics, change.variations].append(change)
    return [_mention_later(first, later) for first, *later in recurrences.values()]


def _mention_later(first: ObservedChange, later: Sequence[ObservedChange]) -> ObservedChange:
    """One acknowledgement confirms them all. After a repair of the first, the next is asked about."""
    if not later:
        return first
    again = f"It changed {count_of(len(later), 'more time')}, last on {moment(later[-1].since)} UTC"
    return replace(first, description=f"{first.description}. {again}")


def object_to_changes(
    context: ComparisonContext, changes: Sequence[ObservedChange], deciding: Collection[str]
) -> Iterator[ReleaseObjection]:
    """Yield a question for each change that concerns one of the `deciding` metrics."""
    for change in changes:
        if metrics := [name for name in change.metrics if name in deciding]:
            question = _ask(context, change)
            figures = {"seen": question.seen, "result": f"That concerns {shortlist([*map(plain, metrics)])}."}
            yield ReleaseObjection(Cause.QUESTION, figures, metrics, question=question, may_be_harm=True)


def describe_changes(
    context: ComparisonContext, changes: Sequence[ObservedChange], asked: Collection[str]
) -> Iterator[str]:
    """Name each change. Give its repair too, unless the ID of its question is `asked`."""
    for change in changes:
        question = _ask(context, change)
        when = f"The data for {shortlist([*map(plain, change.metrics)])} changed on {moment(change.since)} UTC"
        if question.id in asked:
            yield f"{when}; see the question."
        else:
            yield f"{when}. {question.seen} If that is a fault, {question.yes or question.no}."


def _ask(context: ComparisonContext, change: ObservedChange) -> Question:
    seen = f"{change.description}."
    subjects = (change.subject,)
    if change.is_about_ids:
        fix = context.start_over("send the same IDs in all events")
        return Question("Have the IDs changed?", yes=fix, seen=seen, subjects=subjects)

    if change.repair:
        repair = change.repair
    elif change.until:
        repair = context.leave_out(
            [(to_second(change.since) - _SAMPLING_MARGIN, to_second(change.until) + _SAMPLING_MARGIN)]
        )
    else:
        repair = context.start_over("fix the service")
    return Question(
        f"Is the change of {moment(change.since)} UTC real?", yes="", no=repair, seen=seen, subjects=subjects
    )
