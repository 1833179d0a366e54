"""Releases run from internal traffic to their end on real readouts, without an edit of any file."""

import re
import shutil

import pytest
from msgspec.structs import replace

from contracts.times import to_datetime
from readout.decide.gate.results import judge
from readout.decide.release.proposal import with_release
from readout.observe.release.gate_results import record_result
from readout.result import ExclusionAdvice
from readout.show.web.page import page
from responder.release.approvals import StepNotPossible
from responder.release.next_file import NextRelease, next_flag_file
from tests.support.flag_services.splits import FLAGS
from tests.support.rehearsal import Process, Rehearsal

pytestmark = pytest.mark.slow

PLAN = "internal: {role: employee}, canary: 10%, test: 3d, automatic: [internal, canary, ab, exclude, expand]"
CUSTOMER = {"role": "customer", "plan": "free"}


@pytest.fixture(params=[name for name in FLAGS if name in {"flagd", "real_unleash"}])
def release(request, tmp_path):
    with FLAGS[request.param](tmp_path, lambda: 0) as flag:
        yield Rehearsal(tmp_path, flag, PLAN)


def reach_the_test(release):
    release.respond()
    assert (len(release.flag.served(role="employee")), release.flag.served(**CUSTOMER)) == (400, set())
    release.serve(2, 300)
    release.respond()
    canary = release.flag.served(**CUSTOMER)
    assert 20 < len(canary) < 60
    release.serve(24, 1500)
    release.respond()
    assert canary < release.flag.served(**CUSTOMER)
    assert release.steps[-3:] == [("internal", "verified"), ("canary", "verified"), ("ab", "applied")]


@pytest.mark.nightly
def test_a_good_candidate_reaches_everyone(release):
    plan = release.file.read_text()
    reach_the_test(release)
    release.serve(100, 1500)
    assert release.readout().decision.date == release.observed.planned_end.date()  # so there is a final analysis
    assert re.findall(r'<li class="(\w+)"[^>]*><b>', page(release.readout())) == ["past", "past", "present", "ahead"]
    release.respond()
    release.serve(2, 100)
    release.respond(1)

    assert release.steps[-2:] == [("ab", "verified"), ("expand", "verified")]
    assert len(release.flag.served(**CUSTOMER)) == 400
    assert release.inbox.titles == [
        "Internal traffic has started",
        "The canary has started",
        "The A/B test has started",
        "Expanded to all users",
    ]
    result = release.readout()
    assert (result.state, result.next_step, result.release.next) == ("decision", "make_default", None)
    assert release.file.read_text() == plan


@pytest.mark.nightly
def test_a_candidate_that_harms_a_segment_reaches_everyone_else(release):
    def solves(variation, attributes):
        return 0.6 if variation == "control" else 0.2 if attributes["plan"] == "enterprise" else 0.8

    reach_the_test(release)
    release.serve(24, 2500, solves)
    advice = page(release.readout())
    assert "evidence release exclude" in advice
    assert "flag.assignment" not in advice
    of_named_segment = replace(release.readout(), release=None, exclude=ExclusionAdvice(["vip"], "exclusions: [vip]"))
    advice = page(with_release(of_named_segment, release.observed.plan))  # no step can exclude that
    assert "evidence release exclude" not in advice
    assert "flag.assignment" in advice
    release.respond(2)
    assert release.steps[-1] == ("exclude", "applied")
    release.serve(4, 400, solves)
    release.respond()

    assert release.steps[-2:] == [("exclude", "verified"), ("expand", "applied")]
    assert (len(release.flag.served(**CUSTOMER)), release.flag.served(plan="enterprise")) == (400, set())


@pytest.mark.nightly
def test_the_open_signals_of_an_incident_share_one_sentence(release):
    reach_the_test(release)
    release.raise_signal()
    release.raise_signal(id="second", rule="second_rule")
    release.respond(1)
    with pytest.raises(StepNotPossible, match=r"The signals \w+ and \w+ must end first"):
        release.advance()


def test_a_candidate_that_breaks_is_rolled_back_and_restarted_by_one_approval(release):
    reach_the_test(release)
    release.serve(3, 600, lambda variation, _: 0.6 * (variation == "control"))
    signal = release.raise_signal(kind="metric")
    release.respond(1)
    assert release.flag.served(role="employee") == release.flag.served(**CUSTOMER) == set()
    with pytest.raises(StepNotPossible, match="must end first"):
        release.advance(why="in a hurry")

    release.serve(0.1, 50)
    release.end_signal(signal)
    release.respond()
    assert release.steps[-1] == ("stop", "verified")
    assert release.inbox[-1].lines[-1] == f"evidence release advance --to internal {release.flag.key}"

    release.advance()
    reach_the_test(release)
    release.serve(24, 1500)
    release.respond()
    assert release.steps[-1] == ("expand", "applied")


@pytest.mark.nightly
def test_a_step_that_a_person_applies_counts_from_when_the_traffic_shows_it(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 10%, test: 3d, automatic: [canary]")
        release.process = Process(release, None)
        release.serve(1, 200)
        release.respond()
        assert release.steps == [("canary", "approved")]
        assert "set this in your flag service: the candidate for 10% of users" in release.inbox[0].lines[0]

        release.serve(5, 500)
        release.respond(1)
        assert release.steps == [("canary", "approved")]
        flag.set_by_hand(0.1)
        changed_at = release.now
        release.serve(2, 400)
        release.respond(1)

    [(state, since)] = release.desk.read().contract().states
    assert (release.steps, state) == ([("canary", "verified")], "canary")
    assert release.inbox.titles == ["Start the canary", "Step overdue"]
    assert abs(since - changed_at) < 15 * 60e6


@pytest.mark.nightly
def test_a_segment_that_a_rule_names_is_excluded(tmp_path):
    rule = "  rollbackWhen: {key_accounts: {attribute: plan, segments: [enterprise], metric: solved, worseBy: 0.1}}\n"
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 10%, test: 3d, automatic: [canary, exclude]")
        release.file.write_text(release.file.read_text() + rule)
        release.serve(1, 10)
        release.respond(2)
        release.raise_signal(rule="key_accounts", kind="segment_harm", segment="plan=enterprise")
        release.respond(2)
        assert release.steps[-1] == ("exclude", "applied")
        assert flag.served(plan="enterprise") == set() < flag.served(plan="free")


@pytest.mark.nightly
def test_a_lake_that_has_lost_its_steps_does_not_start_a_stopped_candidate(release):
    release.respond()
    release.serve(1, 50)
    release.stop()
    release.respond(1)
    release.serve(72, 20)
    shutil.rmtree(release.storage.root / "steps")
    release.process = Process(release, release.flag.service())
    release.respond()
    assert (release.steps, release.flag.served(role="employee")) == ([], set())
    assert "this lake has no step for that" in release.readout().release.next.because


def test_a_passed_gate_recommends_the_first_stage_of_the_plan(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        release = Rehearsal(tmp_path, flag, "canary: 10%, test: 3d")
        release.edit("  metrics:", "  offlineGate: {correct: {goal: increase, margin: 0.05}}\n  metrics:")
        scores = {name: {"correct": {str(case): [1.0] for case in range(400)}} for name in ("control", "candidate")}
        record_result(
            release.storage, judge(release.desk.read().file, scores, "control", "candidate", to_datetime(release.now))
        )
        release.serve(0.1, 10)
        assert (release.readout().next_step, release.readout().release.ready.kind) == ("start_canary", "canary")


@pytest.mark.nightly
def test_a_changed_route_must_pass_the_gate_again(release):
    def evaluate(correct_of_ten):
        scores = {
            name: {"correct": {str(case): [float(case % 10 < limit)] for case in range(400)}}
            for name, limit in (("control", 9), ("candidate", correct_of_ten))
        }
        result = judge(release.desk.read().file, scores, "control", "candidate", to_datetime(release.now))
        record_result(release.storage, result)
        release.respond(2)

    release.edit("  metrics:", "  offlineGate: {correct: {goal: increase, margin: 0.05}}\n  metrics:")
    evaluate(10)
    release.serve(0.01, 20)
    assert release.flag.served(role="employee")
    release.edit("candidate: new", "candidate: newer")
    release.respond(1)
    release.serve(0.5, 20)
    evaluate(4)
    assert release.flag.served(role="employee") == set()
    with pytest.raises(StepNotPossible, match="offline gate"):
        release.advance()
    evaluate(10)
    assert release.readout().release.ready.kind == "internal"


@pytest.mark.nightly
def test_four_releases_follow_each_other(release):
    release.edit(PLAN, "canary: 50%, test: 2d, finishAfter: 1h, automatic: [canary, ab, expand, stop, finish]")
    quality = {"control": 0.2, "candidate": 0.45, "v3": 0.7, "v4": 0.2, "v5": 0.95}
    for name in ("candidate", "v3", "v4", "v5"):
        if name != "candidate":
            release.models[name] = f"{name}-model"
            release.flag.add_variation(name)
            file = next_flag_file(release.desk.read(), NextRelease({"modelRoute": release.models[name]}))
            release.edit(release.file.read_text(), file.text)
        release.respond(2)
        for hours, users in ((25, 300), (50, 600), (2, 60)):
            if release.desk.read().step_log.state != "stopped":
                release.serve(hours, users, lambda variation, _: quality[variation])
                release.respond(1)
                release.serve(0.02, 30)  # users also come between two passes
                release.respond(1)

    results = [past.result for past in release.readout().release.releases]
    assert results == ["released", "released", "stopped", "released"]
    assert len(release.flag.served(variation="v5")) == 400
    assert release.inbox.titles.count("Approval needed") == 1  # whether to restart v4
    assert release.inbox.alarms == []
