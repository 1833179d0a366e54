"""What each worker records about itself in the lake, so that pages and readouts need no Kafka. Times are µs."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, Literal

import msgspec

from sinks.folders import Folder
from sinks.storage import Storage

_MIN_INTERVAL: Final = 6_000_000  # closing windows and restarts take seconds, however short the checkpoint interval is

WorkerStatus = Literal["running", "stopped", "finished"]
"""A worker has `finished` if it has closed all windows at the end of its input, so that no successor is expected."""


class OwnedPartitionReport(msgspec.Struct, frozen=True):
    """A partition as its owner sees it."""

    lag: int
    """The consumer lag: how many records of the three topics the worker has not read yet."""
    problem: str = ""
    """Why the partition makes no progress, with the fix."""


class WorkerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The last sign of life of a worker."""

    id: str
    host: str
    version: str
    status: WorkerStatus
    seen_at: int
    checkpoint_interval: int
    complete_through: Mapping[int, int]
    """For every partition, a time before which all published records are in the lake, as far as this worker knows."""
    owned: Mapping[int, OwnedPartitionReport]

    @property
    def report_interval(self) -> int:
        """The time between two reports: half a checkpoint interval."""
        return max(self.checkpoint_interval, _MIN_INTERVAL) // 2

    @property
    def usual_delay(self) -> int:
        """The longest ordinary wait of a record for its checkpoint: 1.5 checkpoint intervals."""
        return 3 * self.report_interval

    @property
    def max_delay(self) -> int:
        """The delay from which people are warned: 2.5 checkpoint intervals, which leave time for a takeover."""
        return 5 * self.report_interval

    def is_running(self, now: int) -> bool:
        """Return whether the worker has neither stopped nor missed two reports."""
        return self.status == "running" and now - self.seen_at <= 2.5 * self.report_interval


def write_report(storage: Storage, report: WorkerReport) -> None:
    storage.replace(_file_name(report), msgspec.json.encode(report))


def delete_reports(storage: Storage, reports: Iterable[WorkerReport]) -> None:
    storage.delete(*map(_file_name, reports))


def read_reports(storage: Storage) -> list[WorkerReport]:
    """Return the report of each worker, the newest last."""
    reports = []
    for name in storage.list(Folder.WORKERS):
        with suppress(FileNotFoundError, msgspec.DecodeError):
            reports.append(msgspec.json.decode(storage.read(name), type=WorkerReport))
    return sorted(reports, key=lambda report: report.seen_at)


def complete_through(reports: Iterable[WorkerReport], partition: int) -> int:
    """Return the latest time before which a partition's records are known to be in the lake; 0 if none is known."""
    return max((report.complete_through.get(partition, 0) for report in reports), default=0)


def _file_name(report: WorkerReport) -> str:
    return f"{Folder.WORKERS}/{report.id}.json"
