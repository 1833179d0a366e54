"""Counts the answers that arrived but were of no use, from the outcome that our clients publish for each request."""

from collections.abc import Collection
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from contracts.flags import Contract
from unit_metrics.kernel.event_readings import NamedEvents
from unit_metrics.kernel.ranges import EventRanges

CALL_EVENT: Final = "ai_model_call"

ANSWER_FAULTS: Final = ("refused", "filtered", "truncated", "empty")
"""The boolean fields of `CALL_EVENT` that make an answer unusable."""

UNREPORTED: Final = -1
"""The `faults` of a reading that says nothing about an answer. Other readings have a bit for each of their faults."""


def faults_without_metric(contract: Contract) -> list[str]:
    """Return the faults that no primary or guardrail metric reads. Such a metric judges its fault by its own margin."""
    parts = (part for metric in contract.all_metrics if metric.role != "other" for part in metric.parts)
    measured = {part.field for part in parts if part.event == CALL_EVENT and not part.where}
    return [fault for fault in ANSWER_FAULTS if fault not in measured]


def read_faults(events: NamedEvents, compared: Collection[str]) -> npt.NDArray[np.int8]:
    """Return a bit for each of the compared faults of each event; `UNREPORTED` if the event has no field of a fault."""
    is_answer = events.is_named("outcome", CALL_EVENT)
    is_reported = np.zeros(len(is_answer), bool)
    faults = np.zeros(len(is_answer), np.int8)
    for bit, fault in enumerate(ANSWER_FAULTS if is_answer.any() else ()):
        numbers = events.numbers(fault)
        is_reported |= ~np.isnan(numbers)
        if fault in compared:
            faults[np.abs(numbers) > 0] |= 1 << bit
    return np.where(is_answer & is_reported, faults, np.int8(UNREPORTED))


def count_faults(ranges: EventRanges, faults: npt.NDArray[np.int8]) -> dict[str, Any]:
    """Return the entries' columns that count their reported answers, the unusable answers, and each fault."""
    is_unusable = faults > 0
    by_fault = {
        f"{fault}_answers": ranges.count(is_unusable & (faults & 1 << bit > 0))
        for bit, fault in enumerate(ANSWER_FAULTS)
    }
    return {
        "reported_answers": ranges.count(faults != UNREPORTED),
        "unusable_answers": ranges.count(is_unusable),
        **by_fault,
    }
