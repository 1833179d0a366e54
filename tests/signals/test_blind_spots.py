"""Harm that a rule could overlook fires it, or the rule says that it waits. Healthy look-alikes fire nothing."""

import pytest

from contracts.times import to_microseconds
from readout.show.live_words import describe_protection
from signals.backtest import backtest, read_history, with_usual_past
from signals.evaluation import windows
from signals.rules.kinds import detectors_of
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, metric
from tests.support.signals.evaluating import fired

pytestmark = pytest.mark.slow

SECOND = MINUTE / 60
HOUR = 60 * MINUTE
GROSS_HARM = {"unusable": True, "latencyFactor": 3, "costFactor": 3}


def with_rule(root, definition, **rule):
    metrics = {"solved": SOLVED, "watched": definition}
    return Play(root, metrics=metrics, guardrailMetrics=[], rollbackWhen={"rule": {"metric": "watched", **rule}})


def backtested(play):
    play.work(close=False)
    detectors = detectors_of(play.contract())
    history = read_history(play.root, detectors, play.contract().version, 0, to_microseconds(at(play.now + 1)))
    return backtest(detectors, with_usual_past(play.root, detectors, history))["rules"]


@pytest.mark.parametrize(("aggregate", "is_reported"), [("mean", True), ("sum", True), ("sum", False)])
def test_a_floor_fires_on_reported_zeros_but_not_before_the_first_rare_event(tmp_path, aggregate, is_reported):
    play = with_rule(tmp_path, metric("score", "mean", aggregate, "increase", "5m"), below=0.5, window="15m")
    for day, unit, variation in play.units(0, 2 * HOUR, 600):
        play.expose(day, unit, variation)
        if is_reported:
            play.send("outcomes", day + SECOND, unit, variation, event="done", score=0)
    [rule] = backtested(play)
    assert bool(rule["fired"]) == is_reported


@pytest.mark.parametrize(("goal", "waits"), [("increase", True), ("decrease", False)])
def test_a_rule_that_waits_for_its_metric_window_says_so(tmp_path, goal, waits):
    play = with_rule(tmp_path, metric("cost", "mean", "sum", goal, "7d"), worseBy="30%")
    play.traffic(0, 6 * HOUR, 200)
    [rule] = backtested(play)
    assert ("may wait 7 days for each unit" in str(rule["shortage"])) == waits
    assert ("The rule rule may wait 7 days" in describe_protection(play.read().protection, at(play.now))) == waits


@pytest.mark.parametrize("factor", [100, 1])
def test_a_rise_in_the_cost_of_both_variations_warns_during_a_test(tmp_path, factor):
    play = Play(tmp_path, rollbackWhen={"gross": GROSS_HARM})
    for day, unit, variation in play.units(0, 9 * HOUR, 2_000):
        cost = play.rng.uniform(1, 2) * (factor if day > 8 * HOUR else 1)
        play.expose(day, unit, variation)
        play.send("outcomes", day + SECOND, unit, variation, event="ai_model_call", estimatedCost=cost, latencyMs=900)
    [rule] = backtested(play)
    signals = [(signal["severity"], signal["unusual"]) for signal in rule["fired"]]
    assert signals == [("warning", "expensive")] * (factor > 1)


def serve_agent(play, answer_minutes, share_at, failing_at):
    """Serve 12 requests per second for 40 minutes. Each is published when it ends, and a failure ends at once."""
    end = 40 * MINUTE
    for day, unit, _ in play.units(0, end, 12 * 40 * 60):
        variation = "candidate" if play.rng.random() < share_at(day) else "control"
        if play.rng.random() < failing_at(day, variation):
            play.expose(day, unit, variation, failed=True)
            play.date_last("exposures", day)
        elif (ended := day + answer_minutes * MINUTE * play.rng.uniform(0.9, 1.1)) < end:
            play.expose(day, unit, variation)
            play.send("outcomes", ended, unit, variation, event="ai_model_call", latencyMs=(ended - day) * 86_400_000)
            play.date_last("exposures", ended)
            play.date_last("outcomes", ended)
    return end


RULES = {"failures": {"failed": True, "above": 0.05, "window": "15m", "minimumUnits": 50}, "gross": GROSS_HARM}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("answer_minutes", "shares", "max_events"),
    [
        (5, (0.5, 0.5), 250_000),
        (5, (0.05, 1), 250_000),
        (5, (0, 0.5), 250_000),
        (5, (0.05, 0.25), 250_000),
        (10, (0.05, 0.5), 20_000),
    ],
)
def test_the_quick_failures_of_a_healthy_slow_agent_raise_no_signal(
    tmp_path, monkeypatch, answer_minutes, shares, max_events
):
    monkeypatch.setattr(windows, "_MAX_EVENTS", max_events)
    play = Play(tmp_path, rollbackWhen=RULES)
    end = serve_agent(play, answer_minutes, lambda day: shares[day > 36 * MINUTE], lambda *_: 0.035)
    assert fired(play, end) == []
    assert [rule["fired"] for rule in backtested(play)] == [[], []]


@pytest.mark.nightly
@pytest.mark.parametrize(("share", "usual", "minutes"), [(0.5, 0.035, 1.5), (0.05, 0.002, 1.5), (0.05, 0.035, 1.5)])
def test_an_outage_of_a_slow_agent_raises_a_signal(tmp_path, share, usual, minutes):
    def failing_at(day, variation):
        return 1 if variation == "candidate" and day > (40 - minutes) * MINUTE else usual

    play = Play(tmp_path, rollbackWhen=RULES)
    end = serve_agent(play, 5, lambda _: share, failing_at)
    assert {(signal.variation, signal.severity) for signal in fired(play, end)} == {("candidate", "severe")}


@pytest.mark.parametrize("fails", [True, False])
@pytest.mark.parametrize(("seconds", "billed_seconds"), [(40, 40), (2, 60)], ids=["slow calls", "slow bills"])
def test_rules_work_beside_the_bills_of_a_gateway(tmp_path, seconds, billed_seconds, fails):
    play = Play(tmp_path, rollbackWhen=RULES)
    for day, unit, variation in play.units(0, 20 * MINUTE, 600):
        failed = fails and variation == "candidate" and day > 15 * MINUTE
        play.expose(day, unit, variation, failed=failed, userRequestId=unit)
        for named, latency in () if failed else ((variation, seconds), (None, billed_seconds)):
            fields = {"event": "ai_model_call", "userRequestId": unit, "latencyMs": 1_000 * latency}
            play.send("outcomes", day + seconds * SECOND, unit, named, **fields)
    assert {signal.variation for signal in fired(play, 21 * MINUTE)} == ({"candidate"} if fails else set())
    assert [bool(rule["fired"]) for rule in backtested(play)] == [fails, fails]
