"""The offline gate: its intervals, its verdicts, and the first step of a release."""

import json

import numpy as np
import pytest

from benchmarks.error_rates.gate import COST, QUALITY, SITUATIONS, pass_rate
from contracts.flags import load_contract
from contracts.times import to_microseconds
from readout.decide.explain import explanation, gate_words
from readout.decide.gate.results import judge
from readout.decide.gate.scores import PairedScore
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observe.release.gate_results import record_result
from readout.result import GateResult
from readout.show.web.page import page
from sinks.committing.contract_store import ContractStore
from tests.support.readout.releases import Play, at, said

pytestmark = pytest.mark.nightly

GATE = {"correct": {"goal": "increase", "margin": 0.05}}


def results(values):
    return {f"secret {case}": value if isinstance(value, list) else [value] for case, value in enumerate(values)}


def row(control, candidate, gate=QUALITY):
    return PairedScore(gate, results(control), results(candidate)).row("score", "candidate")


@pytest.mark.slow
@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_candidate_at_its_margin_rarely_passes(situation):
    assert pass_rate(situation, cases=100, margins=1, gates=100) <= 0.05


@pytest.mark.parametrize(("value", "gate"), [(1, QUALITY), (0, QUALITY), (0.9, QUALITY), (0.002, COST)])
def test_equal_scores_pass_the_gate_with_the_suggested_number_of_cases_but_not_with_few_cases(value, gate):
    few = row([value] * 15, [value] * 15, gate)
    assert few.verdict == "open"
    assert row([value] * few.cases_needed, [value] * few.cases_needed, gate).verdict == "as_good"


def test_repeats_do_not_count_as_additional_cases():
    assert row([[1] * 50] * 20, [[1] * 50] * 20) == row([1] * 20, [1] * 20)


@pytest.mark.parametrize("lacking", [[1] * 180, [1] * 180 + [None] * 20, [1] * 160 + [[1, None]] * 40])
def test_missing_results_prevent_a_pass_but_show_no_harm(lacking):
    assert row([1] * 200, lacking).verdict == "open"
    assert row([1] * 200, [1] * 180 + [0] * 20).verdict == "worse"


def test_a_score_that_only_missing_results_keep_open_is_said_to_be_ahead():
    score = row([1, 1, 0] * 60, [1] * 90 + [None] * 90)
    result = GateResult("route", "candidate", "control", "open", at(0), {}, [score])
    assert (score.verdict, score.low > 0) == ("open", True)
    assert gate_words.summary(result).startswith("It is ahead on score, but missing results could explain that.")


def test_cases_that_control_lacks_do_not_favour_the_candidate():
    assert row([1] * 180, [1] * 180 + [0] * 20).verdict == "open"


def test_a_lower_cost_is_better():
    assert [row([2, 4] * 50, [2 * x, 4 * x] * 50, COST).verdict for x in (0.5, 1.05, 1.5)] == [
        "better",
        "as_good",
        "worse",
    ]


def test_a_candidate_that_is_cheaper_in_every_case_passes():
    costs = np.random.default_rng(1).lognormal(0, 2, 10)
    assert row(costs, costs * 0.9, COST).verdict == "better"
    assert row(costs[:2], costs[:2] * 0.9, COST).verdict == "open"


def test_errors_in_both_variations_change_no_figure():
    scores = [1, 1, 1, 1, 0] * 76
    result = row([None] * 20 + scores, scores + [None] * 20)
    assert (result.control_value, result.value, result.effect, result.verdict) == (0.8, 0.8, 0, "as_good")


def test_the_suggested_margin_passes_and_a_loss_beyond_the_margin_gets_no_forecast():
    scores = [0] * 6 + [1] * 94, [1] * 88 + [0] * 12
    result = row(*scores)
    assert (result.verdict, result.cases_needed) == ("open", None)
    for slack, verdict in ((0, "as_good"), (0.01, "open")):
        gate = QUALITY.model_validate({"goal": "increase", "margin": float(result.margin_shown) - slack})
        assert row(*scores, gate).verdict == verdict


def record(play, right):
    evaluation = {"control": {"correct": results([1] * 100)}, "candidate": {"correct": results(np.arange(100) < right)}}
    play.now += 0.01
    record_result(play.storage, judge(play.contract(), evaluation, "control", "candidate", at(play.now)))


@pytest.mark.slow
def test_internal_traffic_is_proposed_only_after_the_current_route_passes_the_gate(tmp_path):
    play = Play(tmp_path, states=[("offline", 0), ("internal", 5)], offlineGate=GATE)
    assert "has no result yet" in said(play.read())
    record(play, 50)
    assert explanation.headline(play.read()) == "The offline gate is not passed"
    assert not any(b"secret" in play.storage.read(name) for name in play.storage.list("gates"))

    record(play, 100)
    passed = play.read()
    assert (passed.next_steps, passed.proposal) == ({"candidate": "start_internal"}, None)
    assert "<h2>candidate has passed the offline gate" in page(passed)

    play.edit(prompt="p2")
    assert (play.read().next_step, play.read().gates[0].status) == (None, "outdated")
    play.traffic(5, 6, 60)
    assert "needs a new result" in said(play.read())
    assert "<h2>candidate needs a new result" in page(play.read())


@pytest.mark.slow
@pytest.mark.parametrize("states", [[("offline", 0), ("ab", 5)], [("ab", 5)], [("offline", 0)]])
def test_the_release_pauses_while_a_candidate_has_traffic_before_the_first_live_state(tmp_path, states):
    play = Play(tmp_path, states=states)
    play.traffic(0, 1, 20, {"control": 1})
    assert play.read().next_step is None
    play.traffic(1, 2, 20)
    assert play.read().proposals == {"candidate": "pause"}
    play.traffic(2, 4, 20, {"control": 1})
    assert play.read().next_step is None


@pytest.mark.slow
@pytest.mark.parametrize("has_won", [True, False])
def test_the_next_release_asks_for_the_gate_of_its_own_candidate(tmp_path, has_won):
    play = Play(tmp_path, states=[("offline", 0), ("internal", 5)], offlineGate=GATE)
    record(play, 100)
    winner, loser = ("candidate", "control") if has_won else ("control", "candidate")
    file = json.loads(play.contract(key="second", control=winner, allocation={winner: 0.5, "third": 0.5}).text)
    file["flag"]["retired"] = [loser]
    ContractStore(play.storage).backdate(load_contract(json.dumps(file), "route.yaml"), to_microseconds(at(1)), "here")

    result = readout(observe(tmp_path, "route", at(2)))
    assert ([*result.gates], result.next_step) == ([], None)
    assert "The offline gate has no result yet for third" in said(result)


@pytest.mark.slow
def test_each_allocated_candidate_is_asked_for_its_gate(tmp_path):
    allocation = {"control": 0.4, "candidate": 0.3, "third": 0.3}
    play = Play(tmp_path, states=[("offline", 0), ("internal", 5)], offlineGate=GATE, allocation=allocation)
    record(play, 100)
    assert "no result yet for third:" in said(play.read())
    play.edit(allocation={"control": 0.5, "candidate": 0.5})
    assert "no result yet" not in said(play.read())
