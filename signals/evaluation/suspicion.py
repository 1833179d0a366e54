"""Suspects an outage from the exposures of one worker, which are a random sample of the units. Pure.

A suspicion raises no signal. It only brings the next checkpoints and evaluation forward.
"""

from collections import deque
from collections.abc import Iterable
from typing import Any, Final

import numpy as np
import pyarrow as pa

from contracts.flags import Contract
from signals.rules.detector import columns_of_all
from signals.rules.kinds import detectors_of
from signals.rules.requests import RequestThresholdDetector
from signals.signal import Signal, SignalScope
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.unit_values.attempts import arrival_times
from unit_metrics.unit_values.observations import NEVER, EventArrays, concatenate

_MAX_PENDING_ROWS: Final = 100_000
_MAX_ROWS_PER_VARIATION: Final = 1_000
"""Only the latest exposures are kept, so the cost does not grow with the traffic."""


class ExposureSample:
    """The latest exposures of the flags that have rules on failures or fallbacks."""

    def __init__(self) -> None:
        self._observations: dict[RequestThresholdDetector[Any], EventArrays] = {}
        self._columns: list[str] = []
        self._pending = deque[pa.RecordBatch]()
        self._pending_rows = 0

    @property
    def has_rules(self) -> bool:
        return bool(self._observations)

    def set_contracts(self, contracts: Iterable[Contract]) -> None:
        self._observe_pending()
        self._observations = {
            detector: self._observations.get(detector, concatenate([]))
            for contract in contracts
            for detector in detectors_of(contract)
            if isinstance(detector, RequestThresholdDetector)
        }
        self._columns = ["flag_key", "unit_hash", *columns_of_all(self._observations) - {"unit_id"}]

    def add(self, exposures: pa.RecordBatch) -> None:
        if not self.has_rules:
            return
        self._pending.append(exposures.select(self._columns))
        self._pending_rows += len(exposures)
        while self._pending_rows > _MAX_PENDING_ROWS:
            self._pending_rows -= len(self._pending.popleft())

    def find_suspects(self, now: int, signals: Iterable[Signal]) -> list[SignalScope]:
        """Return the scopes whose threshold is clearly exceeded, ignoring harm that `signals` already report."""
        self._observe_pending()
        restarts = {signal.scope: signal.ended or NEVER for signal in sorted(signals, key=lambda signal: signal.time)}

        suspects = []
        for detector, observations in self._observations.items():
            recent = observations.at(arrival_times(observations) >= now - detector.rule.window)
            self._observations[detector] = recent
            if len(recent):
                suspects += detector.find_suspects(recent, now, restarts)
        return suspects

    def _observe_pending(self) -> None:
        if not self._pending:
            return
        exposures = pa.Table.from_batches(self._pending).unify_dictionaries().combine_chunks()
        self._pending.clear()
        self._pending_rows = 0

        flags = DictionaryColumn.encode(exposures["flag_key"])
        variations = DictionaryColumn.encode(exposures["variation"]).codes
        for detector, earlier in self._observations.items():
            rows = np.flatnonzero(flags.where(detector.contract.flag_key.__eq__))
            if len(rows):
                latest = exposures.take(rows[_is_latest(variations[rows])])
                observations = concatenate([earlier, detector.observe(latest)])
                self._observations[detector] = observations.at(_is_latest(observations.variation))


def _is_latest(variations: Integers) -> Booleans:
    """Return which rows are among the last `_MAX_ROWS_PER_VARIATION` rows of their variation."""
    is_latest = np.zeros(len(variations), bool)
    for variation in np.flatnonzero(np.bincount(variations)):
        is_latest[np.flatnonzero(variations == variation)[-_MAX_ROWS_PER_VARIATION:]] = True
    return is_latest
