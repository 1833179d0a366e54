"""Keeps the records of the guard chain in memory, so that the health is known while the lake is not."""

import threading
from dataclasses import replace
from typing import Final

from contracts.durations import MINUTE, SECOND, Duration, Instant
from contracts.errors import StorageUnavailable
from sinks.guard_chain import ChainRecords, LakeOutage, assess_health
from sinks.pipeline_health import PipelineHealth
from sinks.responder_presence import WatchedVariation, read_presences
from sinks.storage import Storage
from sinks.storage.shared_reads import SharedReads, current_scope, sharing_reads
from sinks.worker_reports import read_reports

_MAX_READ_INTERVAL: Final = 30 * SECOND
_MAX_READ_TIME: Final = 5 * SECOND
"""A read that takes longer counts as failed until it returns."""

_PRESENCE_INTERVAL: Final = MINUTE  # responders write no more often


class HealthReader:
    """Reads the health of a lake. However often it is asked, it sends few requests. Several threads may use it.

    It reads once per report of the workers, and twice as often while something is wrong. A link that becomes late is
    read again at once, since its record may only be old in memory.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._lock = threading.Lock()
        self._reading_since: Instant | None = None
        self._attempted_at = 0
        self._refreshed_at = 0
        self._read_at: Instant | None = None
        self._presences_read_at = 0
        self._had_problem = False
        self.records = ChainRecords()
        """What the last successful read has found."""
        self.variations: list[WatchedVariation] | None = None
        """A responder sets this, so that it need not wait for its own presence in the lake."""

    @property
    def read_interval(self) -> Duration:
        """The time between two reads while all is well."""
        return min([_MAX_READ_INTERVAL, *(report.report_interval for report in self.records.reports)])

    def read(self, now: Instant) -> PipelineHealth:
        """Read the lake if that is due, and return the health. Blocks while the lake hangs, but raises no error."""
        self.refresh(now)
        return self.judge(now)

    @property
    def has_read(self) -> bool:
        """Whether the lake was read at least once. Before that, the absence of a problem shows nothing."""
        return bool(self._read_at)

    def judge(self, now: Instant, *, patience: Duration = 0) -> PipelineHealth:
        """Return the health by the last known records, without any request.

        With `patience`, a link is late only once it has been late for that long, and was late at the last refresh.
        So a process that wakes from a suspension blames no link for the age of its own records.
        """
        refreshed_at = self._refreshed_at  # before the records, which another thread may replace
        records = replace(self.records, variations=self.variations)
        reading_since = self._reading_since
        if not records.outage and reading_since is not None and now - reading_since > _MAX_READ_TIME:
            outage = LakeOutage("the lake does not answer; check its disk or bucket", self._read_at, reading_since)
            records = replace(records, outage=outage)
        if patience and not records.outage:
            return assess_health(records, min(now - patience, refreshed_at))
        return assess_health(records, now - patience)

    def refresh(self, now: Instant) -> None:
        """Read the records if that is due, unless another thread is reading them. All wait for the first read."""
        is_first_read = self._read_at is None and self.records.outage is None
        if not self._lock.acquire(blocking=is_first_read):
            return
        try:
            if self._is_due(now):
                self._attempt(now)
        finally:
            self._reading_since, self._refreshed_at = None, now
            self._lock.release()

    def _is_due(self, now: Instant) -> bool:
        has_problem = self.judge(now).problem is not None
        if has_problem and not self._had_problem:
            return True
        is_urgent = has_problem or self.records.outage is not None
        return abs(now - self._attempted_at) >= self.read_interval // (2 if is_urgent else 1)

    def _attempt(self, now: Instant) -> None:
        self._attempted_at = self._reading_since = now
        try:
            self.records = self._read_records(now)
            self._read_at = now
        except StorageUnavailable as error:
            since = self.records.outage.since if self.records.outage else now
            self.records = replace(self.records, outage=LakeOutage(str(error), self._read_at, since))
        self._had_problem = self.judge(now).problem is not None

    def _read_records(self, now: Instant) -> ChainRecords:
        """Return the records. The listings of an ongoing refresh may be old, so they cannot prove a problem."""
        if current_scope().reads:
            records = self._request_records(now)
            if assess_health(records, now).problem is None:
                return records
        with sharing_reads(SharedReads()):
            return self._request_records(now)

    def _request_records(self, now: Instant) -> ChainRecords:
        reports = read_reports(self._storage)
        records = ChainRecords(reports, self.records.presences, reports[-1].relay if reports else None)

        late_links = {problem.link for problem in assess_health(records, now).problems}
        if late_links & {"service", "responder"} or abs(now - self._presences_read_at) >= _PRESENCE_INTERVAL:
            records = replace(records, presences=read_presences(self._storage))
            self._presences_read_at = now
        return records
