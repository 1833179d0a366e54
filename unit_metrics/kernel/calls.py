"""What exposures say about their calls: whether a call is an attempt, was answered, and used a fallback."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntFlag
from typing import Final

import numpy as np
import numpy.typing as npt

from contracts.flags import Contract, Route
from contracts.route_settings import step_models
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.event_rows import EventRows

Codes = npt.NDArray[np.integer]
"""Numbers or hashes that stand for texts."""

NO_TRACE: Final = 0


class CallMark(IntFlag):
    """The bits of a call's column `marks`."""

    FAILED = 1
    CANCELLED = 2
    UNANSWERED = FAILED | CANCELLED
    FALLBACK_USED = 4
    """The service reports a fallback."""
    NAMES_ROUTE = 8

    # The results of `classify_model`.
    PLANNED_MODEL = 16
    OTHER_MODEL = 32
    UNKNOWN_MODEL = 64

    # Only readouts set these marks.
    EVALUATION = 128
    CACHE_HIT = 256
    DRIFTED = 512
    OFFLINE = 1024

    def is_in(self, marks: Codes) -> Booleans:
        """Return which calls have any of this mark's bits."""
        return marks & self.value > 0


@dataclass
class Attempts(EventRows):
    """Calls that ran or tried a route. `time` is their start."""

    arrival: Integers
    """When the event was published; `time` if that is unknown."""
    call_id: Integers
    """A hash that an attempt shares with the outcomes that name it; see `hash_call_ids`."""
    trace: Integers
    """A hash of the trace ID, or `NO_TRACE`."""
    marks: Codes


def find_evaluations(
    variation: Codes, event: Codes, *, names_route: Booleans, fell_back: Booleans, is_unanswered: Booleans
) -> Booleans:
    """Return which exposures are flag evaluations: they name no route, while other exposures of their variation do.

    A flag evaluation cannot fail or use a fallback. So if an exposure without a route reports a failure or a fallback,
    all exposures with the same `event` name count as attempts.
    """
    is_evaluation = np.zeros(len(variation), bool)
    for code in np.unique(variation[~names_route]):
        is_variation = variation == code
        if (is_variation & names_route & ~fell_back).any():
            lacks_route = is_variation & ~names_route
            attempt_names = event[lacks_route & (fell_back | is_unanswered)]
            is_evaluation |= lacks_route & ~np.isin(event, attempt_names)
    return is_evaluation


def classify_model(
    model: str | None, settings: str | None, planned: Iterable[Route], declared: Iterable[Route]
) -> CallMark:
    """Return whether an answer came from its `planned` routes, from another `declared` route, or from neither."""
    if model is None:
        return CallMark(0)
    unplanned = [name for name in (model, *step_models(settings)) if not is_model_of(planned, name)]
    if not unplanned:
        return CallMark.PLANNED_MODEL
    return CallMark.OTHER_MODEL if any(is_model_of(declared, name) for name in unplanned) else CallMark.UNKNOWN_MODEL


def mark_other_models(marks: Codes, time: Integers, planned_since: Integers) -> Codes:
    """Mark an unknown model as another model, once its variation's planned model has answered.

    No pattern covers every alias of a model, so an unfamiliar name alone is no fallback.
    """
    is_other = CallMark.UNKNOWN_MODEL.is_in(marks) & (time >= planned_since)
    return np.where(is_other, marks | CallMark.OTHER_MODEL.value, marks)


def routes_with_model(contract: Contract) -> list[Route]:
    return [route for route in contract.variations.values() if route.model_pattern]


def is_model_of(routes: Iterable[Route], model: str) -> bool:
    return any(route.accepts_model(model) for route in routes)
