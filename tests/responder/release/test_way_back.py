"""A winner that was rolled back for failures returns through a canary. Any other cause needs a new test."""

import pytest

from contracts.durations import HOUR
from readout.decide.explain import explanation
from readout.observe.release.step_readouts import read_release_readouts
from readout.show import release_words as words
from readout.show.web.page import page
from responder.release.approvals import StepNotPossible
from signals.signal import Evidence
from signals.store import SignalStore
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import Process, Rehearsal, ScriptedRehearsal

pytestmark = pytest.mark.slow

PLAN = "internal: {role: employee}, canary: 20%, test: 14d, automatic: [internal, canary, ab, expand]"


def gross_harm(**numbers):
    return {"kind": "gross_harm", "evidence": Evidence(since=0, until=0, numbers=numbers)}


@pytest.fixture
def winner(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = ScriptedRehearsal(tmp_path, flag, PLAN)
        release.respond()
        for next_step in ("start_canary", "start_test", "expand", "make_default"):
            release.says(next_step)
            release.respond()
        assert release.steps[-1] == ("expand", "verified")
        yield release


def roll_back(release, *causes):
    signals = []
    for cause in causes:
        signals.append(release.raise_signal(rule=f"rule {release.now}", **cause))
        release.respond(1)
    for signal in signals:
        release.end_signal(signal)
    release.respond()
    assert release.steps[-1] == ("stop", "verified")


def stages_until_all_users(release):
    """Approve the restart, and return the stages that follow while the readout has no objection."""
    before = len(release.steps)
    release.says("continue")
    release.advance()
    release.respond()
    while (stage := release.desk.read().next_stage) is not None:
        release.says({"canary": "start_canary", "ab": "start_test", "expand": "expand"}[stage])
        release.respond()
    return [kind for kind, _ in release.steps[before:]]


SHORT, FULL = ["canary", "expand"], ["internal", "canary", "ab", "expand"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("causes", "stages"),
    [
        ([{"kind": "failures"}], SHORT),
        ([gross_harm(failed=6, refused=5), {"kind": "fallbacks"}], SHORT),
        ([gross_harm(failed=5, refused=5)], FULL),
        ([gross_harm(latency_limit=9000)], FULL),
        ([{"kind": "metric"}], FULL),
        ([{"kind": "failures"}, {"kind": "severe_issue"}], FULL),
    ],
)
def test_only_failures_need_no_new_test(winner, causes, stages):
    roll_back(winner, *causes)
    assert stages_until_all_users(winner) == stages


@pytest.mark.nightly
@pytest.mark.parametrize(("is_during_outage", "stages"), [(True, SHORT), (False, FULL)])
def test_a_stop_by_hand_counts_only_during_an_outage(winner, is_during_outage, stages):
    outage = winner.raise_signal(
        kind="failures", evidence=Evidence(since=0, until=0, numbers={"target_is_healthier": 0})
    )
    winner.respond(1)
    if not is_during_outage:
        winner.end_signal(outage)
    winner.stop()
    winner.respond(1)
    if is_during_outage:
        winner.end_signal(outage)
    winner.respond()
    assert stages_until_all_users(winner) == stages


@pytest.mark.nightly
def test_another_route_needs_a_test(winner):
    roll_back(winner, {"kind": "failures"})
    winner.edit("candidate: new", "candidate: newer")
    assert stages_until_all_users(winner) == FULL


@pytest.mark.nightly
@pytest.mark.parametrize(("second_cause", "stages"), [("failures", SHORT), ("comparison", FULL)])
def test_a_rollback_on_the_way_back_is_judged_in_the_same_way(winner, second_cause, stages):
    roll_back(winner, {"kind": "failures"})
    winner.says("continue")
    winner.advance()
    winner.respond()
    roll_back(winner, {"kind": second_cause})
    assert stages_until_all_users(winner) == stages


def test_a_severe_issue_after_the_approval_drops_the_way_back(winner):
    roll_back(winner, {"kind": "failures"})
    winner.advance()
    winner.end_signal(winner.raise_signal(rule="unsafe", kind="severe_issue", time=winner.now - 1))
    winner.respond()
    assert winner.flag.served() == set()
    assert winner.readout().release.next.kind == "internal"


@pytest.mark.nightly
def test_a_winner_returns_with_its_verdict(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 20%, canaryTime: 1h, test: 14d, automatic: [canary, ab, expand]")
        release.process = Process(release, flag.service(), announces_readouts=True)
        release.respond(2)
        for hours, users in ((2, 700), (8, 1000), (2, 50)):
            release.serve(hours, users)
            release.respond(2)
        assert release.steps[-1] == ("expand", "verified")
        verdict = release.readout().metrics[0]

        release.expose(range(5000, 5300), "candidate", failed=True)
        release.expose(range(6000, 6300), "control")  # as in the seconds after the rollback
        outage = release.raise_signal(kind="failures")
        release.respond(1)
        with pytest.raises(StepNotPossible, match="must end first"):
            release.advance()
        release.serve(0.2, 50)
        release.end_signal(outage)
        release.respond()
        [incident] = SignalStore(release.storage).incidents()
        assert f"rolled back for failures (incident {incident.id[:8]})" in release.inbox[-1].lines[0]
        assert release.inbox[-1].lines[-1] == f"evidence release advance --to canary {flag.key}"
        assert release.steps[-1] == ("stop", "verified")  # the return is not automatic

        release.inbox.clear()
        release.advance(to="canary")
        release.respond(2)
        release.serve(0.5, 200)
        result = release.readout()
        assert explanation.headline(result).startswith("Continue the canary")
        assert [stop.title for stop in words.path(result.release)] == ["All users", "Rollback", "Canary", "All users"]
        assert sum(result.units.values()) == 200
        assert sum("solved" in day.means for day in result.timeline.days) > 8
        kept = read_release_readouts(release.storage, release.desk.releases())
        assert "From the A/B test with 1,000 units" in page(result, kept_readouts=kept)
        assert "has won, and is on its way back" in words.describe_release(release.desk.releases()[0])

        for hours, users in ((1, 500), (0.5, 50)):
            release.serve(hours, users)
            release.respond(2)
        assert release.inbox.titles == ["Incident over", "Expanded to all users"]
        assert len(flag.served()) == 400

        release.now += HOUR
        result = release.readout()
        [kept] = read_release_readouts(release.storage, release.desk.releases())
        assert (result.next_step, result.metrics[0].verdict, kept.compared_state) == ("make_default", "better", "ab")
        assert result.metrics[0] == verdict
        assert result.release.finish.status == "ready"
        assert "retroactively" not in page(result)

        release.advance(to="finish")
        release.respond()
        assert (release.readout().state, release.readout().metrics[0].verdict) == ("cleanup", "better")


@pytest.mark.nightly
def test_a_second_outage_may_spoil_the_metrics_of_the_canary(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 20%, test: 14d")
        release.serve(0.1, 10)
        for _ in ("canary", "ab", "expand"):
            release.advance(why="The test is about the way back")
            release.respond(2)

        for solves in (0.6, 0):
            release.serve(3, 400, lambda variation, _, solves=solves: solves if variation == "candidate" else 0.6)
            outage = release.raise_signal(rule=f"rule {release.now}", kind="failures")
            release.respond(1)
            release.serve(0.2, 50)
            release.end_signal(outage)
            release.respond(2)
            result = release.readout()
            release.advance()
            release.respond(2)
        assert "worse" in [reason.rule for reason in result.reasons]
        assert release.desk.read().next_stage == "expand"
