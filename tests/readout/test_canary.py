"""A readout vouches only for what it has compared: unusable answers, provisional values, and the size of a canary."""

from dataclasses import replace

import pytest

from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from contracts.times import to_microseconds
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.observed import CurrentSplit, MetricSample, MetricStats, RequestStats
from readout.show.web.overview import summarize
from readout.show.web.page import page
from responder.notifications.notifier import Notifier
from responder.respond.next_steps import NextStepAnnouncer
from sinks.storage import LocalStorage
from tests.support.readout.lakes import BEGIN
from tests.support.readout.observations import EQUAL, in_state, with_candidate, with_metric
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at, metric, said, split, status

FINE = {"refused": False, "filtered": False, "truncated": False, "empty": False}


def shares(control, candidate, units=100_000):
    summaries = (SummaryStats(units, yes, yes * (1 - yes)) for yes in (control, candidate))
    return ControlAndCandidate(*(MetricSample(summary, units, units, 1.0) for summary in summaries))


def answer(play, until, count, fault, rates):
    """Publish requests whose answers have a fault at the rates of control and the candidate."""
    for day, unit, variation in play.units(0, until, count):
        play.call(day, unit, variation)
        is_faulty = bool(play.rng.random() < rates[variation == "candidate"])
        play.send("outcomes", day, unit, variation, event="ai_model_call", **FINE | {fault: is_faulty})


def proof_text(result, name):
    return next(proof.text for proof in result.proofs if proof.name == name)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("fault", FINE)
def test_unusable_answers_pause_a_canary_without_a_metric_for_them(tmp_path, fault):
    play = Play(tmp_path, states=[("canary", 0)])
    answer(play, 30 * MINUTE, 300, fault, (0, 0.3))
    result = play.read(close=False)
    assert (result.next_step, status(result, "execution")) == ("pause", "broken")
    assert f"were {fault}, against 0.0% in control" in said(result)
    assert [getattr(summary, fault) > 0 for summary in result.right_now.variations.values()] == [False, True]
    assert f"{fault.capitalize()} answers" in page(result)


@pytest.mark.slow
def test_a_guardrail_metric_for_a_fault_decides_by_its_own_margin(tmp_path):
    refusals = metric("refused", "proportion", "any", "decrease", event="ai_model_call", margin=0.5)
    play = Play(tmp_path, states=[("canary", 0)], metrics={"solved": SOLVED, "cost": COST, "refusals": refusals})
    answer(play, 1.1, 400, "refused", (0, 0.2))
    assert play.read().next_step == "pause"
    play.edit(guardrailMetrics=["cost", "refusals"])
    assert play.read().next_step == "start_test"


@pytest.mark.parametrize(
    ("state", "pair", "step"),
    [
        ("canary", shares(0.02, 0.029), "start_test"),
        ("canary", shares(0.02, 0.035), "pause"),
        ("canary", shares(0.4, 0.435), "start_test"),
        ("canary", shares(0.4, 0.46), "pause"),
        ("canary", shares(0.02, 0.07, units=200), "start_test"),
        ("canary", shares(0.02, 0.09, units=200), "continue"),
        ("internal", shares(0.02, 0.11), "start_canary"),
        ("internal", shares(0.02, 0.13), "continue"),
    ],
)
def test_unusable_answers_have_a_margin_and_chance_holds_no_canary(state, pair, step):
    calls = RequestStats(unusable=MetricStats(pair), faults=["refused"])
    assert readout(in_state(state, EQUAL, calls=calls)).next_step == step


def test_unusable_answers_in_recent_traffic_pause_a_test():
    unusable = MetricStats(shares(0.02, 0.025), recent={"last day": shares(0.02, 0.2, units=2_000)})
    result = readout(in_state("ab", {"solved": 0.7}, calls=RequestStats(unusable=unusable)))
    assert result.next_step == "pause"
    assert "share of unusable answers in the traffic of the last day" in said(result)


@pytest.mark.slow
@pytest.mark.parametrize(("state", "step"), [("internal", "continue"), ("canary", "pause"), ("ab", "pause")])
def test_provisional_values_that_are_far_worse_stand_out_and_hold_the_release(tmp_path, state, step):
    solved = metric("solved", "mean", "mean", "increase", "1d")
    play = Play(tmp_path, states=[(state, 0)], metrics={"solved": solved, "cost": COST})
    play.traffic(0, 10 * MINUTE, 200, base=0.7, gain=-0.7)
    result = play.read(close=False)
    assert result.next_step == step
    assert explanation.summary(result).startswith("Far worse on solved so far: 0.0%, against ")
    assert "far worse</span>" in page(result)
    overview = summarize(result)
    assert (overview.far_worse, overview.needs_decision, overview.has_unstopped_harm) == (["solved"], True, True)


@pytest.mark.slow
def test_successes_that_may_still_come_are_pointed_out_but_pause_nothing(tmp_path):
    solved = metric("solved", "proportion", "any", "increase", "7d")
    play = Play(tmp_path, states=[("canary", 0)], metrics={"solved": solved, "cost": COST})
    play.traffic(0, 10 * MINUTE, 200, base=0.7, gain=-0.7)
    result = play.read(close=False)
    assert (result.next_step, explanation.headline(result)) == (
        "continue",
        "Check candidate: far worse on solved so far",
    )


@pytest.mark.slow
def test_internal_traffic_is_also_held_for_the_metric_of_a_rule_that_is_off(tmp_path):
    play = Play(tmp_path, states=[("internal", 0)], guardrailMetrics=[])
    play.traffic(0, 0.2, 200, cost=10)
    assert play.read().next_step == "start_canary"
    play.edit(rollbackWhen={"spending": {"metric": "cost", "worseBy": "50%"}})
    result = play.read()
    assert (result.next_step, result.protection.rules) == ("continue", [])


@pytest.mark.parametrize(
    ("name", "pair", "margin", "step"),
    [
        ("solved", shares(0.6, 0.41), None, "start_canary"),
        ("solved", shares(0.6, 0.39), None, "continue"),
        ("solved", shares(0.6, 0.25, units=100), None, "start_canary"),
        ("solved", shares(0.6, 0.15, units=100), None, "continue"),
        ("reopened", shares(0.1, 0.14), None, "start_canary"),
        ("reopened", shares(0.1, 0.16), None, "continue"),
        ("reopened", shares(0.1, 0.16), 0.1, "start_canary"),
    ],
)
def test_far_worse_means_clearly_beyond_a_factor_and_beyond_the_margin(name, pair, margin, step):
    observed = in_state("internal", EQUAL, margins={name: margin} if margin else None)
    assert readout(with_metric(observed, name, provisional=pair)).next_step == step


@pytest.mark.slow
def test_safety_is_not_known_until_it_has_compared_something(tmp_path):
    play = Play(tmp_path, attributes=["plan"])
    for day, unit, variation in play.units(0, 30 * MINUTE, 300):
        plan = "rare" if play.count < 5 else ["free", "pro"][play.count % 2]
        play.call(day, unit, variation, ran={"attributes": {"plan": plan}})
    result = play.read(close=False)
    assert status(result, "control") == "not_shown"
    assert "no harm" not in proof_text(result, "control")

    play.traffic(0.1, 0.11, 2)
    result = play.read()
    assert status(result, "control") == "shown"
    assert "no harm shows in 2 segments" in proof_text(result, "control")


def test_a_check_without_anything_to_compare_is_not_known_but_holds_no_winner_back():
    result = readout(in_state("ab", {"solved": 0.7}, calls=RequestStats(unknown_route_share=1)))
    assert (status(result, "assignment"), status(result, "execution")) == ("not_shown", "not_shown")
    assert result.next_step == "expand"


@pytest.mark.parametrize(
    ("units", "step"),
    [
        ((91_000, 9_000), "start_test"),
        ((89_500, 10_500), "pause"),
        ((99_900, 100), "start_test"),
        ((17, 3), "start_test"),
        ((0, 20), "pause"),
    ],
)
def test_a_canary_may_be_small_but_not_far_above_its_declared_share(units, step):
    observed = in_state("canary", EQUAL)
    observed = replace(observed, contract=observed.contract + "  allocation: {control: 0.95, candidate: 0.05}\n")
    observed = with_candidate(observed, current_split=CurrentSplit(BEGIN, ControlAndCandidate(*units)))
    assert readout(observed).next_step == step


@pytest.mark.nightly
@pytest.mark.slow
def test_a_canary_that_grows_among_returning_users_is_a_problem_until_it_shrinks(tmp_path):
    play = Play(tmp_path, states=[("canary", 0)], allocation=split(0.05))

    def visit(day, share):
        for user in range(300):
            play.call(day + user * MINUTE / 5, f"user{user}", "candidate" if user % 20 < 20 * share else "control")
        return play.read()

    assert status(visit(0, 0.05), "assignment") == "shown"
    result = visit(0.1, 0.95)
    assert result.next_step == "pause"
    assert "candidate has 95% of 300 units" in said(result)
    assert status(visit(0.2, 0.05), "assignment") == "shown"


@pytest.mark.slow
def test_the_owner_is_told_of_a_canary_that_is_too_large(tmp_path):
    play = Play(tmp_path / "lake", states=[("canary", 0)], allocation=split(0.05))
    play.traffic(0, 10 * MINUTE, 100, split(0.95))

    told = []
    announcer = NextStepAnnouncer(LocalStorage(play.root), Notifier(()), "", told.append)
    announcer.announce_if_changed(play.read(close=False), to_microseconds(at(play.now)))
    assert [change.detail.partition(": candidate has")[0] for change in told] == [
        "Pause the rollout of candidate. The canary is too large"
    ]
