"""Between the steps, and from one release to the next, users get no more of a candidate than was approved."""

import json
import shutil

import msgspec
import pytest

from contracts.durations import DAY, HOUR, MINUTE
from contracts.flag_files.exclusions import AttributeValue
from pipeline.flag_files.in_use import FlagsInUse
from readout.decide.explain.release_steps import UNAPPROVED
from responder.flag_services import flag_service
from responder.release.approvals import StepNotPossible
from responder.release.desk import ReleaseDesk
from sinks.committing.contract_store import ContractStore
from tests.support.flag_services.apis import webhook
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import SECOND, Process, ScriptedRehearsal

pytestmark = pytest.mark.slow

AUTOMATIC = "canary: 20%, test: 14d, automatic: [canary, ab, expand]"


@pytest.fixture
def release(tmp_path, request):
    """Give a release in its canary."""
    with FLAGS[getattr(request, "param", "featbit")](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, AUTOMATIC)
        release.respond()
        assert release.steps == [("canary", "verified")]
        release.inbox.clear()
        yield release


def go(release, *advice):
    for next_step in advice:
        release.says(next_step)
        release.respond()


def remove_terms(release):
    """Store the steps as version 0.6.0 did, and start another responder."""
    for file in (release.storage.root / "steps").glob("*/*.json"):
        file.write_bytes(msgspec.json.encode(json.loads(file.read_bytes()) | {"terms": None}))
    release.desk = ReleaseDesk(release.storage, release.flag.key)
    release.process = Process(release, release.flag.service())
    release.inbox.clear()


def stop(release):
    release.stop()
    release.respond()
    assert (release.steps[-1], release.flag.served()) == (("stop", "verified"), set())
    release.inbox.clear()


def lose_steps(release):
    shutil.rmtree(release.storage.root / "steps")


@pytest.mark.nightly
@pytest.mark.parametrize("release", FLAGS, indirect=True)
def test_the_next_candidate_loses_the_users_of_the_winner_and_gets_a_canary(release):
    go(release, "start_test", "expand", "continue")
    release.edit("control: old, candidate: new", "control: new, candidate: newer")
    release.edit("key: test", "key: second")
    release.respond(1)
    assert release.flag.served() == set()

    release.models = {"control": "new"}
    release.serve(0.05, 5)
    release.respond(4)
    assert release.steps == [("canary", "verified")]
    assert 45 < len(release.flag.served()) < 115


def test_a_changed_route_returns_to_its_stage_only_with_a_reason(release):
    go(release, "start_test", "continue")
    release.edit("candidate: new", "candidate: newer")
    release.respond(1)
    release.serve(0.05, 5)
    release.respond()
    assert (release.flag.served(), release.readout().release.next.kind) == (set(), "canary")
    with pytest.raises(StepNotPossible, match="add --why"):
        release.advance(to="ab")
    release.advance(to="ab", why="only its name was misspelled")
    release.respond()
    assert release.steps[-1] == ("ab", "verified")


def test_a_change_of_both_routes_keeps_the_approval(release):
    canary = release.flag.served()
    routes = "control: {modelRoute: old, promptVersion: p2}, candidate: {modelRoute: new, promptVersion: p2}"
    release.edit("control: old, candidate: new", routes)
    release.respond()
    assert (release.flag.served(), release.inbox) == (canary, [])


def test_a_new_key_alone_moves_no_user_and_asks_a_person(release):
    go(release, "start_test", "continue")
    test = release.flag.served()
    release.edit("key: test", "key: renamed")
    release.respond()
    assert (release.flag.served(), release.steps, release.inbox.titles[-1]) == (test, [], "Release halted")


def test_an_edit_of_the_length_does_not_move_the_end_of_a_running_test(release):
    go(release, "start_test")
    end = release.desk.read().contract().decision_time
    release.edit("test: 14d", "test: 2d")
    assert release.desk.read().contract().decision_time == end


@pytest.mark.nightly
@pytest.mark.parametrize("release", FLAGS, indirect=True)
def test_a_stopped_candidate_that_comes_back_is_reported_each_time(release):
    stop(release)
    for share in (0.2, 0, 0.2):
        release.flag.set_by_hand(share)
        release.respond(2)
        assert release.process.metric("release_problem", release.flag.key, "unapproved") == bool(share)
    assert release.inbox.titles == [UNAPPROVED, f"Resolved: {UNAPPROVED}", UNAPPROVED]

    release.edit("expand]", "expand, stop]")
    release.respond(1)
    assert release.flag.served() == set()


def test_a_finding_in_the_traffic_pages_once_across_midnight_and_restarts_until_it_has_ended(release):
    for hours in (24, 24, 0.5):
        release.process = Process(release, release.flag.service())
        release.respond(1)
        release.expose(range(30), "candidate")
        release.respond(1)
        assert release.inbox.alarms == [UNAPPROVED]
        release.now += round(hours * HOUR)

    release.now += HOUR
    release.respond(1)
    assert (release.inbox.titles[-1], release.inbox.alerts) == (f"Resolved: {UNAPPROVED}", {})


def test_traffic_beyond_the_split_is_reported_although_the_service_agrees(release):
    release.flag.sdk = lambda: lambda *_: "candidate"
    release.serve(0.01, 15)
    release.next_step = "start_test"
    release.respond(2)
    assert (release.steps, release.inbox.titles) == ([("canary", "verified")], [UNAPPROVED])


@pytest.mark.nightly
@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda release: setattr(release, "process", Process(release, release.flag.service())),
        lambda release: release.edit("key: test", "key: second"),
        lambda release: release.edit("candidate", "v3"),
        lambda release: release.edit(f"  release: {{{AUTOMATIC}}}\n", ""),
        lambda release: release.file.unlink(),
        lose_steps,
    ],
    ids=["restart", "new key", "new name", "no plan", "no file", "restore"],
)
def test_a_refused_stop_is_retried_whatever_happens(release, meanwhile):
    release.flag.status = 403
    release.stop()
    release.respond(2)
    [alarm] = release.inbox
    assert ("HTTP 403" in alarm.lines[1], "by hand" in alarm.lines[1]) == (True, True)

    meanwhile(release)
    release.flag.status = 200
    release.respond()
    assert release.flag.served() == set()


def test_a_rules_rollback_that_was_refused_is_retried(release):
    release.flag.status = 403
    release.raise_signal()
    release.respond(1)
    release.flag.status = 200
    release.respond(1)
    assert release.flag.served() == set()


def test_a_webhook_gets_a_stop_until_the_traffic_shows_it(release):
    hook = webhook()
    release.traffic = "too_few"
    with hook.serving() as url:
        release.process = Process(release, flag_service("webhook", url=url, token="", project="", environment=""))
        release.stop()
        for share in (1, 1, 1, 1, 0, 0, 0, 0):
            release.flag.set_by_hand(share)
            release.serve(0.001, 20)
            release.respond(1)
    assert [body["rule"] for _, _, body in hook.changes] == ["evidence release stop"] * 4
    assert release.inbox.titles[:2] == ["Rollback failed, exposures continue", "Rolled back"]


@pytest.mark.parametrize("release", ["flagd"], indirect=True)
@pytest.mark.parametrize(("advice", "served"), [("keep_control", {"control"}), ("roll_back", {"control", "fallback"})])
@pytest.mark.parametrize("is_automatic", [True, False])
def test_only_harm_sends_users_to_the_emergency_route(release, advice, served, is_automatic):
    release.edit("candidate: new}", "candidate: new, fallback: cheap}\n  rollback: {defaultVariation: fallback}")
    release.edit("expand]", "stop]" if is_automatic else "]")
    release.flag.add_variation("fallback")
    go(release, advice)
    if not is_automatic:
        stop(release)
    assign = release.flag.sdk()
    assert {assign(f"user {user}", {}) for user in range(100)} == served


def test_a_plan_grows_only_while_a_worker_has_its_file(release, tmp_path):
    shutil.copytree(release.file.parent, tmp_path / "copy")
    release.file.unlink()
    release.files.read()
    go(release, "start_test")
    assert (release.steps, release.inbox.titles) == ([("canary", "verified")], ["Plan withdrawn"])

    release.files = FlagsInUse(tmp_path / "copy", ContractStore(release.storage), release.clock)
    release.respond(4)
    assert release.steps[-1] == ("ab", "verified")


def test_a_record_whose_name_a_restore_has_reused_is_read_again(release):
    tracker = release.process.tracker
    lose_steps(release)
    release.stop()
    tracker.refresh()
    assert [step.kind for step in tracker.flag(release.flag.key).records] == ["stop"]


def test_a_step_that_waits_for_the_lake_is_reported_and_holds_back_no_stop(release):
    release.publish("exposures", b"{}")
    go(release, "start_test")
    release.now += 11 * MINUTE
    release.respond(1)
    assert release.inbox == []
    release.respond(1)
    assert (release.inbox.titles, "evidence status" in release.inbox[0].lines[1]) == (["Step overdue"], True)
    assert release.process.metric("pending_step_seconds", release.flag.key, "ab") > 900

    release.now += 7 * DAY
    go(release, "roll_back")
    assert [notification.lines[-1] for notification in release.inbox[1:]] == [
        f"evidence release stop {release.flag.key}"
    ]


def test_an_exclusion_that_fails_is_reported_after_a_minute(release):
    release.flag.status = 503
    release.exclude(AttributeValue("plan", "pro"))
    release.process.conduct()
    assert release.inbox == []
    release.respond(1)
    assert release.inbox.titles == ["Step overdue"]


def test_an_old_incident_writes_no_step_into_the_next_attempt(release):
    release.stop()
    release.respond(1)
    signal = release.raise_signal()
    release.respond(1)
    release.end_signal(signal)
    release.respond(1)
    release.advance()
    release.process.conduct()
    release.respond(2, Process(release, release.flag.service()))
    assert (release.steps[-1], bool(release.flag.served())) == (("canary", "verified"), True)


def test_two_responders_notify_once_of_a_rollback(release):
    second = Process(release, release.flag.service())
    release.raise_signal()
    release.now += 3 * SECOND
    release.flag.before_change = second.roll_back
    release.respond(1, second)
    release.serve(0.05, 5)
    release.respond(3, second)
    assert release.inbox.titles == ["Rolled back"]


@pytest.mark.parametrize("advice", [[], ["start_test"], ["start_test", "expand"]], ids=["canary", "ab", "expand"])
def test_steps_without_terms_move_no_user_and_still_name_their_route(release, advice):
    go(release, *advice, "continue")
    users, steps = release.flag.served(), release.steps
    remove_terms(release)
    release.respond()
    assert (release.flag.served(), release.steps, release.inbox) == (users, steps, [])

    release.edit("candidate: new", "candidate: newer")
    go(release, "start_test")
    assert (release.flag.served(), release.inbox.titles) == (users, [UNAPPROVED])


@pytest.mark.parametrize("has_terms", [True, False])
@pytest.mark.parametrize("traffic", ["too_few", "shown"], ids=["applied", "verified"])
def test_a_restart_by_hand_is_undone_only_after_a_stop_with_terms(tmp_path, traffic, has_terms):
    with FLAGS["featbit"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, "canary: 20%, test: 14d, automatic: [stop]")
        release.begin_canary()
        release.traffic = traffic
        release.stop()
        release.respond()
        assert release.steps[-1] == ("stop", "verified" if traffic == "shown" else "applied")

        flag.set_by_hand(0.2)
        users = flag.served()
        if not has_terms:
            remove_terms(release)
        go(release, "continue")
        assert users
        assert flag.served() == (set() if has_terms else users)
        assert has_terms or release.inbox.alarms == [UNAPPROVED]


def test_a_pending_stop_without_terms_is_carried_out(release):
    release.stop()
    remove_terms(release)
    release.respond()
    assert (release.steps[-1], release.flag.served()) == (("stop", "verified"), set())


def test_an_edit_of_control_after_steps_without_terms_moves_no_user(release):
    users = release.flag.served()
    remove_terms(release)
    release.edit("control: old", "control: older")
    go(release, "start_test")
    assert (release.flag.served(), release.inbox.titles) == (users, ["Users get a route that was not approved"])
