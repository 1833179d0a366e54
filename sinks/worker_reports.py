"""What each worker records about itself in the lake, so that pages and readouts need no Kafka."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Literal

import msgspec

from contracts.durations import Duration, Instant
from sinks.confirmed_time import CLOCK_FILE, MAX_CLOCK_ERROR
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
    waits_for: int | None = None
    """The partition that delays this partition's next close, because it may have misplaced records."""


class RelayReport(msgspec.Struct, frozen=True):
    """The source topic in which the relays are furthest behind."""

    topic: str
    through: Instant
    """The time up to which the topic is relayed."""
    trouble: str = ""
    """Why the relay has paused, with the fix."""
    invalid_files: Sequence[str] = ()
    """The source files that a relay cannot use, so that their records wait. They do not affect `through`."""
    invalid_since: Instant = 0


class RulesReport(msgspec.Struct, frozen=True):
    """One kind of a flag's rollback rules, as the worker that evaluates them sees them."""

    flag: str
    rules: Literal["window", "segment"]
    evaluated_through: Instant | None
    since: Instant
    """The `through` of the previous report. For new rules, it is the time at which a worker first had them."""
    problem: str = ""
    """Why a rule fails or its signal cannot be published, with the fix."""
    failing_since: Instant | None = None
    loading_at: Instant | None = None
    """While the rules are loading the flag's history: when that last made progress. Outages are signalled meanwhile."""

    @property
    def through(self) -> Instant:
        """The time from which the rules' delay counts. A restart of the worker does not reset it."""
        return self.since if self.problem else max(self.since, self.evaluated_through or 0)


class WorkerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The last sign of life of a worker."""

    id: str
    host: str
    version: str
    status: WorkerStatus
    seen_at: Instant
    checkpoint_interval: Duration
    complete_through: Mapping[int, int]
    """For every partition, a time before which all published records are in the lake, as far as this worker knows.

    For the `unproven` partitions, it is only the time from which their delay counts.
    """
    owned: Mapping[int, OwnedPartitionReport]
    relay: RelayReport | None = None
    """None if no relay is used. Like `rules`, it is missing in the reports of version 0.8.0."""
    rules: Sequence[RulesReport] = ()
    """The owner of partition 0 evaluates the rules. Other workers pass on what they last knew."""
    has_reached_end: bool = False
    """Whether it ran with `--stop-at-end`, and has stopped at the end of its input."""
    flags_without_file: Sequence[str] = ()
    """The flags of the lake for which this worker has no flag file, not even an invalid one."""
    unproven: Sequence[int] = ()
    """The partitions that are not known to be complete through any time, as while a new lake reads its backlog."""
    started_at: Instant = 0

    @property
    def report_interval(self) -> Duration:
        """The time between two reports: half a checkpoint interval."""
        return max(self.checkpoint_interval, _MIN_INTERVAL) // 2

    @property
    def usual_delay(self) -> Duration:
        """The longest ordinary wait of a record for its checkpoint: 1.5 checkpoint intervals."""
        return 3 * self.report_interval

    @property
    def max_delay(self) -> Duration:
        """The delay from which people are warned: 2.5 checkpoint intervals, which leave time for a takeover."""
        return 5 * self.report_interval

    def is_running(self, now: Instant) -> bool:
        """Return whether the worker has neither stopped nor missed two reports. A wrong clock proves nothing."""
        return self.status == "running" and -MAX_CLOCK_ERROR <= now - self.seen_at <= 2.5 * self.report_interval


def write_report(storage: Storage, report: WorkerReport) -> None:
    storage.replace(_file_name(report), msgspec.json.encode(report))


def delete_reports(storage: Storage, reports: Iterable[WorkerReport]) -> None:
    storage.delete(*map(_file_name, reports))


def read_reports(storage: Storage) -> list[WorkerReport]:
    """Return the report of each worker, the newest last."""
    reports = []
    for name in sorted({*storage.list(Folder.WORKERS)} - {CLOCK_FILE}):
        with suppress(FileNotFoundError, msgspec.DecodeError):
            reports.append(msgspec.json.decode(storage.read(name), type=WorkerReport))
    return sorted(reports, key=lambda report: report.seen_at)


def complete_through(reports: Iterable[WorkerReport], partition: int) -> Instant:
    """Return the latest time before which a partition's records are known to be in the lake; 0 if none is known."""
    return delayed_since((report for report in reports if partition not in report.unproven), partition)


def delayed_since(reports: Iterable[WorkerReport], partition: int) -> Instant:
    """Return the time from which a partition's delay counts. In a new lake, that is the start of its first worker."""
    return max((report.complete_through.get(partition, 0) for report in reports), default=0)


def flags_without_file(reports: Sequence[WorkerReport]) -> frozenset[str]:
    """Return the flags whose file none of the latest workers has. The lake's last version of it stays in use."""
    if not reports:
        return frozenset()
    newest = reports[-1]
    others = (report.flags_without_file for report in reports if report.is_running(newest.seen_at))
    return frozenset(newest.flags_without_file).intersection(*others)


def newest_rules(reports: Sequence[WorkerReport]) -> list[RulesReport]:
    """Return the rules that the last owner of partition 0 has reported, each with the latest time of any report."""
    if not reports:
        return []
    latest: dict[tuple[str, str], int] = {}
    for rules in (rules for report in reports for rules in report.rules):
        latest[rules.flag, rules.rules] = max(rules.through, latest.get((rules.flag, rules.rules), 0))

    evaluator = max(reports, key=lambda report: (0 in report.owned, report.seen_at))
    return [msgspec.structs.replace(rules, since=latest[rules.flag, rules.rules]) for rules in evaluator.rules]


def _file_name(report: WorkerReport) -> str:
    return f"{Folder.WORKERS}/{report.id}.json"
