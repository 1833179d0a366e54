"""Without workers, the responder notifies once, and takes no automatic step."""

from contracts.durations import HOUR, MINUTE
from responder.respond.pipeline_watch import PipelineWatch
from sinks.pipeline_health import HealthReader
from sinks.worker_reports import write_report
from tests.support.flag_services.splits import FlagdFlag
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import NOON
from tests.support.pipeline.reports import worker_report
from tests.support.rehearsal import Inbox, Rehearsal


def test_each_outage_is_announced_once_even_if_the_responder_restarts():
    storage, inbox = MemoryStorage(), Inbox()
    states = [{}, {"delay": HOUR, "status": "stopped"}, {"delay": HOUR}, {}, {"delay": HOUR}]
    for hour, state in enumerate(states):
        now = NOON + hour * HOUR
        write_report(storage, worker_report(now + MINUTE, **state))
        watch = PipelineWatch(storage, HealthReader(storage), inbox, "http://pages", now)
        for minute in range(3):
            watch.step(now + minute * MINUTE)

    assert [notification.title for notification in inbox] == ["No worker is running", "The workers are behind"]
    assert inbox[0].link == "http://pages/pipeline/"


def test_a_dead_worker_is_found_on_time_without_reading_its_report_before():
    storage, report = MemoryStorage(), worker_report(NOON)
    write_report(storage, report)
    health, limit = HealthReader(storage), min(report.complete_through.values()) + report.max_delay
    assert health.read_problem(NOON) is None

    write_report(storage, worker_report(NOON - HOUR))  # it would show a problem
    assert health.read_problem(limit) is None
    write_report(storage, report)
    assert health.read_problem(limit + 1).status == "missing"


def test_an_automatic_step_waits_for_the_workers(tmp_path):
    with FlagdFlag(tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, plan="canary: 5%, test: 14d, automatic: [canary]")
        write_report(release.storage, worker_report(release.now - HOUR))
        release.respond()
        assert release.steps == []
        assert "No worker is running" in release.readout().release.next.waits_for
        assert release.readout().protection.rules == []

        write_report(release.storage, worker_report(release.now + HOUR))
        release.work()
        release.respond()
        assert release.steps == [("canary", "applied")]
