"""Through which time flags are guarded, and which link is the cause."""

import pytest

from contracts.durations import DAY, HOUR, MINUTE
from contracts.times import to_datetime
from sinks.guard_chain import ChainRecords, LakeOutage, assess_health
from sinks.responder_presence import ResponderPresence
from sinks.worker_reports import RelayReport, RulesReport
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
    health = assess_health(ChainRecords(reports), NOON)
    assert health.status == status
    assert bool(health.problem) == (status in {"missing", "stuck", "behind"})


def test_a_problem_says_how_many_partitions_lack_a_worker():
    reports, _ = CASES["no takeover"]
    assert assess_health(ChainRecords(reports), NOON).problem.title == "No worker reads 1 of 2 partitions"


@pytest.mark.parametrize(
    ("age", "lag", "title", "fix"),
    [
        (20 * SECOND, 0, "A worker has just restarted", "It has read all records"),
        (150 * SECOND, 7, "A worker has just restarted", "It has 14 records left"),
        (151 * SECOND, 7, "The workers are behind", "add workers"),
        (151 * SECOND, 0, "The workers are behind", "but not saved them yet"),
    ],
)
def test_a_restart_is_called_a_restart_until_the_worker_has_had_time_to_catch_up(age, lag, title, fix):
    report = worker_report(NOON, delay=4 * MINUTE, lag=lag, started_at=NOON - age)
    problem = assess_health(ChainRecords([report]), NOON).problem
    assert (problem.title, fix in problem.fix) == (title, True)


def rules(age, flag="a", kind="window", **more):
    return RulesReport(flag, kind, NOON - age, since=NOON - DAY, **more)


def responder(age, mode="rolls_back"):
    return ResponderPresence(to_datetime(NOON - age), mode)


def health_of(*flag_rules, worker=0, relay=None, responders=(), outage=None):
    """Return the health at noon. `worker` and `relay` are their ages."""
    report = worker_report(NOON - worker, rules=flag_rules)
    return assess_health(ChainRecords([report], responders, relay and RelayReport("calls", NOON - relay), outage), NOON)


LIMITS = {
    "worker": (150 * SECOND, lambda age: health_of(rules(age), worker=age, relay=age)),
    "relay": (210 * SECOND, lambda age: health_of(rules(0), relay=age)),
    "rules": (240 * SECOND, lambda age: health_of(rules(age))),
    "rules by segment": (3 * HOUR + 150 * SECOND, lambda age: health_of(rules(0), rules(age, kind="segment"))),
    "responder": (180 * SECOND, lambda age: health_of(rules(0), responders=[responder(age)])),
}


@pytest.mark.parametrize("link", LIMITS)
def test_a_link_is_the_cause_once_it_is_older_than_its_limit(link):
    limit, health_at = LIMITS[link]
    assert health_at(limit).guard_of("a").is_active

    for age in (limit + 1, DAY):
        guard = health_at(age).guard_of("a")
        assert [problem.link for problem in health_at(age).problems] == link.split()[:1]
        assert (guard.is_active, guard.guarded_through) == (False, to_datetime(NOON - age))


def test_a_flag_is_guarded_through_the_oldest_time_of_its_links():
    health = health_of(rules(70 * SECOND), rules(0, "b"), rules(HOUR, "b", "segment"), responders=[responder(MINUTE)])
    ages = {key: to_datetime(NOON) - guard.guarded_through for key, guard in health.flags.items()}
    assert {key: age.seconds for key, age in ages.items()} == {"a": 70, "b": 60}


@pytest.mark.parametrize(
    ("age", "stalled_for", "advice"),
    [
        (20 * MINUTE, 240 * SECOND, None),
        (20 * MINUTE, 241 * SECOND, "restart that worker if it hangs"),
        (34 * MINUTE, 0, None),
        (35 * MINUTE, 0, "still loading"),
    ],
)
def test_rules_that_load_their_history_are_late_only_if_that_stalls_or_never_ends(age, stalled_for, advice):
    guard = health_of(rules(age, loading_at=NOON - stalled_for)).guard_of("a")
    assert (guard.is_loading, guard.is_active, guard.guarded_through) == (True, False, to_datetime(NOON - age))
    assert advice in guard.problem.fix if advice else not guard.problem


def test_loading_excuses_no_failing_rule():
    assert health_of(rules(5 * MINUTE, loading_at=NOON, problem="a bug")).guard_of("a").problem


def test_the_rules_of_one_flag_concern_no_other_flag():
    health = health_of(rules(HOUR), rules(0, "b"))
    assert (health.status, health.guard_of("a").problem.flag_key) == ("stuck", "a")
    assert health.guard_of("b").is_active
    assert health.guard_of("without rules").problem is None


@pytest.mark.parametrize(("failing_for", "is_late"), [(0, False), (150 * SECOND, False), (151 * SECOND, True)])
def test_a_failing_rule_is_never_active_and_is_late_if_it_keeps_failing(failing_for, is_late):
    failing = RulesReport("a", "window", NOON, NOON - 160 * SECOND, "a bug", failing_since=NOON - failing_for)
    guard = health_of(failing).guard_of("a")
    assert (guard.is_active, guard.rule_error, bool(guard.problem)) == (False, "a bug", is_late)


@pytest.mark.parametrize("evaluated_through", [None, NOON - DAY], ids=["never evaluated", "in a backlog"])
def test_new_rules_are_neither_active_nor_late(evaluated_through):
    guard = health_of(RulesReport("a", "window", evaluated_through, since=NOON - MINUTE)).guard_of("a")
    assert (guard.guarded_through, guard.problem, guard.is_active) == (None, None, False)


def test_rules_continue_from_the_report_of_the_worker_that_had_them_before():
    before = worker_report(NOON - MINUTE, status="stopped", rules=[rules(2 * MINUTE), rules(2 * MINUTE, "removed")])
    after = worker_report(NOON, id="b", rules=[RulesReport("a", "window", None, since=NOON - DAY)])
    health = assess_health(ChainRecords([before, after]), NOON)
    assert (health.status, [*health.flags]) == ("healthy", ["a"])


def test_an_invalid_source_file_holds_the_steps_of_all_flags_and_stops_no_rule():
    relay = RelayReport("calls", NOON, invalid_files=["billing.yaml"], invalid_since=NOON - HOUR)
    health = assess_health(ChainRecords([worker_report(NOON, rules=[rules(0)])], relay=relay), NOON)

    assert health.problem.title == "The relay cannot use billing.yaml"
    assert health.hold_of("a") == health.hold_of("without rules") == health.problem
    assert (health.guard_of("a").problem, health.guard_of("without rules").problem) == (None, None)
    assert health.guard_of("a").guarded_through == to_datetime(NOON)


def test_independent_failures_are_all_named():
    health = health_of(rules(HOUR), worker=10 * MINUTE, relay=HOUR, responders=[responder(HOUR)])
    assert [problem.link for problem in health.problems] == ["worker", "relay", "responder"]


def test_a_responder_that_only_notifies_neither_hides_nor_alarms_one_that_rolls_back():
    assert health_of(responders=[responder(0, "notifies"), responder(HOUR)]).problem.link == "responder"
    assert health_of(responders=[responder(HOUR, "notifies"), responder(0)]).problem is None


@pytest.mark.parametrize(("age", "title"), [(150 * SECOND, None), (151 * SECOND, "The lake cannot be read")])
def test_a_reader_without_the_lake_judges_its_last_known_times(age, title):
    health = health_of(rules(age), worker=age, outage=LakeOutage("denied", NOON - age, NOON - MINUTE))
    assert (health.problem and health.problem.title) == title


def test_a_reader_that_has_never_reached_the_lake_knows_nothing():
    assert assess_health(ChainRecords(outage=LakeOutage("denied", None, NOON)), NOON).problem.link == "lake"
