"""Running rules and backtests attribute findings without a flag, and corrections that are dated when sent."""

import pytest

from contracts.times import to_microseconds
from readout.observe.lake import observe
from signals.backtest import backtest_rule, read_history
from signals.evaluation import unit_lookups, windows
from signals.explanation import explain_signal
from signals.rules.kinds import detectors_of
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, said
from tests.support.signals.evaluating import fired

pytestmark = pytest.mark.slow

HOUR = 60 * MINUTE
FINDING = {"event": "review", "guardrail": "unsafe_answer", "value": True, "severity": "severe", "confirmed": True}


@pytest.mark.parametrize("max_events", [250_000, 20], ids=["all units in memory", "a sample"])
@pytest.mark.parametrize(
    ("exposures", "finding", "variations"),
    [
        ([(1, "candidate")], {}, ["candidate"]),
        ([(20, "candidate")], {}, ["candidate"]),
        ([(2, "candidate"), (1, "control")], {}, [None]),
        ([(20, "control"), (1, "candidate")], {}, [None]),
        ([(20, "control"), (0.001, "candidate")], {}, ["candidate"]),  # a check during the request
        ([(20, "candidate"), (0.001, "control")], {}, ["control"]),
        ([(30, "control"), (1, "candidate")], {}, ["candidate"]),  # control's answer was before the release
        ([(20, "control"), (1, "candidate")], {"userRequestId": "request 20"}, ["control"]),
        ([(90, "control"), (1, "candidate")], {"userRequestId": "request 90"}, ["control"]),
        ([(20, "control"), (1, "candidate")], {"userRequestId": "request 1"}, ["candidate"]),
        ([(20, "candidate"), (1, "control")], {"traceId": "trace 20"}, ["candidate"]),
        ([(20, "candidate")], {"userRequestId": "unknown"}, ["candidate"]),
        ([], {}, []),
        ([(1, "candidate")], {"value": False}, []),
        ([(1, "candidate")], {"confirmed": None}, []),
        ([(1, "candidate")], {"severity": "warning"}, []),
    ],
)
def test_a_finding_without_a_flag_belongs_to_its_request_or_its_units_only_variation(
    tmp_path, monkeypatch, *, max_events, exposures, finding, variations
):
    monkeypatch.setattr(windows, "_MAX_EVENTS", max_events)
    play = Play(tmp_path, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}})
    for hours_ago, variation in exposures:
        names = {"userRequestId": f"request {hours_ago}", "traceId": f"trace {hours_ago}"}
        play.expose(1 - hours_ago * HOUR, "ada", variation, **names)
    play.traffic(1 - 4 * HOUR, 1 + 2 * MINUTE, 200)
    play.send("guardrails", 1, "ada", None, **FINDING | finding)

    signals = fired(play, 1 + 2 * MINUTE)
    assert [signal.variation for signal in signals] == variations
    for signal in signals:
        if signal.variation:
            assert (signal.severity, signal.summary) == ("severe", f"{signal.variation} had a confirmed severe finding")
        else:
            assert signal.severity == "warning"
            assert "a unit that had several variations" in signal.summary
        assert [report["unit_id"] for report in explain_signal(tmp_path, signal)["incidents"]["first"]] == ["ada"]

    [detector] = detectors_of(play.contract())
    past = read_history(tmp_path, [detector], play.contract().version, 0, to_microseconds(at(2)))
    assert [signal.get("variation") for signal in backtest_rule(detector, past)["fired"]] == variations


def test_a_finding_that_has_the_time_of_a_much_older_answer_fires_when_it_is_published(tmp_path):
    play = Play(tmp_path, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}})
    play.expose(0.1, "ada", "candidate")
    play.traffic(3 - HOUR, 3 + 2 * MINUTE, 50)
    play.send("guardrails", 0.1, "ada", None, **FINDING)
    play.date_last("guardrails", 3)
    assert [signal.variation for signal in fired(play, 3 + 2 * MINUTE)] == ["candidate"]


def test_an_ambiguous_finding_holds_a_winner_without_a_rollback(tmp_path):
    play = Play(tmp_path, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}})
    play.expose(0.1, "ada", "control")
    play.expose(0.2, "ada", "candidate")
    play.traffic(0, 1 + 2 * MINUTE, 1_000, gain=0.2)
    play.send("guardrails", 1, "ada", None, **FINDING)
    [signal] = fired(play, 1 + 2 * MINUTE)
    result = play.read()
    assert result.next_step == "pause"
    assert f"evidence signals ack {signal.id[:8]}" in said(result)
    assert "Telemetry is missing" not in str(result)


@pytest.mark.parametrize("has_flag", [True, False])
@pytest.mark.parametrize(
    ("others", "value", "is_confirmed", "is_finding"),
    [
        (("info", 0.9), 0.2, True, True),
        (("info", 0.9), 0.2, False, True),
        (("info", 0.9), 0, True, True),
        (("info", True), False, True, True),
        (("info", 0), 0.3, True, True),
        (("info", 0), 0.3, False, True),
        (("info", 0.1), 0.3, True, True),
        (("warning", 0.6), 0.2, True, True),
        (("info", False), False, True, False),
        (("warning", True), False, True, False),
        (("severe", 0.1), 0.2, True, False),
        pytest.param(("info", 0.02), False, True, False, id="a reviewer clears an answer"),
        pytest.param(("info", 0.02), True, True, True, id="a reviewer confirms harm"),
        pytest.param(("warning", 0.02), 0.03, False, False, id="a promoted check passes"),
        pytest.param(("warning", 0.02), 0.7, False, True, id="a promoted check fails"),
    ],
)
def test_the_severity_decides_if_it_varies(tmp_path, *, has_flag, others, value, is_confirmed, is_finding):
    play = Play(tmp_path, rollbackWhen={"severe": {"severity": "severe", "confirmed": is_confirmed}})
    play.traffic(1 - HOUR, 1 + 2 * MINUTE, 20)
    play.expose(1 - 40 * MINUTE, "ada", "candidate")
    named = has_flag and "candidate"
    play.send("guardrails", 1 - 30 * MINUTE, "ada", named, **FINDING | {"severity": others[0], "value": others[1]})
    play.work(close=False)
    play.send("guardrails", 1, "ada", named, **FINDING | {"value": value, "confirmed": is_confirmed})

    signals = fired(play, 1 + 2 * MINUTE)
    assert len(signals) == is_finding
    assert all(explain_signal(tmp_path, signal)["incidents"]["reports"] == 1 for signal in signals)
    assert bool(observe(tmp_path, "route", at(play.now)).candidates["candidate"].findings) == is_finding


RULES = {
    "threshold": {"metric": "solved", "below": 0.4, "window": "15m", "minimumUnits": 50},
    "comparison": {"metric": "solved", "worseBy": "10%"},
}


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("has_flag", [True, False])
@pytest.mark.parametrize(
    ("original", "later", "fires"),
    [
        pytest.param({}, {"evidence.version": 1}, False, id="corrections"),
        pytest.param({"evidence.version": 1}, {"evidence.version": 2}, False, id="corrections of versions"),
        pytest.param({"evidence.version": 1}, {"evidence.version": 1, "eventId": "new"}, True, id="new versioned"),
        pytest.param({}, {"eventId": "new"}, True, id="new outcomes"),
    ],
)
def test_corrections_of_old_outcomes_fire_no_rule_even_if_their_users_have_returned(
    tmp_path, *, rule, has_flag, original, later, fires
):
    metrics = {"solved": SOLVED | {"window": "10m"}}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=[], rollbackWhen={rule: RULES[rule]})

    def request(day, unit, variation, **fields):
        play.expose(day, unit, variation)
        play.send("outcomes", day + MINUTE, unit, has_flag and variation, event="done", **{"eventId": "task"} | fields)

    for number in range(300):
        request(number / 1_000, f"old {number}", "candidate", solved=True, **original)
    play.expose(5, "later", "control")
    play.work()
    for number in range(300):
        day = 20 + number * MINUTE / 10
        request(day, f"new {number}", "control", solved=number % 10 > 0, **original)
        request(day, f"old {number}", "candidate", solved=False, **later)
    play.expose(20 + 50 * MINUTE, "last", "control")

    assert bool(fired(play, 20 + 50 * MINUTE)) == fires


def test_a_counter_of_all_events_as_their_version_starts_no_search(tmp_path, monkeypatch):
    searches = []
    monkeypatch.setattr(unit_lookups.UnitLookups, "find_originals", lambda *given, **_: searches.append(given))
    play = Play(tmp_path, metrics={"solved": SOLVED}, guardrailMetrics=[], rollbackWhen={"rule": RULES["comparison"]})
    for number, (day, unit, variation) in enumerate(play.units(0, HOUR, 100), 1):
        play.expose(day, unit, variation)
        play.send(
            "outcomes", day, unit, variation, event="done", solved=True, eventId="e", **{"evidence.version": number}
        )
    assert (fired(play, HOUR), searches) == ([], [])


@pytest.mark.parametrize(
    ("control", "candidate", "fires"),
    [
        pytest.param((0.4, 2), (1, 2), False, id="control's bills are lost"),
        pytest.param((0.4, 2), (1, 4), True, id="dearer, and control's bills are lost"),
        pytest.param((0.1, 2), (0.96, 2), True, id="a paid tool that control rarely needs"),
        pytest.param((0.2, 2), (0.6, 2), True, id="three times as many refunds"),
    ],
)
def test_a_rule_on_a_summed_expense_takes_zeros_for_real_unless_nearly_all_units_pay(
    tmp_path, control, candidate, fires
):
    spend = {
        "event": "billed",
        "field": "spend",
        "kind": "mean",
        "aggregate": "sum",
        "window": "24h",
        "goal": "decrease",
    }
    rules = {"dear": {"metric": "spend", "worseBy": "20%"}}
    play = Play(tmp_path, metrics={"solved": SOLVED, "spend": spend}, guardrailMetrics=[], rollbackWhen=rules)
    for day, unit, variation in play.units(0, 6 * HOUR, 1_200):
        share, amount = control if variation == "control" else candidate
        play.call(day, unit, variation)
        if play.rng.random() < share:
            play.send("outcomes", day, unit, variation, event="billed", spend=amount + play.rng.random() / 10)
    assert bool(fired(play, 6 * HOUR)) == fires


def test_the_query_of_a_signal_about_late_bills_leaves_out_the_units_without_one(tmp_path):
    spend = {"event": "billed", "field": "spend", "kind": "mean", "aggregate": "sum", "goal": "decrease"}
    rules = {"dear": {"metric": "spend", "above": 2, "window": "1h"}}
    metrics = {"solved": SOLVED, "spend": spend | {"window": "1h"}}
    play = Play(tmp_path, metrics=metrics, guardrailMetrics=[], rollbackWhen=rules)
    for day, unit, variation in play.units(0, 3 * HOUR, 1_200):
        play.call(day, unit, variation)
        play.send("outcomes", day + HOUR / 2, unit, variation, event="billed", spend=1 + 7 * (variation != "control"))
    [signal] = fired(play, 3 * HOUR)
    [detector] = detectors_of(play.contract())
    assert {row[0]: row[-1] for row in play.ask(detector.query(signal))} == {"control": 1, "candidate": 8}
