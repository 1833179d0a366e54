"""Finds the steps of requests among the events of a close. A fact counts the steps in its own window."""

from typing import Final

import numpy as np
import pyarrow as pa

from contracts.request_fields import LATENCY_FIELD
from sinks.formats.arrays import DictionaryColumn, Integers, map_lookup, to_microseconds
from unit_metrics.kernel.arrays import hash_texts
from unit_metrics.kernel.call_outcomes import TimedOutcomes, hash_call_ids
from unit_metrics.kernel.calls import ATTEMPT_COLUMNS, Attempts, read_reported_marks, read_request_keys
from unit_metrics.kernel.grouping import find_shared_keys
from unit_metrics.kernel.steps import Steps

STEP_COLUMNS: Final = ATTEMPT_COLUMNS | {"event_time", "checksum"}
"""The exposure columns that are needed to find steps."""


class FactSteps:
    """Collects exposures and outcomes in any number of pieces. The number of a fact stands for their unit."""

    def __init__(self, contract: DictionaryColumn) -> None:
        """Take the contract of each fact."""
        self._call_event = contract.map_to_values(lambda version: version.call_event)
        self._attempts: list[Attempts] = []
        self._checksums: list[Integers] = []
        self._outcomes: list[TimedOutcomes] = []
        self._is_call = [np.empty(0, bool)]

    def add_exposures(self, exposures: pa.Table, fact: Integers) -> None:
        time = to_microseconds(exposures["event_time"])
        self._checksums.append(exposures["checksum"].fill_null(0).to_numpy())
        self._attempts.append(
            Attempts(
                time=time,
                unit=fact,
                variation=np.zeros_like(fact),
                arrival=time,
                call_id=hash_texts(exposures["event_id"]),
                request_key=read_request_keys(exposures),
                marks=read_reported_marks(exposures),
            )
        )

    def add_outcomes(self, outcomes: pa.Table, fact: Integers) -> None:
        names = DictionaryColumn.encode(outcomes["event"])
        is_call = self._call_event.take(fact).zip_with(names).where(str.__eq__)
        call_id, is_from_client = hash_call_ids(outcomes["event_id"], names, is_call)
        timed = TimedOutcomes(
            time=to_microseconds(outcomes["event_time"]),
            unit=fact,
            variation=np.zeros_like(fact),
            call_id=call_id,
            is_from_client=is_from_client,
            latency=map_lookup(outcomes["values"], LATENCY_FIELD).fill_null(np.nan).to_numpy(),
        )
        self._outcomes.append(timed.at(is_call))
        self._is_call.append(is_call)

    def find(self) -> Steps | None:
        """Return the steps among the outcomes, in the order in which they were added; None if there are none."""
        if not self._attempts:
            return None
        attempts = Attempts.followed_by(*self._attempts)
        if not len(find_shared_keys(attempts)):
            return None

        # The checksum orders simultaneous attempts, so that a fact does not depend on their arrival.
        attempts = attempts.at(np.argsort(np.concatenate(self._checksums), kind="stable"))
        return Steps.of(attempts, TimedOutcomes.followed_by(*self._outcomes)).spread(np.concatenate(self._is_call))
