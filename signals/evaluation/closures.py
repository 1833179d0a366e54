"""Keeps each flag's closures in the lake, so that no worker needs to read two weeks of events."""

from dataclasses import dataclass

import msgspec

from contracts.durations import Instant
from signals.failures import Failures, read_state
from signals.rules.detector import TimeRange
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.statistics.closures import Closures
from signals.unit_values.observations import EventArrays
from sinks.committing.step_store import log_id
from sinks.folders import Folder
from sinks.storage import Storage


@dataclass
class _Record:
    """What a worker knows about the closures of one rule."""

    closures: Closures
    through: Instant
    """Up to which event time they were followed."""
    stored: Closures | None
    """What the lake has; None if it could not be read."""


class ClosureKeeper:
    """Reads a rule's closures when this worker takes the rules over, and writes them when one begins or ends.

    While the lake refuses that, the closures stay in memory. A rule without its closures only warns more often.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._failures = Failures()
        self._records: dict[str, _Record] = {}

    def update(self, detector: MissingTelemetryDetector, events: EventArrays, time_range: TimeRange) -> Closures:
        """Return a rule's closures up to the end of a time range."""
        name = f"{Folder.ROUTE_HISTORIES}/{log_id(detector.contract.flag_key)}-closures-{log_id(detector.name)}.json"
        record = self._records.setdefault(name, _Record(Closures(), through=0, stored=None))
        has_missed_windows = record.through < time_range.since  # another worker may have had the rules meanwhile
        if has_missed_windows or record.stored is None:
            with self._failures.attempt(f"read the closures for {detector.full_name}"):
                stored = read_state(self._storage, name, Closures, "the flag's quiet hours are learned again")
                record.closures = record.stored = stored or Closures()

        record.closures = detector.extend_closures(record.closures, events, time_range)
        record.through = time_range.until
        if record.stored is not None and record.closures != record.stored:
            with self._failures.attempt(f"save the closures for {detector.full_name}"):
                self._storage.replace(name, msgspec.json.encode(record.closures))
                record.stored = record.closures
        return record.closures
