"""When the workers' reports raise an alarm."""

import pytest

from contracts.durations import DAY, MINUTE
from sinks.pipeline_health import assess_health
from tests.support.pipeline.lab import NOON
from tests.support.pipeline.reports import worker_report

SECOND = 1_000_000

CASES = {
    "an import": ([], "unknown"),
    "records wait for their checkpoint": ([worker_report(NOON - 30 * SECOND, delay=MINUTE)], "healthy"),
    "a restart": ([worker_report(NOON - 150 * SECOND, status="stopped")], "healthy"),
    "no successor": ([worker_report(NOON - 151 * SECOND, status="stopped")], "missing"),
    "a kill": ([worker_report(NOON - 91 * SECOND, delay=MINUTE)], "missing"),
    "the demo": ([worker_report(NOON - DAY, status="finished")], "finished"),
    "a backlog": ([worker_report(NOON, delay=3 * MINUTE, lag=5)], "behind"),
    "a refused dead letter": ([worker_report(NOON, delay=3 * MINUTE, problem="partition 0: no topic")], "stuck"),
    "two workers": ([worker_report(NOON, owns=[0]), worker_report(NOON, owns=[1], id="b")], "healthy"),
    "a takeover": ([worker_report(NOON - DAY, owns=[0]), worker_report(NOON, id="b")], "healthy"),
    "no takeover": ([worker_report(NOON - DAY, owns=[0]), worker_report(NOON, owns=[1], id="b")], "missing"),
    "a short interval": ([worker_report(NOON - 15 * SECOND, checkpoint_interval=1)], "healthy"),
    "a kill with a short interval": ([worker_report(NOON - 16 * SECOND, checkpoint_interval=1)], "missing"),
}


@pytest.mark.parametrize(("reports", "status"), CASES.values(), ids=CASES)
def test_the_status_follows_from_the_reports(reports, status):
    health = assess_health(reports, NOON)
    assert health.status == status
    assert bool(health.problem) == (status in {"missing", "stuck", "behind"})


def test_a_problem_says_how_many_partitions_lack_a_worker():
    reports, _ = CASES["no takeover"]
    assert assess_health(reports, NOON).problem.title == "No worker reads 1 of 2 partitions"
