"""A worker's report carries on the times of earlier reports, but not those of a clock that was ahead."""

import pytest

from contracts.durations import DAY, HOUR
from pipeline.telemetry.reports import WorkerReporter
from signals.rule_progress import RuleProgress
from sinks.guard_chain import ChainRecords, assess_health, rules_link
from sinks.worker_reports import RulesReport, write_report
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
