"""Reads how the incidents of a lake stand, for the status, `evidence signals` and the pages."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime

from contracts.durations import Instant
from contracts.errors import DamagedFile
from operations.recent_traffic import RecentTraffic, SampleReader
from signals.incident_status import IncidentStatus
from signals.incidents import Incident, signals_by_id
from signals.responses import RollbackReader, RollbackRecord
from signals.signal import Signal
from signals.store import IssueReview, SignalStore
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
        self._readers: dict[str, SampleReader] = {}

    def read(self, now: Instant, complete_through: datetime | None = None) -> list[IncidentStatus]:
        """Return all incidents, oldest first. Their stories have only enough traffic to tell how they stand now.

        `complete_through` is how far the lake was before this call.
        """
        incidents = self._signals.incidents()
        if not incidents:
            return []
        statuses = _statuses(incidents, self._signals.reviews(), self._rollbacks.read())
        ongoing = {status.incident.id for status in statuses if _may_relapse(status, now)}
        self._readers = {key: reader for key, reader in self._readers.items() if key in ongoing}
        return [
            self._with_traffic(status, now, complete_through) if status.incident.id in ongoing else status
            for status in statuses
        ]

    def _with_traffic(self, status: IncidentStatus, now: Instant, through: datetime | None) -> IncidentStatus:
        incident = status.incident
        with suppress(DamagedFile, FileNotFoundError):  # a damaged lake must not hide the incidents
            recent = RecentTraffic(self._storage, newest_manifests(self._storage), incident.flag_key, now)
            return replace(status, traffic=recent.of_incident(incident, now, self._readers).complete_through(through))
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
