"""Counts the answers that arrived but were of no use, from the outcome that our clients publish for each request."""

from typing import Any, Final

import numpy as np

from contracts.flags import Contract
from unit_metrics.unit_values.pairs import EntryEventPairs, NumberedEvents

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


def count_faults(pairs: EntryEventPairs, readings: NumberedEvents) -> dict[str, Any]:
    """Return the entries' columns that count their reported answers, the unusable answers, and each fault."""
    faults = readings["faults"]
    answers = pairs.having(faults != UNREPORTED)
    unusable = answers.having(faults > 0)
    by_fault = {
        f"{fault}_answers": unusable.having(np.bitwise_and(faults, 1 << bit) > 0).counts
        for bit, fault in enumerate(ANSWER_FAULTS)
    }
    return {"reported_answers": answers.counts, "unusable_answers": unusable.counts, **by_fault}
