"""After a rollback for failures, a canary or an A/B test resumes with its users. Any other cause needs a new test."""

import json
import re
from datetime import timedelta

import pytest
from msgspec.structs import replace

from contracts.durations import DAY, HOUR, MINUTE, SECOND
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split
from contracts.times import format_time, to_datetime
from readout.show import release_words as words
from readout.show.web.page import page
from responder.release.approvals import adoption, resume_if_proposed
from signals.signal import Evidence
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import Process, Rehearsal, ScriptedRehearsal

pytestmark = pytest.mark.slow


def fail(release, kind="failures", since=None):
    """Let a rule roll the candidate back, and end its signal."""
    evidence = Evidence(since=since or release.now - MINUTE, until=release.now, numbers={})
    signal = release.raise_signal(rule=f"rule {release.now}", kind=kind, evidence=evidence, incident_id=None)
    release.respond(1)
    if not isinstance(release, ScriptedRehearsal):  # answers of control verify the rollback
        release.expose(range(9000, 9020), "control")
        release.work()
    release.end_signal(signal)
    release.respond(3)


def states(release):
    return [state for state, _ in release.desk.read().contract().states]


@pytest.fixture
def testing(tmp_path, request):
    with FLAGS[getattr(request, "param", "flagd")](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, "canary: 20%, test: 14d, automatic: [canary, ab, expand]")
        release.respond()
        release.says("start_test")
        release.respond()
        release.says("continue")
        assert release.steps[-1] == ("ab", "verified")
        yield release


@pytest.mark.nightly
@pytest.mark.parametrize("testing", ["flagd", "launchdarkly", "unleash", "featbit"], indirect=True)
def test_each_outage_moves_the_deadline_and_the_same_users_return(testing):
    users, deadline = testing.flag.served(), testing.desk.read().test_end
    for _ in range(2):
        testing.now -= testing.now % 1000  # signals store milliseconds
        since = to_datetime(testing.now - MINUTE)
        fail(testing)
        testing.now += 8 * HOUR
        testing.process = Process(testing, testing.flag.service())
        testing.respond()
        assert testing.steps[-1] == ("stop", "verified")  # a resumption is not automatic
        testing.advance()
        testing.respond()
        deadline += testing.desk.read().step_log.current.since - since
        assert (testing.flag.served(), testing.desk.read().test_end) == (users, deadline)
    assert states(testing) == ["canary", "ab", "offline", "ab", "offline", "ab"]
    assert sum("Resume the A/B test" in " ".join(notification.lines) for notification in testing.inbox) == 2

    testing.says("expand")
    testing.respond()
    assert testing.steps[-1] == ("expand", "verified")


def test_a_pause_after_the_deadline_does_not_move_it(testing):
    deadline = testing.desk.read().test_end
    testing.now += 16 * DAY
    fail(testing)
    testing.advance()
    testing.respond()
    assert (states(testing)[-2:], testing.desk.read().test_end) == (["offline", "ab"], deadline)


@pytest.mark.parametrize("cause", ["metric", "severe_issue", "candidate: new", "control: old", "a person"])
def test_other_causes_need_a_new_test(testing, cause):
    if cause == "a person":
        testing.stop()
        testing.respond()
    elif ":" in cause:
        fail(testing)
        testing.edit(cause, f"{cause}-2")
    else:
        fail(testing, cause)
    step = testing.readout().release.next
    assert (step.kind, step.resumes) == ("canary", None)


def test_a_person_may_start_over_instead(testing):
    fail(testing)
    testing.advance(to="canary")
    testing.respond()
    assert states(testing) == ["canary"]


def test_a_severe_issue_after_the_approval_drops_the_resumption(testing):
    fail(testing)
    testing.advance()
    testing.end_signal(testing.raise_signal(rule="unsafe", kind="severe_issue", time=testing.now - 1))
    testing.respond()
    assert testing.steps[-1] == ("ab", "dropped")


def test_a_stored_return_to_the_test_still_begins_it_anew(testing):
    fail(testing)
    testing.advance()
    testing.respond()
    flag = testing.desk.read()
    stored = PlannedFlag(flag.file, tuple(replace(step, resumes=None) for step in flag.records))
    assert [state for state, _ in stored.contract().states] == ["ab"]


@pytest.mark.parametrize(("share", "is_resumed"), [(0.5, True), (0.7, False)])
def test_adopting_the_stopped_split_resumes(testing, share, is_resumed):
    fail(testing)
    step = adoption(testing.desk.read(), Split(share), to_datetime(testing.now), by="ada", why="Set by hand")
    assert bool(resume_if_proposed(step, testing.readout().release).resumes) == is_resumed


@pytest.fixture
def real(tmp_path):
    """Yield a test that has just begun, with a real readout."""
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 20%, test: 2d")
        release.process = Process(release, flag.service(), announces_readouts=True)
        release.serve(0.1, 10)
        for _ in ("canary", "ab"):
            release.advance(why="The test is about the resumption")
            release.respond(2)
        yield release


def equal(*_):
    return 0.6


def resume(release):
    release.advance()
    release.respond(2)


@pytest.mark.nightly
def test_a_resumed_test_keeps_its_users_and_its_final_analysis(real):
    real.serve(24, 600, equal)
    since = real.now + SECOND
    real.serve(0.3, 400, lambda variation, _: 0.6 * (variation == "control"))
    fail(real, since=since)
    real.serve(8, 100, equal)
    stopped = real.readout()
    assert "worse" in [reason.rule for reason in stopped.reasons]  # only because of the outage
    assert "Resume the A/B test" in words.describe_next(stopped.release)
    assert "check that the cause is fixed" in words.describe_action(stopped.release, stopped.release.next)
    assert "discards the evidence of 1,0" in words.describe_action(stopped.release, stopped.release.restart)

    resume(real)
    real.serve(25.5, 600, equal)
    result = real.readout()
    assert (sum(result.units.values()), result.metrics[0].verdict) == (1200, "open")
    assert real.observed.planned_end == result.release.deadline
    assert any(f"for incident {result.signals[0].incident_id[:8]}" in note for note in result.notes)
    assert [milestone.text for milestone in result.timeline.milestones][-2:] == [
        "Rolled back",
        "The A/B test has resumed",
    ]
    assert "Changed" not in page(result)


@pytest.mark.nightly
def test_harm_from_before_the_outage_needs_a_new_test(real):
    real.serve(24, 600, lambda variation, _: 0.6 if variation == "control" else 0.3)
    fail(real)
    assert real.readout().release.next.resumes is None
    [users] = re.findall(r"That discards the evidence of (\d+) users", " ".join(real.inbox[-1].lines))
    assert int(users) == pytest.approx(600, abs=5)

    real.edit("candidate: new", "candidate: newer")
    real.work()
    assert real.readout().release.next.discards == "600 users"


@pytest.mark.nightly
def test_a_new_route_discards_the_compared_users_and_not_those_of_a_pause(real):
    real.serve(12, 300, equal)
    fail(real)
    real.serve(8, 500, equal)
    resume(real)
    real.serve(12, 300, equal)
    fail(real)
    real.edit("candidate: new", "candidate: newer")
    real.work()
    assert int(real.readout().release.next.discards.split()[0]) == pytest.approx(600, abs=20)


@pytest.mark.nightly
def test_a_candidate_that_keeps_failing_is_not_expanded(real):
    next_steps = []
    for _ in range(2):
        real.serve(6, 500)
        fail(real)
        resume(real)
        real.serve(3, 200)
        next_steps.append(real.readout().next_step)
    assert next_steps == ["expand", "continue"]
    assert "rolled back for failures in 2 incidents" in real.readout().reasons[0].text


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("moves", "counted"),
    [({}, 400), ({"candidate": "control"}, 400), ({"candidate": "control", "control": "candidate"}, 100)],
)
def test_users_who_are_assigned_anew_are_not_pooled(real, moves, counted):
    real.serve(6, 400, equal)
    real.now += HOUR
    fail(real)
    resume(real)
    assign = real.flag.sdk()
    for user in range(11, 111):
        variation = assign(f"user {user}", {})
        real.expose([user], moves.get(variation, variation) if user % 2 else variation)
    real.work()
    result = real.readout()
    assert sum(result.units.values()) == counted
    assert any("assigned units anew" in note for note in result.notes) == (counted == 100)


@pytest.mark.nightly
def test_a_pause_within_long_windows_dilutes_but_drops_no_user(real):
    real.edit("window: 1h", "window: 12h")
    real.serve(1, 400, equal)
    assign = real.flag.sdk()
    variations = {user: assign(f"user {user}", {}) for user in range(11, 411)}

    def come_back(hours, variation=None):
        for _ in range(hours):
            real.now += HOUR
            for user, own in variations.items():
                event = {
                    "event": "answer",
                    "flagKey": real.flag.key,
                    "assignmentUnit": "user",
                    "unitId": f"user {user}",
                }
                event |= {"variation": variation or own, "timestamp": format_time(real.now)}
                real.publish("exposures", json.dumps(event).encode())
        real.work()

    come_back(3)
    real.now += HOUR // 2
    fail(real)
    come_back(3, "control")
    real.now += HOUR // 10  # traffic is counted in slots of five minutes
    resume(real)
    come_back(8)
    real.readout()
    stats = real.observed.candidates["candidate"].metrics["solved"]
    assert sum(sample.units for sample in stats.overall) == 400
    assert stats.contrast == pytest.approx(1 - 3 / 11, abs=0.02)  # 3 of a window's 11 later visits


@pytest.mark.nightly
def test_a_pause_does_not_count_as_time_of_the_canary(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 20%, canaryTime: 4h, test: 2d")
        release.serve(0.1, 10)
        resume(release)
        deadline = release.desk.read().stage_deadline
        release.serve(2.5, 600, equal)
        fail(release)
        release.serve(5, 50, equal)
        resume(release)
        assert timedelta(hours=5) < release.desk.read().stage_deadline - deadline < timedelta(hours=5.2)
        next_steps = []
        for _ in range(2):
            release.serve(1, 100, equal)
            next_steps.append(release.readout().next_step)
        assert next_steps == ["continue", "start_test"]
