"""Each condition of a rollback's transitions, from both sides. test_rollback_states.py tests where they lead."""

from dataclasses import replace

import msgspec
import pytest

from contracts.durations import DAY, HOUR, MINUTE, SECOND
from contracts.releases.steps import WRITE_TIME
from contracts.times import to_datetime
from responder.policy import ResponsePolicy
from responder.rollbacks.state import Rollback, RollbackState, stop_payload
from responder.traffic.rollbacks import RollbackEvidence
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import ScriptedRehearsal
from tests.support.signals.example import NOON, SIGNAL

QUIET = MINUTE
GRACE = 2 * MINUTE
POLICY = ResponsePolicy(None, apply=True, quiet=QUIET, grace=GRACE, pages_url="")

DUE = Rollback(
    flag_key="route", experiment_key=None, variation="candidate", target="control", opened_at=NOON, signals=(SIGNAL,)
)
CHANGED_AT = NOON + 10 * SECOND
CHANGED = DUE.after_write("Set the flag", CHANGED_AT)


def traffic(*, read=0, harm=None, heartbeat=None, answer=None, is_shown=False):
    """Return evidence, given its times since the change."""
    harm_at, heartbeat_at, answer_at = (0 if time is None else CHANGED_AT + time for time in (harm, heartbeat, answer))
    return RollbackEvidence([harm_at] if harm_at else [], harm_at, heartbeat_at, answer_at, CHANGED_AT + read, is_shown)


@pytest.fixture(scope="module")
def stop(tmp_path_factory):
    """Give an approved stop."""
    folder = tmp_path_factory.mktemp("release")
    with FLAGS["flagd"](folder, lambda: 0) as flag:
        release = ScriptedRehearsal(folder, flag)
        release.begin_canary()
        release.stop()
        return release.desk.read().step_log.stop


@pytest.mark.parametrize(
    ("seen", "state", "finding"),
    [
        (traffic(read=QUIET, answer=QUIET // 2 + 1), "rolled_back", "No exposures to the stopped route for 1 minute"),
        (traffic(read=QUIET, answer=QUIET // 2), "unverified", "Its exposures have stopped"),
        (traffic(read=QUIET - 1, answer=QUIET - 1), "changed", ""),
        (traffic(read=QUIET, answer=QUIET, harm=1), "changed", ""),
        (traffic(read=QUIET, is_shown=True), "rolled_back", "The traffic shows it"),
        (traffic(read=QUIET - 1, is_shown=True), "changed", ""),
        (traffic(read=GRACE, harm=GRACE), "changed", ""),
        (traffic(read=GRACE, harm=GRACE + 1), "still_exposed", "exposures still arrive 2 minutes later"),
        (traffic(read=GRACE, heartbeat=GRACE), "changed", ""),
        (traffic(read=GRACE, heartbeat=GRACE + 1), "still_exposed", "requests without an assignment"),
    ],
)
def test_the_traffic_decides_whether_a_change_has_worked(seen, state, finding):
    after = CHANGED.after_traffic(seen, POLICY, seen.read_at)
    assert (after.state, after.changed_at) == (state, CHANGED_AT)
    assert after.finding.startswith(finding)
    assert after.verified_at == (seen.read_at if state == "rolled_back" else 0)


def test_a_change_is_unverified_once_no_traffic_was_read_for_too_long():
    limit = CHANGED_AT + GRACE + QUIET + MINUTE
    assert CHANGED.after_traffic(traffic(), POLICY, limit) == CHANGED
    after = CHANGED.after_traffic(traffic(), POLICY, limit + 1)
    assert after.state == "unverified"
    assert after.finding.endswith("Kafka is unavailable")


@pytest.mark.parametrize("seen", [traffic(read=QUIET, answer=QUIET), traffic(is_shown=True)], ids=["topic", "readout"])
@pytest.mark.parametrize(("is_served", "state"), [(True, "changed"), (False, "rolled_back"), (None, "rolled_back")])
def test_no_traffic_verifies_a_stop_while_the_flag_serves_the_candidate(stop, seen, is_served, state):
    rollback = replace(CHANGED, signals=(), stop=stop, is_served=is_served)
    assert rollback.after_traffic(seen, POLICY, seen.read_at).state == state


def test_a_stop_that_the_traffic_shows_without_a_write_was_set_by_hand(stop):
    after = replace(DUE, signals=(), stop=stop).after_traffic(traffic(is_shown=True), POLICY, CHANGED_AT)
    assert (after.state, after.change, after.changed_at) == ("rolled_back", "Set by hand", CHANGED_AT)


@pytest.mark.parametrize(
    ("is_served", "harm", "age", "is_needed"),
    [
        (True, 0, 0, True),
        (False, HOUR, 0, False),
        (None, WRITE_TIME, 0, False),
        (None, WRITE_TIME + 1, 0, True),
        (None, HOUR, MINUTE - 1, True),
        (None, HOUR, MINUTE, False),
    ],
)
def test_only_a_stop_is_written_again_and_only_if_its_candidate_has_users(stop, is_served, harm, age, is_needed):
    def needs_write(step):
        return replace(CHANGED, stop=step, is_served=is_served).needs_write(traffic(harm=harm), CHANGED_AT + harm + age)

    assert needs_write(stop) == is_needed
    assert not needs_write(None)


def test_a_problem_is_kept_until_a_write_succeeds():
    assert DUE.after_failure("down", NOON + MINUTE - 1) == replace(DUE, problem="down")
    retrying = DUE.after_failure("down", NOON + MINUTE)
    blocked = DUE.after_failure("down", NOON, needs_person=True)
    assert retrying.state == "retrying"
    for rollback in (retrying, blocked, DUE.declined("down"), DUE.given_up("down")):
        assert rollback.problem == "down"
    assert retrying.after_write("Set the flag", CHANGED_AT) == CHANGED
    assert CHANGED.problem == ""


def test_pauses_double_up_to_a_limit(stop):
    for step, age, pause in [(None, 4, 4), (None, 99, 30), (stop, 99, 15)]:
        paused = replace(DUE, stop=step).paused(NOON + age * SECOND)
        due_at = NOON + (age + pause) * SECOND
        assert (paused.is_due(due_at - 1), paused.is_due(due_at)) == (False, True)


@pytest.mark.parametrize("state", RollbackState)
def test_a_new_signal_needs_its_own_write_after_a_failure(state):
    rollback = replace(CHANGED, state=state)
    has_failed = state in {"blocked", "declined", "given_up", "still_exposed", "reopened"}
    assert rollback.covers(SIGNAL.model_copy(update={"id": "new", "time": NOON + HOUR}), ()) != has_failed
    assert rollback.covers(SIGNAL, ())


@pytest.mark.parametrize(("rollback", "delay", "joins"), [(CHANGED, 0, True), (CHANGED, 1, False), (DUE, 1, True)])
def test_a_signal_after_the_change_and_the_end_of_all_signals_is_a_relapse(rollback, delay, joins):
    assert rollback.covers(SIGNAL.model_copy(update={"id": "new", "time": CHANGED_AT + delay}), {SIGNAL.id}) == joins


@pytest.mark.parametrize("field", ["flag_key", "variation", "segment", "severity"])
def test_a_signal_about_something_else_does_not_join(field):
    assert not CHANGED.covers(SIGNAL.model_copy(update={"id": "new", field: "warning"}), ())


def test_a_rollback_is_watched_while_more_can_happen(stop):
    assert DUE.is_watched(traffic(), NOON + DAY)
    assert [CHANGED.is_watched(traffic(), NOON + age) for age in (DAY - 1, DAY)] == [True, False]
    assert not DUE.given_up("edited").is_watched(traffic(), NOON)

    verified = CHANGED.verified("Seen", CHANGED_AT)
    assert [verified.is_watched(traffic(), CHANGED_AT + age) for age in (HOUR - 1, HOUR)] == [True, False]
    assert [verified.is_watched(traffic(harm=time), CHANGED_AT) for time in (0, 1)] == [True, False]

    stops = [msgspec.structs.replace(stop, status=status) for status in ("applied", "verified")]
    assert [replace(verified, signals=(), stop=step).is_watched(traffic(), NOON) for step in stops] == [True, False]


def test_all_exposures_are_read_after_harm_and_for_half_an_hour_after_a_stop(stop):
    assert [rollback.needs_all_exposures(NOON + DAY) for rollback in (DUE, CHANGED)] == [False, True]
    stopped = replace(CHANGED, signals=(), stop=stop)
    assert [stopped.needs_all_exposures(CHANGED_AT + 30 * MINUTE + delay) for delay in (-1, 0)] == [True, False]


def test_a_rollback_takes_over_what_others_have_logged_about_its_stop(stop):
    now = NOON + HOUR
    assert DUE.with_stop(stop, now) == replace(DUE, stop=stop)

    applied = stop.settled("applied", to_datetime(CHANGED_AT), "Set the flag.")
    assert DUE.with_stop(applied, now) == replace(CHANGED, stop=applied)

    verified = stop.settled("verified", to_datetime(CHANGED_AT), "")
    after = DUE.with_stop(verified, now)
    assert (after.state, after.verified_at) == ("rolled_back", now)
    assert (after.change, after.finding) == ("The flag was changed", "The traffic shows it")
    assert after.with_stop(verified, now + 1) == after


@pytest.mark.parametrize(("why", "summary"), [(None, "stopped by ada"), ("Too slow.", "stopped by ada: Too slow")])
def test_webhooks_get_a_stop_as_a_severe_signal(stop, why, summary):
    signal = stop_payload(msgspec.structs.replace(stop, why=why), "candidate", NOON)
    assert (signal.id, signal.experiment_key, signal.variation) == (stop.signal_id, "test", "candidate")
    assert (signal.time, signal.severity, signal.summary) == (NOON, "severe", summary)
