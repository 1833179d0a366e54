"""Reads how the incidents of a lake stand, for the status, `evidence signals` and the pages."""

from functools import partial

from contracts.durations import Instant
from contracts.errors import DamagedFile
from operations.recent_traffic import RecentTraffic
from signals.incident_status import IncidentStatus
from signals.incidents import Incident
from signals.responses import LateRequests, RollbackReader
from signals.store import SignalStore
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import newest_manifests
from sinks.storage import Storage


class IncidentReader:
    """Reads signals, acknowledgements and rollbacks, each file once, and compares the rollbacks with the traffic."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._signals = SignalStore(storage)
        self._rollbacks = RollbackReader(storage)

    def read(self, now: Instant) -> list[IncidentStatus]:
        """Return all incidents, oldest first."""
        incidents = self._signals.incidents()
        if not incidents:
            return []
        reviews, rollbacks = self._signals.reviews(), self._rollbacks.read()
        return [
            IncidentStatus(incident, reviews, rollbacks).with_traffic(partial(self._requests_since, incident, now), now)
            for incident in incidents
        ]

    def _requests_since(self, incident: Incident, now: Instant, since: Instant) -> LateRequests:
        """Count the exposures of the incident's variation, or else of all candidates, from a time on."""
        try:
            manifests = newest_manifests(self._storage)
            variations = [incident.variation] if incident.variation else []
            if not variations and (contracts := stored_contracts(self._storage, manifests, incident.flag_key)):
                variations = [*contracts[-1].candidates]
            return RecentTraffic(self._storage, manifests, incident.flag_key, now).exposures(variations, since)
        except DamagedFile, FileNotFoundError:  # a damaged lake must not hide the incidents
            return LateRequests(0, since)
