"""Reads how the incidents of a lake stand, for the status, `evidence signals` and the pages."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from contracts.durations import Instant
from contracts.errors import DamagedFile
from operations.recent_traffic import RecentTraffic
from signals.incident_status import IncidentStatus
from signals.incidents import Incident, signals_by_id
from signals.responses import RollbackReader, RollbackRecord
from signals.signal import Signal
from signals.store import IssueReview, SignalStore
from signals.stories.spans import IncidentTraffic
from signals.stories.traffic import read_traffic
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests
from sinks.storage import Storage


class IncidentReader:
    """Reads signals, acknowledgements and rollbacks, each file once, and the recent traffic of ongoing incidents."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._signals = SignalStore(storage)
        self._rollbacks = RollbackReader(storage)
        self._checkpoints: list[tuple[int, int]] = []
        self._traffic: dict[str, IncidentTraffic] = {}
        """By incident: what was read at these checkpoints."""

    def read(self, now: Instant, complete_through: datetime | None = None) -> list[IncidentStatus]:
        """Return all incidents, oldest first. Their stories have only enough traffic to tell how they stand now.

        `complete_through` is how far the lake was before this call.
        """
        incidents = self._signals.incidents()
        if not incidents:
            return []
        statuses = _statuses(incidents, self._signals.reviews(), self._rollbacks.read())
        return [
            self._with_traffic(status, now, complete_through) if _may_relapse(status, now) else status
            for status in statuses
        ]

    def _with_traffic(self, status: IncidentStatus, now: Instant, through: datetime | None) -> IncidentStatus:
        incident = status.incident
        with suppress(DamagedFile, FileNotFoundError):  # a damaged lake must not hide the incidents
            manifests = newest_manifests(self._storage)
            checkpoints = [(manifest.seq, manifest.committed_at) for manifest in manifests]
            if checkpoints != self._checkpoints:
                self._checkpoints = checkpoints
                self._traffic.clear()

            if incident.id not in self._traffic:
                recent = RecentTraffic(self._storage, manifests, incident.flag_key, now)
                self._traffic[incident.id] = recent.of_incident(incident, now)
            return replace(status, traffic=self._traffic[incident.id].complete_through(through))
        return status


def with_whole_story(storage: Storage, status: IncidentStatus, now: Instant) -> IncidentStatus:
    """Return a status with the release steps and all the traffic of its incident."""
    if not status.story.is_about_traffic:
        return status
    steps = ContractStore(storage).steps.read(status.incident.flag_key)
    return replace(status, steps=steps, traffic=read_traffic(storage, status.incident, now))


def read_story_of_signal(storage: Storage, signal: Signal, now: Instant) -> IncidentStatus | None:
    """Return the status of a signal's incident, with its whole story; None if the lake lacks the signal."""
    store = SignalStore(storage)
    incidents = store.incidents(signal.flag_key)
    for status in _statuses(incidents, store.reviews(signal.flag_key), RollbackReader(storage).read()):
        if any(other.id == signal.id for other in status.incident.signals):
            return with_whole_story(storage, status, now)
    return None


def _statuses(
    incidents: Sequence[Incident], reviews: Mapping[str, IssueReview], records: Mapping[str, RollbackRecord]
) -> list[IncidentStatus]:
    by_flag = defaultdict[str, dict[str, RollbackRecord]](dict)
    for signal in signals_by_id(incidents).values():
        if signal.id in records:
            by_flag[signal.flag_key][signal.id] = records[signal.id]
    return [IncidentStatus(incident, reviews, by_flag[incident.flag_key]) for incident in incidents]


def _may_relapse(status: IncidentStatus, now: Instant) -> bool:
    is_severe = status.incident.main_signal.severity == "severe"
    return is_severe and not status.incident.is_over(now) and status.story.is_about_traffic
