"""Warns of retention periods that are too short for a test, and of overdue deletions: in logs, and for commands."""

# ruff: noqa: PLC0415 - without retention, `evidence status` needs neither Arrow nor NumPy

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from contracts.durations import DAY, Instant
from contracts.errors import EvidenceError, SettingsError
from contracts.flags import ALLOWED_EARLINESS
from contracts.text.formatting import duration
from pipeline.flag_files.directory import read_flag_files
from pipeline.flag_files.in_use import read_released
from runtime.settings import Settings
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.confirmed_time import MAX_CLOCK_ERROR, read_confirmed_time
from sinks.retention_record import RetentionPolicy, record_policy, recorded_policy
from sinks.storage import Storage

if TYPE_CHECKING:
    from unit_metrics.experiments.retention_needs import RetentionShortfall

log = logging.getLogger(__name__)

TRUST_CLOCK: Final = "if the workers' clock is right, run once: evidence worker --trust-clock"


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
        self._overdue_warned_at = 0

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

    def warn_if_overdue(self, manifest: Manifest) -> None:
        """Log once a day that a partition's deletions wait for the time to be confirmed. Raises the lake's errors."""
        now = self._clock()
        if now - self._overdue_warned_at < DAY:
            return
        if overdue := describe_overdue_deletions(self._storage, self._policy, [manifest], now):
            self._overdue_warned_at = now
            log.warning("%s; %s", overdue, TRUST_CLOCK)

    def _log_shortfalls(self, manifests: Sequence[Manifest]) -> None:
        from unit_metrics.experiments.retention_needs import find_shortfalls

        files = read_released(self._store).files
        for shortfall in find_shortfalls(self._policy, files, self._store, manifests, self._clock()):
            key = shortfall.flag_key, shortfall.rows
            if shortfall.advised_days > self._logged_days.get(key, 0):
                self._logged_days[key] = shortfall.advised_days
                log.warning("%s", shortfall)


def describe_overdue_deletions(
    storage: Storage, policy: RetentionPolicy, manifests: Sequence[Manifest], now: Instant
) -> str:
    """Say that rows have expired by a worker's clock `now`, but not by the confirmed time; empty if none have."""
    confirmed = read_confirmed_time(storage) if policy.deletes_rows else None
    if confirmed is None or now - confirmed.time <= MAX_CLOCK_ERROR:
        return ""

    from sinks.committing.archives import table_files
    from sinks.formats.tables import day_of

    due, deleted = policy.cutoffs(now), policy.cutoffs(confirmed.time)
    files = (file for manifest in manifests for file in table_files(storage, manifest))
    segments = (segment for manifest in manifests for segment in manifest.segments)
    has_closed_rows = any(deleted.get(file.table, 0) <= day_of(file) < due.get(file.table, 0) for file in files)
    has_open_rows = any(segment.min_event_time + ALLOWED_EARLINESS < due.get("events", 0) for segment in segments)
    if not (has_closed_rows or has_open_rows):
        return ""
    return (
        f"Deletions are overdue: nothing has confirmed the last {duration(now - confirmed.time)} of the workers' clock"
    )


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

    from unit_metrics.experiments.retention_needs import find_shortfalls

    store = ContractStore(storage)
    released = read_released(store)
    files = dict(released.files.flags)
    with suppress(SettingsError):
        files |= read_flag_files(settings.flags, released.sources).contracts.flags
    return find_shortfalls(policy, files.values(), store, newest_manifests(storage), now)
