"""A worker's report carries on the times of earlier reports, but not those of a clock that was ahead."""

import pytest

from contracts.durations import DAY, HOUR
from contracts.times import to_datetime
from export.lake_state import LakeState
from pipeline.telemetry.reports import WorkerReporter
from signals.rule_progress import RuleProgress
from sinks.guard_chain import ChainRecords, assess_health, rules_link
from sinks.worker_reports import RelayReport, RulesReport, read_reports, write_report
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import NOON
from tests.support.pipeline.reports import worker_report
from tests.support.pipeline.worker_states import partition, worker


def reporter_after(time):
    storage = MemoryStorage()
    write_report(storage, worker_report(time, rules=[RulesReport("route", "window", time, time)]))
    return WorkerReporter(storage, "next", 2, NOON)


@pytest.mark.parametrize("earlier", [NOON - 1, NOON + 365 * DAY])
def test_a_partition_that_nobody_reads_becomes_late(earlier):
    reporter = reporter_after(earlier)
    reporter.observe(worker(partition(0)))
    report = reporter.observe(worker(partition(0), now=NOON + HOUR))
    health = assess_health(ChainRecords([report]), NOON + HOUR)
    assert health.partitions[1].status == "missing"


@pytest.mark.parametrize("earlier", [NOON - 1, NOON + 365 * DAY])
@pytest.mark.parametrize("is_evaluator", [True, False])
def test_rules_that_hang_become_late(earlier, is_evaluator):
    reporter = reporter_after(earlier)
    progress = [RuleProgress("route", "window", NOON)] if is_evaluator else None
    reporter.observe(worker(rule_progress=progress))
    report = reporter.observe(worker(rule_progress=progress, now=NOON + HOUR))
    assert [rules_link(rules, report.max_delay).is_late(NOON + HOUR) for rules in report.rules] == [True]


def test_a_new_lake_is_complete_through_no_time_until_all_partitions_have_read_their_backlog():
    storage = MemoryStorage()

    def run_worker(name, now, *owned):
        for fetches in (fetches for one in owned for fetches in one.fetches.values()):
            fetches.first_end = fetches.end
        reporter = WorkerReporter(storage, name, 2, now)
        reporter.publish(reporter.observe(worker(*owned, now=now)))
        return LakeState.read(storage).complete_through

    behind = partition(1)
    behind.fetches["exposures"].end = 11
    assert run_worker("first", NOON, partition(0), behind) is None
    assert assess_health(ChainRecords(read_reports(storage)), NOON).partitions[1].status == "healthy"

    assert run_worker("restarted", NOON + HOUR, partition(0), behind) is None
    health = assess_health(ChainRecords(read_reports(storage)), NOON + HOUR).partitions[1]
    assert (health.status, health.complete_through) == ("behind", to_datetime(NOON))

    assert run_worker("caught up", NOON + 2 * HOUR, partition(1)) == NOON + HOUR
    assert run_worker("behind again", NOON + 3 * HOUR, partition(0), behind) == NOON + 2 * HOUR


def test_neither_a_time_that_was_taken_back_nor_an_unknown_relay_is_a_claim():
    storage = MemoryStorage()
    write_report(storage, reporter_after(NOON + DAY).observe(worker(partition(0))))
    assert LakeState.read(storage).complete_through is None

    write_report(storage, worker_report(NOON + 1, relay=RelayReport("calls", 0)))
    assert LakeState.read(storage).complete_through is None
