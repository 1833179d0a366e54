"""Warns of retention periods that are too short for a test: in the worker's log, and for commands."""

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from contracts.durations import Instant
from contracts.errors import EvidenceError, SettingsError
from pipeline.flags.directory import read_flag_files
from pipeline.flags.in_use import read_released
from pipeline.runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.maintenance.retention import RetentionPolicy
from sinks.retention_record import record_policy, recorded_policy
from sinks.storage import Storage
from unit_metrics.history.retention_needs import RetentionShortfall, find_shortfalls

log = logging.getLogger(__name__)


class RetentionWatch:
    """Logs the shortfalls of a worker's retention periods, and records these periods in the lake. Thread-safe."""

    def __init__(self, storage: Storage, policy: RetentionPolicy, clock: Callable[[], Instant]) -> None:
        self._storage = storage
        self._store = ContractStore(storage)
        self._policy = policy
        self._clock = clock
        self._lock = threading.Lock()
        self._logged_days: dict[tuple[str, str], int] = {}
        """The longest advice that was logged, by flag key and kind of rows."""

    def check(self, manifests: Sequence[Manifest] | None = None) -> None:
        """Check the flag files in use against some partitions, or against all. Call it before each deletion.

        A shortfall is logged again when it needs more days. A failure is only logged, so it stops no worker.
        """
        with self._lock:
            try:
                if self._policy.deletes_rows:
                    self._log_shortfalls(manifests or newest_manifests(self._storage))
                record_policy(self._storage, self._policy)
            except (EvidenceError, FileNotFoundError) as error:
                log.warning("cannot check or record the retention periods: %s", error)

    def _log_shortfalls(self, manifests: Sequence[Manifest]) -> None:
        files = read_released(self._store).files
        for shortfall in find_shortfalls(self._policy, files, self._store, manifests, self._clock()):
            key = shortfall.flag_key, shortfall.rows
            if shortfall.advised_days > self._logged_days.get(key, 0):
                self._logged_days[key] = shortfall.advised_days
                log.warning("%s", shortfall)


def known_shortfalls(settings: Settings, storage: Storage, now: Instant) -> list[RetentionShortfall]:
    """Return the shortfalls for a command, whose machine may have neither the workers' settings nor flag files.

    The periods that workers have recorded apply. If there are none, those of `settings` apply, as before a first start.
    Raises the errors of the lake.
    """
    policy = recorded_policy(storage)
    if not policy.deletes_rows:
        policy = RetentionPolicy(settings.keep_events, settings.keep_facts)
    if not policy.deletes_rows:
        return []

    store = ContractStore(storage)
    released = read_released(store)
    files = dict(released.files.flags)
    with suppress(SettingsError):
        files |= read_flag_files(settings.flags, released.sources).contracts.flags
    return find_shortfalls(policy, files.values(), store, newest_manifests(storage), now)
