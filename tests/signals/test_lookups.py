"""Running rules and backtests attribute findings without a flag, and corrections that are dated when sent."""

import pytest

from contracts.flags import load_contract
from contracts.times import to_microseconds
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from readout.observe.lake import observe
from signals.backtest import backtest_rule, read_history
from signals.evaluation import unit_lookups, windows
from signals.explanation import explain_signal
from signals.rules.kinds import detectors_of
from signals.store import SignalStore
from tests.support.readout.releases import MINUTE, SOLVED, Play, at, said
from tests.support.signals.evaluating import fired

pytestmark = pytest.mark.slow

HOUR = 60 * MINUTE
FINDING = {"event": "review", "guardrail": "unsafe_answer", "value": True, "severity": "severe", "confirmed": True}
MARK = {"attributes": {UNASSIGNED_ATTRIBUTE: "true"}}


@pytest.mark.nightly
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
        ([(20, "candidate")], {"userRequestId": "unknown"}, [None]),
        ([(0.001, "candidate")], {"userRequestId": "unknown"}, [None]),
        ([(20, "control")], {"userRequestId": "unknown"}, []),
        ([(30, "candidate"), (1, "control")], {"userRequestId": "unknown"}, []),  # before the release
        ([(1, "candidate")], MARK, []),
        ([(1, "candidate")], MARK | {"userRequestId": "unknown", "traceId": "trace 1"}, [None]),  # or another turn
        ([(1, "control")], MARK | {"userRequestId": "unknown", "traceId": "trace 1"}, []),
        ([(1, "candidate")], MARK | {"userRequestId": "request 1"}, ["candidate"]),  # a judge with a run of its own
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
            assert ("that no exposure has" if finding else "a unit that had several variations") in signal.summary
        assert [report["unit_id"] for report in explain_signal(tmp_path, signal)["incidents"]["first"]] == ["ada"]

    [detector] = detectors_of(play.contract())
    past = read_history(tmp_path, [detector], play.contract().version, 0, to_microseconds(at(2)))
    assert [signal.get("variation") for signal in backtest_rule(detector, past)["fired"]] == variations
    if "attributes" in finding:
        signals = (detector.signal(name, *[to_microseconds(at(1))] * 2, {}) for name in ("candidate", None))
        assert [len(play.ask(detector.query(signal))) for signal in signals] == [
            variations.count(name) for name in ("candidate", None)
        ]


@pytest.mark.nightly
@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "closed"])
@pytest.mark.parametrize(
    ("feature", "unit", "warnings"), [("unassigned", "ada", 0), ("search", "ada", 0), ("unassigned", "bob", 1)]
)
def test_a_finding_about_a_known_request_outside_of_the_flag_is_silent(tmp_path, feature, unit, warnings, is_closed):
    play = Play(tmp_path, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}})
    play.lab.contracts += (
        load_contract(play.contract().text.replace('"route"', '"search"').replace("first", "other"), "search.yaml"),
    )
    play.expose(0.1, "ada", "candidate", userRequestId="answer")
    if feature == "search":
        play.expose(0.2, unit, "control", flagKey="search", userRequestId="other")
    else:
        request = {"event": "ai_unassigned_request", "eventId": "e", "attributes": {"modelRoute": "small"}}
        play.send("outcomes", 0.2, unit, None, userRequestId="other", **request)
    play.traffic(3 - MINUTE, 3 + 2 * MINUTE, 20)
    play.send("guardrails", 3, "ada", None, **FINDING, userRequestId="other")
    assert len(fired(play, 3 + 2 * MINUTE, close=is_closed)) == warnings

    [detector] = detectors_of(play.contract())
    past = read_history(tmp_path, [detector], play.contract().version, 0, to_microseconds(at(4)))
    assert len(backtest_rule(detector, past)["fired"]) == warnings
    warning = detector.signal(None, to_microseconds(at(3)), to_microseconds(at(3)), {})
    assert len(play.ask(detector.query(warning))) == warnings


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


def test_a_finding_that_names_a_request_belongs_to_exposures_that_name_none(tmp_path):
    play = Play(tmp_path, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}})
    play.expose(0.5, "ada", "candidate")
    play.traffic(1 - HOUR, 1 + 2 * MINUTE, 20)
    play.send("guardrails", 1, "ada", None, **FINDING, userRequestId="r1")
    assert [signal.variation for signal in fired(play, 1 + 2 * MINUTE)] == ["candidate"]


def play_check(root, earlier, value, *, decides=None, has_flag=True):
    """Publish an earlier event of a check, and then a confirmed severe event."""
    findings = decides and {"unsafe_answer": decides}
    play = Play(root, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}}, findings=findings)
    play.traffic(1 - HOUR, 1 + 2 * MINUTE, 20)
    play.expose(1 - 40 * MINUTE, "ada", "candidate")
    named = has_flag and "candidate"
    play.send("guardrails", 1 - 30 * MINUTE, "ada", named, **FINDING | {"severity": earlier[0], "value": earlier[1]})
    play.work(close=False)
    play.send("guardrails", 1, "ada", named, **FINDING | {"value": value})
    return play


@pytest.mark.nightly
@pytest.mark.parametrize("has_flag", [True, False])
@pytest.mark.parametrize(
    ("earlier", "value", "decides", "severities"),
    [
        (("info", 0.9), 0.2, None, ["warning"]),
        (("info", 0.9), 0.2, "severity", ["severe"]),
        (("info", 0.9), 0.2, "value", []),
        (("info", True), False, None, ["warning"]),
        (("info", True), False, "severity", ["severe"]),
        (("warning", 0.02), 0.03, None, ["warning"]),
        (("warning", 0.02), 0.5, None, ["severe"]),
        (("info", 0.02), True, "value", ["severe"]),
        (("severe", 0.1), 0.49, None, []),
    ],
)
def test_a_low_value_is_a_finding_only_if_the_flag_file_says_so(
    tmp_path, *, has_flag, earlier, value, decides, severities
):
    play = play_check(tmp_path, earlier, value, decides=decides, has_flag=has_flag)
    signals = fired(play, 1 + 2 * MINUTE)
    assert [signal.severity for signal in signals] == severities
    assert all(explain_signal(tmp_path, signal)["incidents"]["reports"] == 1 for signal in signals)

    stats = observe(tmp_path, "route", at(play.now)).candidates["candidate"]
    assert (bool(stats.findings), bool(stats.low_values)) == (severities == ["severe"], severities == ["warning"])
    [detector] = detectors_of(play.contract())
    # A backtest ends at the flag's last event or at the workers' saved progress, which is rounded down.
    SignalStore(play.storage).mark_evaluated(to_microseconds(at(1 + 2 * MINUTE)))
    past = read_history(tmp_path, [detector], play.contract().version, 0, to_microseconds(at(2)))
    assert [signal["severity"] for signal in backtest_rule(detector, past)["fired"]] == severities


@pytest.mark.parametrize(
    ("earlier", "severity", "decides", "severities"),
    [
        ("info", "warning", None, ["warning"]),
        ("info", "warning", "severity", ["severe"]),
        ("info", "warning", "value", []),
        ("warning", "warning", None, []),
        ("warning", "severe", None, ["warning"]),
    ],
)
def test_a_rule_that_counts_warnings_asks_about_their_low_values_too(tmp_path, earlier, severity, decides, severities):
    rules = {"unsafe": {"guardrails": ["unsafe_answer"], "confirmed": True}}
    play = Play(tmp_path, rollbackWhen=rules, findings=decides and {"unsafe_answer": decides})
    play.traffic(1 - HOUR, 1 + 2 * MINUTE, 20)
    play.expose(1 - 40 * MINUTE, "ada", "candidate")
    play.send("guardrails", 1 - 30 * MINUTE, "ada", "candidate", **FINDING | {"severity": earlier, "value": 0.1})
    play.send("guardrails", 1, "ada", "candidate", **FINDING | {"severity": severity, "value": 0.2})
    signals = fired(play, 1 + 2 * MINUTE)
    assert [signal.severity for signal in signals] == severities
    assert all(explain_signal(tmp_path, signal)["incidents"]["reports"] for signal in signals)


@pytest.mark.parametrize("has_flag", [True, False])
@pytest.mark.parametrize(
    ("high_passes", "other", "others", "decides", "is_asked"),
    [
        (20, None, 0, None, True),
        (19, None, 0, None, False),
        (11, ("info", 0.1), 10, None, True),
        (10, ("info", 0.1), 10, None, False),
        (25, ("warning", 0.6), 25, None, False),
        (0, ("warning", 0.9), 30, None, False),
        (20, None, 0, "severity", False),
        (20, None, 0, "value", False),
    ],
)
def test_a_check_whose_events_are_mostly_high_passes_is_asked_about_before_any_harm(
    tmp_path, *, has_flag, high_passes, other, others, decides, is_asked
):
    findings = decides and {"judge": decides}
    play = Play(tmp_path, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}}, findings=findings)
    results = [other] * others + [("info", 0.9)] * high_passes
    for (day, unit, variation), (severity, value) in zip(play.units(1 - HOUR, 1, len(results)), results, strict=True):
        play.call(day, unit, variation)
        check = {"event": "review", "guardrail": "judge", "severity": severity, "value": value}
        play.send("guardrails", day, unit, has_flag and variation, **check)
        play.date_last("guardrails", 1 + HOUR)  # as in a backfill, which evaluates no time after its last event

    signals = fired(play, 1 + 2 * MINUTE)
    assert [(signal.severity, signal.doubted_check) for signal in signals] == [("warning", "judge")] * is_asked
    for signal in signals:
        assert signal.summary.startswith("most events of judge are info")
        assert "findings: {judge: severity}" in signal.action.immediate
        assert explain_signal(tmp_path, signal)["incidents"] is None
    assert not [signal for signal in fired(play, 1 + 5 * MINUTE) if not signal.ended]


def test_a_low_value_is_asked_about_once_and_hides_no_later_finding(tmp_path):
    play = play_check(tmp_path, ("info", 0.9), 0.2)
    [warning] = fired(play, 1 + 2 * MINUTE)
    assert "add findings: {unsafe_answer: severity} to the flag" in warning.action.immediate
    assert play.read(close=False).next_step == "continue"

    play.send("guardrails", 1 + 5 * MINUTE, "ada", "candidate", **FINDING)
    play.traffic(1 + 5 * MINUTE, 1 + 8 * MINUTE, 5)
    assert [(signal.severity, signal.variation) for signal in fired(play, 1 + 8 * MINUTE)] == [("severe", "candidate")]

    for hour in (1, 2):
        play.send("guardrails", 1 + hour * HOUR, "ada", "candidate", **FINDING | {"severity": "info", "value": 0.9})
        play.send("guardrails", 1 + hour * HOUR, "ada", "candidate", **FINDING | {"value": 0.1})
        play.traffic(1 + hour * HOUR, 1 + hour * HOUR + 3 * MINUTE, 5)
        assert all(signal.ended for signal in fired(play, 1 + hour * HOUR + 3 * MINUTE))
    assert len(SignalStore(play.storage).all()) == 2


RULES = {
    "threshold": {"metric": "solved", "below": 0.4, "window": "15m", "minimumUnits": 50},
    "comparison": {"metric": "solved", "worseBy": "10%"},
}


@pytest.mark.nightly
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
        pytest.param((0.2, 2), (1, 2), False, id="most of control's bills are lost"),
        pytest.param((0.1, 2, 0), (0.96, 2), True, id="a paid tool that control rarely needs, with missing: 0"),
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
    } | dict(zip(["missing"], control[2:], strict=False))
    rules = {"dear": {"metric": "spend", "worseBy": "20%"}}
    play = Play(tmp_path, metrics={"solved": SOLVED, "spend": spend}, guardrailMetrics=[], rollbackWhen=rules)
    for day, unit, variation in play.units(0, 6 * HOUR, 1_200):
        share, amount, *_ = control if variation == "control" else candidate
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
