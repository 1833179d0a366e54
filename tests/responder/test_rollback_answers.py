"""A rollback's state follows what the flag serves, also if the flag service's answer says something else."""

import pytest

from contracts.durations import HOUR, MINUTE, SECOND
from contracts.releases.steps import Split
from contracts.times import to_datetime
from responder.flag_services.rollback import (
    ChangedAfterSignal,
    ChangeUnconfirmed,
    FlagServiceUnavailable,
    RollbackRefused,
)
from responder.release.approvals import new_step
from sinks.worker_reports import RulesReport, write_report
from tests.support.flag_services.splits import FLAGS
from tests.support.pipeline.reports import worker_report
from tests.support.rehearsal import Process, ScriptedRehearsal


class Canary(ScriptedRehearsal):
    """A running canary, whose flag service answers rollbacks as the test says."""

    takes_effect = True
    error = None
    is_readable = True

    def __init__(self, folder, flag):
        super().__init__(folder, flag)
        self.requests = []
        self.restart()
        self.begin_canary()
        self.traffic = "too_few"

    def restart(self):
        service = self.flag.service()
        write, read = service.roll_back, service.read_split

        def roll_back(request):
            self.requests.append(request)
            if self.takes_effect:
                write(request)
            if self.error:
                raise self.error
            return "Changed the flag"

        def read_split(flag):
            if not self.is_readable:
                raise FlagServiceUnavailable("no answer")
            return read(flag)

        service.roll_back, service.read_split = roll_back, read_split
        self.process = Process(self, service)

    def after(self, time=SECOND):
        """Let time pass, run the loop once, and return the newest rollback."""
        self.now += time
        self.process.roll_back()
        return self.process.rollbacks.followed[-1]

    def verify(self):
        self.now += 2 * MINUTE
        self.expose([1], "control")
        assert self.after().state == "rolled_back"


@pytest.fixture
def canary(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        yield Canary(tmp_path, flag)


def test_a_stop_that_is_accepted_without_effect_is_retried(canary):
    canary.takes_effect = False
    canary.stop()
    rollback = canary.after(MINUTE)
    assert (rollback.state, rollback.is_served, canary.steps[-1]) == ("retrying", True, ("stop", "approved"))
    assert rollback.problem.endswith("but still serves the candidate")

    canary.takes_effect = True
    assert (canary.after(MINUTE).state, canary.steps[-1]) == ("changed", ("stop", "applied"))
    canary.verify()
    assert (canary.steps[-1], len(canary.requests)) == (("stop", "verified"), 2)


def test_a_stop_that_takes_effect_despite_an_error_counts_as_written(canary):
    canary.error = ChangeUnconfirmed("timeout")
    canary.stop()
    rollback = canary.after()
    assert (rollback.state, rollback.changed_at) == ("changed", canary.now)
    assert rollback.change == "The flag serves the candidate to nobody"

    [request] = canary.requests
    assert (request.signal.variation, request.target, request.may_restart) == ("candidate", "control", True)
    assert request.contract.flag_key == canary.flag.key


@pytest.mark.parametrize("is_readable", [True, False])
@pytest.mark.parametrize(("error", "state"), [(FlagServiceUnavailable, "retrying"), (RollbackRefused, "blocked")])
def test_a_failed_stop_keeps_its_error(canary, error, state, is_readable):
    canary.takes_effect = False
    canary.error = error("not now")
    canary.is_readable = is_readable
    canary.stop()
    rollback = canary.after(MINUTE)
    assert (rollback.state, rollback.problem) == (state, "not now")
    assert canary.process.rollbacks.failed_at == {canary.flag.key: canary.now}


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_stop_is_written_again_once_the_candidate_is_back(canary, is_readable):
    canary.is_readable = is_readable
    canary.stop()
    assert canary.after().state == "changed"
    canary.after(MINUTE)
    assert len(canary.requests) == 1

    canary.flag.set_by_hand(1)
    if not is_readable:
        canary.expose([1], "candidate")
    canary.after(20 * SECOND)
    assert (len(canary.requests), canary.flag.served(20)) == (2, set())


def test_a_stop_needs_a_person_if_the_responder_may_not_write(canary):
    canary.process = Process(canary, None)
    canary.stop()
    rollback = canary.after()
    assert (rollback.state, rollback.problem) == ("blocked", "")


@pytest.mark.parametrize(("error", "is_own"), [(ChangeUnconfirmed, True), (FlagServiceUnavailable, False)])
def test_only_a_write_that_may_have_arrived_explains_a_change_of_the_flag(canary, error, is_own):
    canary.takes_effect = False
    canary.error = error("timeout")
    canary.raise_signal()
    canary.after()
    attempted_at = canary.now

    canary.error = None
    assert canary.after(MINUTE).state == "changed"
    assert canary.requests[-1].may_undo_restart(attempted_at) != is_own
    assert canary.process.rollbacks.failed_at == {}


def test_an_edit_after_the_signal_ends_a_rollback_unless_a_responder_records_it_in_five_seconds(canary):
    canary.takes_effect = False
    canary.error = ChangedAfterSignal("edited")
    canary.raise_signal()
    assert [canary.after(time).state for time in (0, 2 * SECOND)] == ["due", "due"]
    rollback = canary.after(3 * SECOND)
    assert (rollback.state, rollback.problem) == ("given_up", "edited")


def test_the_rollback_of_a_signal_stops_the_release_once_also_after_a_restart(canary):
    signal = canary.raise_signal(experiment_key="test")
    rollback = canary.after()
    assert (rollback.experiment_key, rollback.change, rollback.is_logged) == ("test", "Changed the flag", True)

    canary.restart()
    assert canary.after().stop.signal_id == signal.id
    canary.verify()
    assert canary.steps == [("canary", "verified"), ("stop", "verified")]

    [request] = canary.requests
    canary_step = canary.desk.read().step_log.steps[0]
    assert (request.may_restart, request.contract.flag_key) == (True, canary.flag.key)
    assert (canary_step.approved_us, canary_step.settled_us) in request.own_changes


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"severity": "warning"}, "the signal is only a warning"),
        ({"segment": "plan=pro"}, "only the segment plan=pro is affected"),
        ({"variation": "control"}, "a rollback would serve control, which is itself affected"),
    ],
)
def test_a_declined_rollback_says_why(canary, fields, problem):
    canary.raise_signal(**fields)
    rollback = canary.after()
    assert (rollback.state, rollback.problem, canary.requests) == ("declined", problem, [])


@pytest.mark.parametrize(
    ("age", "problem"), [(HOUR - SECOND, ""), (HOUR + SECOND, "the signal is more than an hour old")]
)
def test_an_old_signal_is_declined_if_no_worker_confirms_it(canary, age, problem):
    canary.raise_signal()
    assert canary.after(age).problem == problem


@pytest.mark.parametrize(("has_caught_up", "state"), [(True, "changed"), (False, "declined")])
def test_an_old_signal_waits_two_minutes_for_workers_that_catch_up(canary, has_caught_up, state):
    def state_after(time, *, is_evaluated=False):
        canary.now += time
        rules = RulesReport(canary.flag.key, "window", canary.now if is_evaluated else None, since=signal.time)
        write_report(canary.storage, worker_report(canary.now, rules=[rules]))
        canary.process.health.refresh(canary.now)
        return canary.after(0).state

    signal = canary.raise_signal()
    assert [state_after(2 * HOUR), state_after(90 * SECOND)] == ["due", "due"]
    assert state_after(30 * SECOND, is_evaluated=has_caught_up) == state


def test_a_first_write_comes_before_any_retry(canary):
    canary.takes_effect = False
    canary.error = FlagServiceUnavailable("down")
    first = canary.raise_signal()
    canary.after()
    second = canary.raise_signal(flag_key="other")
    canary.after()
    assert [request.signal.id for request in canary.requests] == [first.id, second.id, first.id]


def test_no_rollback_serves_a_retired_route_although_no_worker_knows_of_the_finish(canary):
    flag = canary.desk.read()
    now = to_datetime(canary.now)
    finish = new_step(flag, "finish", Split.of(1), now, by="ada")
    canary.desk.record(flag, finish.settled("verified", now, ""))
    canary.file.unlink()  # a responder need not have the flag files
    canary.raise_signal()
    assert canary.after().target != "control"


def test_an_incident_is_not_over_until_the_responder_has_read_the_health_of_the_rules(canary):
    canary.restart()
    signal = canary.raise_signal(variation="control")
    canary.after()
    canary.end_signal(signal)
    canary.now += 2 * HOUR
    canary.process.roll_back()
    assert canary.inbox.alerts

    canary.process.health.refresh(canary.now)
    canary.process.roll_back()
    assert not canary.inbox.alerts
