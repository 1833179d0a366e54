"""Suspects an outage from the events of one worker, which are a random sample of the units. Pure.

A suspicion raises no signal. It only brings the next checkpoints and evaluation forward.
"""

from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.flags import Contract
from contracts.wire.columns import Kind
from signals.failures import Failures
from signals.rules.detector import OutageDetector, columns_of_all, published_at
from signals.rules.kinds import detectors_of
from signals.signal import Signal, SignalScope
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers

if TYPE_CHECKING:
    from unit_metrics.kernel.call_events import CallEvents

_MAX_PENDING_ROWS: Final = 100_000
_MAX_ROWS_PER_VARIATION: Final = 2_000
"""Only the latest events are kept, so the cost does not grow with the traffic."""


class RequestSample:
    """The latest requests of the flags that have a rule on failures, fallbacks or gross harm."""

    def __init__(self) -> None:
        self._detectors: list[OutageDetector[Any]] = []
        self._observations: dict[object, CallEvents] = {}
        """By `outcomes_key`, which the rules of a flag usually share."""
        self._failures = Failures()
        self._kinds: set[Kind] = set()
        self._columns: list[str] = []
        self._pending = deque[pa.RecordBatch]()
        self._pending_rows = 0

    @property
    def has_rules(self) -> bool:
        return bool(self._detectors)

    def set_contracts(self, contracts: Iterable[Contract]) -> None:
        self._observe_pending()
        detectors = (detector for contract in contracts for detector in detectors_of(contract))
        self._detectors = [detector for detector in detectors if isinstance(detector, OutageDetector)]
        keys = {detector.outcomes_key for detector in self._detectors}
        self._observations = {key: calls for key, calls in self._observations.items() if key in keys}
        self._kinds = {kind for detector in self._detectors for kind in detector.observes}
        self._columns = ["flag_key", "unit_hash", *columns_of_all(self._detectors) - {"unit_id"}]

    def add(self, kind: Kind, events: pa.RecordBatch) -> None:
        if kind not in self._kinds:
            return
        self._pending.append(events.select(self._columns))
        self._pending_rows += len(events)
        while self._pending_rows > _MAX_PENDING_ROWS:
            self._pending_rows -= len(self._pending.popleft())

    def find_suspects(self, now: Instant, signals: Iterable[Signal]) -> list[SignalScope]:
        """Return the scopes that may be about to get a signal, ignoring harm that `signals` already report."""
        self._observe_pending()
        latest_signals = {signal.scope: signal for signal in sorted(signals, key=lambda signal: signal.time)}
        suspects = []
        for detector in self._detectors:
            if sample := self._observations.get(detector.outcomes_key):
                with self._failures.attempt(f"check {detector.full_name} between checkpoints"):
                    suspects += detector.find_suspects(sample, now, latest_signals)
        return suspects

    def _observe_pending(self) -> None:
        if not self._pending:
            return
        events = pa.Table.from_batches(self._pending).unify_dictionaries().combine_chunks()
        self._pending.clear()
        self._pending_rows = 0

        flags = DictionaryColumn.encode(events["flag_key"])
        variations = DictionaryColumn.encode(events["variation"]).codes
        times = published_at(events)
        observers = {detector.outcomes_key: detector for detector in self._detectors}
        for key, detector in observers.items():
            rows = np.flatnonzero(flags.where(detector.contract.flag_key.__eq__))
            if not len(rows):
                continue
            with self._failures.attempt(f"sample the requests for {detector.full_name}"):
                latest = events.take(rows[_is_latest(variations[rows], times[rows])])
                calls = detector.observe(latest)
                if earlier := self._observations.get(key):
                    calls = earlier.followed_by(calls)
                self._observations[key] = calls.at(_is_latest(calls.variation, calls.arrival))


def _is_latest(variations: Integers, times: Integers) -> Booleans:
    """Return which rows are among the newest `_MAX_ROWS_PER_VARIATION` rows of their variation."""
    is_latest = np.ones(len(variations), bool)
    for variation in np.flatnonzero(np.bincount(variations) > _MAX_ROWS_PER_VARIATION):
        rows = np.flatnonzero(variations == variation)
        by_time = np.argpartition(times[rows], -_MAX_ROWS_PER_VARIATION)
        is_latest[rows[by_time[:-_MAX_ROWS_PER_VARIATION]]] = False
    return is_latest
