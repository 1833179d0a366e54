"""Finds the steps of requests among the events of a close. A fact counts the steps in its own window."""

from typing import Final

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import DictionaryColumn, Integers, to_microseconds
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.call_outcomes import TimedOutcomes
from unit_metrics.kernel.calls import ATTEMPT_COLUMNS, Attempts
from unit_metrics.kernel.event_rows import EventRows
from unit_metrics.kernel.grouping import find_shared_keys
from unit_metrics.kernel.steps import Steps

STEP_COLUMNS: Final = ATTEMPT_COLUMNS | {"event_time"}
"""The exposure columns that are needed to find steps."""


class FactSteps:
    """Collects exposures and outcomes in any number of pieces. The number of a fact stands for their unit."""

    def __init__(self, contract: DictionaryColumn) -> None:
        """Take the contract of each fact."""
        self._call_event = contract.map_to_values(lambda version: version.call_event)
        self._attempts: list[Attempts] = []
        self._outcomes: list[TimedOutcomes] = []
        self._is_call = [np.empty(0, bool)]

    def add_exposures(self, exposures: pa.Table, fact: Integers) -> None:
        self._attempts.append(Attempts.of_exposures(_rows_of(exposures, fact), exposures))

    def add_outcomes(self, outcomes: pa.Table, fact: Integers) -> None:
        names = DictionaryColumn.encode(outcomes["event"])
        is_call = self._call_event.take(fact).zip_with(names).where(str.__eq__)
        timed = TimedOutcomes.of_outcomes(_rows_of(outcomes, fact), outcomes, BillRule.FURTHER_CALLS)  # no bills
        self._outcomes.append(timed.at(is_call))
        self._is_call.append(is_call)

    def find(self) -> Steps | None:
        """Return the steps among the outcomes, in the order in which they were added; None if there are none."""
        if not self._attempts:
            return None
        attempts = Attempts.followed_by(*self._attempts)
        if not len(find_shared_keys(attempts)):
            return None
        return Steps.of(attempts, TimedOutcomes.followed_by(*self._outcomes)).spread(np.concatenate(self._is_call))


def _rows_of(events: pa.Table, fact: Integers) -> EventRows:
    return EventRows(to_microseconds(events["event_time"]), unit=fact, variation=np.zeros_like(fact))
