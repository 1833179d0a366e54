"""Converts a step that version 0.6.0 has approved. It recorded no terms, and its steps promised less than today's."""

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from contracts.flags import Contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step


def convert_step(step: Step, load_plan: Callable[[str], Contract]) -> Step:
    """Return a stored record as the present version would state it. Its terms are those of the approved flag file."""
    if step.terms is None:
        step = _without_follow_up(step)
        with suppress(FileNotFoundError):
            terms = PlannedFlag(load_plan(step.version)).terms
            step = replace(step, terms=replace(terms, is_inferred=True))
    return step


def _without_follow_up(step: Step) -> Step:
    """Return a record after which no responder changes the flag again, since a person may have set it meanwhile.

    Today, a write that was begun is taken back if it arrives late, and a stop is repeated until it is verified.
    """
    if step.status == "applying":
        return replace(step, status="approved")  # `begun_at` still makes a responder wait for the write
    if step.kind == "stop" and step.status == "applied":
        return replace(step, status="verified")
    return step
