"""Measures how far the lake is behind the topics, and writes the worker's report to the lake.

Producers set the times of records, so those say nothing about a delay. Instead, the worker notes where the topics end
at each moment. Once a checkpoint has passed these offsets, the lake is complete through that moment.
"""

import logging
import socket
from collections.abc import Sequence

from msgspec.structs import replace

from contracts.durations import Instant
from contracts.errors import EvidenceError
from pipeline.partitions.owned import VERSION, OwnedPartition
from pipeline.telemetry.health import WorkerState, why_not_ready
from runtime.end_marks import EndMarks
from signals.rule_progress import RuleProgress
from sinks.guard_chain import relay_links, rules_link
from sinks.storage import Storage
from sinks.worker_reports import (
    OwnedPartitionReport,
    RulesReport,
    WorkerReport,
    WorkerStatus,
    complete_through,
    delayed_since,
    delete_reports,
    newest_rules,
    read_reports,
    write_report,
)

log = logging.getLogger(__name__)


class WorkerReporter:
    """Follows the progress of one worker. `observe` runs in the event loop, and `publish` in a thread."""

    def __init__(self, storage: Storage, worker_id: str, partitions: int, now: Instant) -> None:
        """Continue from the reports of earlier workers, so that a restart does not hide a delay."""
        reports = read_reports(storage)
        self._storage = storage
        self._id = worker_id
        self._started_at = now
        self._complete_through = {
            number: complete_through(reports, number) or delayed_since(reports, number) or now
            for number in range(partitions)
        }
        self._unproven = {number for number in range(partitions) if not complete_through(reports, number)}
        self._rules = newest_rules(reports)
        self._superseded = [report for report in reports if not report.is_running(now)]
        self._marks = {number: EndMarks() for number in range(partitions)}
        self._published: WorkerReport | None = None

    def observe(
        self, worker: WorkerState, status: WorkerStatus = "running", *, is_at_end: bool = False
    ) -> WorkerReport:
        """Note the ends of the topics, and return the current report."""
        self._take_back_future_times(worker.now)
        reasons = why_not_ready(worker, overdue=worker.checkpoint_interval * 3 // 2)
        problems = {reason.partition: reason.message for reason in reasons}

        partitions = {}
        for owned in worker.partitions:
            number = owned.partition.number
            self._advance(owned, worker)
            partitions[number] = OwnedPartitionReport(owned.lag, problems.get(number, ""), owned.waits_for)
        if worker.rule_progress is not None:
            self._rules = self._report_rules(worker.rule_progress, worker.now)

        return WorkerReport(
            id=self._id,
            host=socket.gethostname(),
            version=VERSION,
            status=status,
            seen_at=worker.now,
            checkpoint_interval=worker.checkpoint_interval,
            complete_through=dict(self._complete_through),
            owned=partitions,
            relay=worker.relay,
            rules=self._rules,
            has_reached_end=is_at_end,
            flags_without_file=worker.flags_without_file,
            unproven=sorted(self._unproven),
            started_at=self._started_at,
        )

    def is_due(self, report: WorkerReport) -> bool:
        """Return whether to publish a report: after its interval, after a rebalance, and when a delay has ended."""
        last = self._published
        if last is None or last.owned.keys() != report.owned.keys():
            return True

        has_caught_up = bool(delayed_partitions(last)) and not delayed_partitions(report)
        return has_caught_up or abs(report.seen_at - last.seen_at) >= report.report_interval

    def publish(self, report: WorkerReport) -> None:
        """Write a report. The first report replaces those of workers that had ended before this worker started."""
        self._published = report
        try:
            write_report(self._storage, report)
            if self._superseded:
                delete_reports(self._storage, self._superseded)
                self._superseded = []
        except EvidenceError as error:
            log.warning("pages will say that this worker is missing: %s", error)

    def late_links(self, now: Instant) -> list[tuple[str, str]]:
        """Return the name and flag key of the late links that this worker follows: the relay and the rules."""
        report = self._published
        if report is None or 0 not in report.owned:
            return []
        links = [rules_link(rules, report.max_delay) for rules in self._rules]
        if report.relay:
            links += relay_links(report.relay, report.max_delay)
        late = [link.problem for link in links if link.is_late(now)]
        return [*dict.fromkeys((problem.link, problem.flag_key or "") for problem in late)]

    def _take_back_future_times(self, now: Instant) -> None:
        """Carry on no time of a clock that was ahead. Readers take the latest time, so it would hide every delay."""
        for number, time in self._complete_through.items():
            if time > now:
                self._complete_through[number] = now
                self._unproven.add(number)
                self._marks[number] = EndMarks()
        self._rules = [
            replace(rules, evaluated_through=None, since=now) if rules.through > now else rules for rules in self._rules
        ]

    def _report_rules(self, progress: Sequence[RuleProgress], now: Instant) -> list[RulesReport]:
        """Return the reports of the rules. Each continues the previous report of the same rules."""
        known = {(report.flag, report.rules): report for report in self._rules}
        reports = []
        for row in progress:
            previous = known.get((row.flag, row.rules)) or RulesReport(row.flag, row.rules, None, since=now)
            failing_since = (previous.failing_since or now) if row.problem else None
            reports.append(
                RulesReport(
                    row.flag,
                    row.rules,
                    row.evaluated_through,
                    previous.through,
                    row.problem,
                    failing_since,
                    row.loading_at,
                )
            )
        return reports

    def _advance(self, owned: OwnedPartition, worker: WorkerState) -> None:
        """Mark the present ends of a partition's topics, and drop the marks that its last checkpoint has passed."""
        number = owned.partition.number
        marks = self._marks[number]
        if owned.is_fetched:
            silence = worker.mono - min(topic.fetched_at for topic in owned.fetches.values())
            ends = {name: topic.end for name, topic in owned.fetches.items()}
            marks.add(worker.now - silence, ends)
        if through := marks.reach(owned.base.next_offsets):
            self._complete_through[number] = through
            self._unproven.discard(number)


def delayed_partitions(report: WorkerReport) -> list[int]:
    """Return the worker's partitions whose records have waited longer than usual, as after a takeover."""
    return [number for number in report.owned if report.seen_at - report.complete_through[number] > report.usual_delay]
