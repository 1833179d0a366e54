"""Tells from the workers' reports whether the lake is up to date. The field names are those of the JSON.

A partition is healthy while the lake has all its records but those of the last 2.5 checkpoint intervals. Workers also
confirm that nothing was published, so a quiet night is healthy.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Final, Literal, get_args

import msgspec

from contracts.formatting import count_of
from contracts.times import to_datetime
from sinks.storage import Storage
from sinks.storage.shared_reads import SharedReads, current_scope, sharing_reads
from sinks.worker_reports import WorkerReport, complete_through, read_reports

HealthStatus = Literal["missing", "stuck", "behind", "healthy", "finished", "unknown"]
"""From worst to best. It is `unknown` if no worker has reported, as in a lake of imported files."""

_MAX_READ_INTERVAL: Final = 15_000_000  # µs


class PartitionHealth(msgspec.Struct, frozen=True):
    """One partition of the three topics."""

    partition: int
    status: HealthStatus
    complete_through: datetime
    """The lake has all records that were published before this time."""
    worker: str | None = None
    """The ID of its running owner."""
    lag: int | None = None
    """The number of unread records; null without a running owner."""
    problem: str = ""


class WorkerHealth(msgspec.Struct, frozen=True):
    """A worker that runs, or that has ended since another worker last started."""

    id: str
    host: str
    version: str
    is_running: bool
    seen_at: datetime


class PipelineProblem(msgspec.Struct, frozen=True):
    """Why the lake is not up to date."""

    status: HealthStatus
    since: datetime
    """The lake lacks records from this time on."""
    title: str
    fix: str

    @property
    def impact(self) -> str:
        return f"Records since {self.since:%-d %b, %H:%M} UTC may be missing from results and rollback rules."


class PipelineHealth(msgspec.Struct, frozen=True):
    """All workers and partitions. `status` is that of the worst partition."""

    status: HealthStatus = "unknown"
    problem: PipelineProblem | None = None
    workers: Sequence[WorkerHealth] = ()
    partitions: Sequence[PartitionHealth] = ()


class HealthReader:
    """Reads the health of a lake for a long-running process. However often it is asked, it sends few requests."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._reports: Sequence[WorkerReport] = ()
        self._health = PipelineHealth()
        self._next_read_at = 0

    def read(self, now: int) -> PipelineHealth:
        """Return the health at `now` (µs), or at most 15 seconds earlier."""
        if now >= self._next_read_at:
            self._next_read_at = now + _MAX_READ_INTERVAL  # also if the lake is unavailable
            self._reports = self._read_reports(now)
            self._health = assess_health(self._reports, now)

            half_intervals = [report.report_interval // 2 for report in self._reports]
            self._next_read_at = now + min([_MAX_READ_INTERVAL, *half_intervals])
        return self._health

    def read_problem(self, now: int) -> PipelineProblem | None:
        """Return only the problem. That needs no request while the known reports show the lake to be up to date."""
        if assess_health(self._reports, now).status == "healthy":
            return None
        return self.read(now).problem

    def _read_reports(self, now: int) -> list[WorkerReport]:
        """Return the reports. Those of an ongoing refresh are enough unless they show a problem: they may be old."""
        if current_scope().reads:
            reports = read_reports(self._storage)
            if assess_health(reports, now).problem is None:
                return reports
        with sharing_reads(SharedReads()):
            return read_reports(self._storage)


def assess_health(reports: Sequence[WorkerReport], now: int) -> PipelineHealth:
    """Return the health at `now` (µs), given the reports with the newest last."""
    if not reports:
        return PipelineHealth()

    workers = [
        WorkerHealth(report.id, report.host, report.version, report.is_running(now), to_datetime(report.seen_at))
        for report in reports
    ]
    workers.sort(key=lambda worker: (not worker.is_running, worker.host, worker.id))
    partitions = [_assess_partition(reports, number, now) for number in sorted(reports[-1].complete_through)]

    status = min((partition.status for partition in partitions), key=get_args(HealthStatus).index)
    return PipelineHealth(status, _explain(status, partitions), workers, partitions)


def _assess_partition(reports: Sequence[WorkerReport], number: int, now: int) -> PartitionHealth:
    newest = reports[-1]
    through = complete_through(reports, number)
    owners = [report for report in reports if report.is_running(now) and number in report.owned]
    owner = owners[-1] if owners else None

    status: HealthStatus
    if newest.status == "finished" and owner is None:
        status = "finished"
    elif now - through <= newest.max_delay:
        status = "healthy"
    elif owner is None:
        status = "missing"
    elif owner.owned[number].problem:
        status = "stuck"
    else:
        status = "behind"

    if owner is None:
        return PartitionHealth(number, status, to_datetime(through))
    owned = owner.owned[number]
    return PartitionHealth(number, status, to_datetime(through), worker=owner.id, lag=owned.lag, problem=owned.problem)


def _explain(status: HealthStatus, partitions: Sequence[PartitionHealth]) -> PipelineProblem | None:
    """Return what people should know and do; None if nothing is wrong."""
    affected = [partition for partition in partitions if partition.status == status]
    since = min(partition.complete_through for partition in partitions)

    match status:
        case "missing":
            title = "No worker is running"
            if len(affected) < len(partitions) and any(partition.worker for partition in partitions):
                title = f"No worker reads {len(affected)} of {len(partitions)} partitions"
            fix = "Start evidence worker. If it runs, its log says why it cannot read Kafka or write to the lake."
        case "stuck":
            title = "A worker is stuck"
            fix = f"It reports for {affected[0].problem}."
        case "behind":
            title = "The workers are behind"
            lag = sum(partition.lag or 0 for partition in partitions)
            fix = f"The consumer lag is {count_of(lag, 'record')}. If it does not fall, add workers or CPU."
        case "healthy" | "finished" | "unknown":
            return None
    return PipelineProblem(status, since, title, fix)
