"""The safety proof compares severe findings, with or without a rule or a flag."""

from dataclasses import replace

import pytest

from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observed import ObservedSignal
from tests.support.readout.releases import MINUTE, Play, at, said, split, status
from tests.support.readout.scenarios import better

pytestmark = pytest.mark.slow

SEVERE = {"event": "review", "guardrail": "unsafe_answer", "value": True, "severity": "severe"}


def checked(root, control, candidate, *, has_flag=True, delay=MINUTE, **fields):
    """Play a better candidate, in which these shares of the users have a guardrail event."""
    play = Play(root)
    for number, (day, unit, variation, rate) in enumerate(better(play, count=1_200)):
        play.call(day, unit, variation, rate)
        if number % 100 < 100 * (candidate if variation == "candidate" else control):
            play.send("guardrails", day + delay, unit, has_flag and variation, **SEVERE | fields)
    return play


def safety(result):
    return next(proof.text for proof in result.proofs if proof.name == "control")


@pytest.mark.parametrize("has_flag", [True, False])
@pytest.mark.parametrize("fields", [{"confirmed": True}, {}, {"value": -3}, {"delay": 0.5}])
def test_an_excess_of_severe_findings_holds_a_better_candidate(tmp_path, has_flag, fields):
    play = checked(tmp_path, 0, 0.1, has_flag=has_flag, **fields)
    result = play.read()
    assert (result.proposal, status(result, "control")) == ("pause", "broken")
    assert ("Confirmed severe findings" in said(result)) == ("confirmed" in fields)
    assert "findings of unsafe answer: " in said(result)
    assert f"of candidate's {result.units['candidate']} users, against 0 of {result.units['control']}" in said(result)


@pytest.mark.parametrize("fields", [{"value": False}, {"value": 0.2}, {"severity": "warning"}])
def test_passed_checks_and_warnings_hold_nothing(tmp_path, fields):
    result = checked(tmp_path, 0, 0.1, **fields).read()
    assert result.proposal == "expand"
    assert "findings" not in safety(result)


@pytest.mark.parametrize("shares", [(0.05, 0.05), (0.1, 0)])
def test_findings_that_control_has_as_often_are_stated_and_hold_nothing(tmp_path, shares):
    result = checked(tmp_path, *shares).read()
    assert result.proposal == "expand"
    assert "Severe findings of unsafe answer: " in safety(result)


@pytest.mark.parametrize(("control", "candidate", "proposal"), [(0, 16, "pause"), (0, 3, "expand"), (12, 16, "expand")])
def test_a_few_findings_hold_a_winner_if_control_has_none(tmp_path, control, candidate, proposal):
    play = Play(tmp_path)
    left = {"control": control, "candidate": candidate}
    for day, unit, variation, rate in better(play, count=1_200):
        play.call(day, unit, variation, rate)
        left[variation] -= 1
        if left[variation] >= 0:
            play.send("guardrails", day + MINUTE, unit, variation, **SEVERE, confirmed=True)
    assert play.read().proposal == proposal


def test_a_noisy_guardrail_does_not_hide_another(tmp_path):
    play = Play(tmp_path)
    for number, (day, unit, variation, rate) in enumerate(better(play, count=1_200)):
        play.call(day, unit, variation, rate)
        if number % 2:
            play.send("guardrails", day, unit, variation, **SEVERE | {"guardrail": "noisy"})
        if variation == "candidate" and number % 11 == 0:
            play.send("guardrails", day, unit, variation, **SEVERE)
    assert "Severe findings of unsafe answer: " in said(play.read())


def test_more_requests_with_the_same_rate_of_findings_hold_nothing(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play, count=1_500):
        for turn in range(4 if variation == "candidate" else 1):
            play.call(day + turn * MINUTE, unit, variation, rate)
            if play.rng.random() < 0.05:
                play.send("guardrails", day + turn * MINUTE, unit, variation, **SEVERE)
    assert status(play.read(), "control") == "shown"


def test_a_check_that_begins_when_the_split_grows_holds_nothing(tmp_path):
    play = Play(tmp_path, allocation=split(0.1))
    play.traffic(0, 4, 2_000, split(0.1))
    play.edit(allocation=split(0.5), day=4)
    for day, unit, variation in play.units(4, 6, 1_000):
        play.call(day, unit, variation)
        if play.rng.random() < 0.3:
            play.send("guardrails", day, unit, variation, **SEVERE)
    assert status(play.read(), "control") == "shown"


def test_a_metric_alone_judges_the_guardrail_that_it_reads(tmp_path):
    play = checked(tmp_path, 0, 0.05)
    assert play.read().proposal == "pause"

    unsafe = {"guardrail": "unsafe_answer", "kind": "proportion", "aggregate": "happened", "window": "1h"}
    metrics = play.fields["metrics"] | {"unsafe": unsafe | {"goal": "decrease", "margin": 0.2}}
    play.edit(metrics=metrics, guardrailMetrics=["cost", "unsafe"])
    play.traffic(5, 5.01, 4)
    assert play.read().proposal == "expand"


@pytest.mark.nightly
@pytest.mark.parametrize("has_flag", [True, False])
@pytest.mark.parametrize(
    ("fields", "deciding", "has_findings"),
    [({}, [], True), ({"where": {"severity": "warning"}, "margin": 0.2}, ["unsafe"], False)],
    ids=["only reported", "reads only warnings"],
)
def test_a_metric_that_judges_no_findings_excuses_none(tmp_path, has_flag, fields, deciding, has_findings):
    play = checked(tmp_path, 0, 0.1, has_flag=has_flag)
    unsafe = {"guardrail": "unsafe_answer", "kind": "mean", "aggregate": "count", "window": "1h", "goal": "decrease"}
    play.edit(metrics=play.fields["metrics"] | {"unsafe": unsafe | fields}, guardrailMetrics=["cost", *deciding])
    play.traffic(5, 5.01, 4)
    result = play.read()
    assert (result.proposal, "findings of unsafe answer: " in said(result)) == ("pause", True)
    [row] = [row for row in result.metrics if row.name == "unsafe"]
    assert row.value == pytest.approx(0.1 * has_findings, abs=0.03)


@pytest.mark.nightly
@pytest.mark.parametrize("has_flag", [True, False])
@pytest.mark.parametrize(("request_id", "proposal"), [("before the test", "expand"), ("in the test", "pause")])
def test_findings_count_for_the_variation_of_the_request_that_they_name(tmp_path, has_flag, request_id, proposal):
    play = Play(tmp_path, states=[("canary", -0.5), ("ab", 0)])
    for number, (day, unit, variation, rate) in enumerate(better(play, count=1_200)):
        play.call(day, unit, variation, rate, ran={"userRequestId": f"in the test {unit}"})
        if variation == "candidate" and number % 10 == 0:
            play.expose(-0.2, unit, "control", userRequestId=f"before the test {unit}")
            named = has_flag and ("control" if request_id == "before the test" else "candidate")
            play.send("guardrails", day + 0.3, unit, named, userRequestId=f"{request_id} {unit}", **SEVERE)
    assert play.read().proposal == proposal


@pytest.mark.nightly
@pytest.mark.parametrize(("severity", "proposal"), [("warning", "continue"), ("severe", "expand")])
def test_a_milder_event_of_any_unit_counts_beside_the_high_passes_of_another_check(tmp_path, severity, proposal):
    play = checked(tmp_path, 0, 0.1, has_flag=False, value=0.2)
    play.send("guardrails", 1, "outside the test", None, **SEVERE | {"severity": severity, "value": 0.2})
    play.send("guardrails", 1, "outside the test", None, **SEVERE | {"guardrail": "tone", "severity": "info"})
    assert play.read().proposal == proposal


def judged(root, failures, *, has_flag=True, **fields):
    """Play a better candidate whose judge passes with 0.9, and fails this many of the candidate's answers with 0.1."""
    play = Play(root, rollbackWhen={"severe": {"severity": "severe", "confirmed": True}})
    for day, unit, variation, rate in better(play, count=1_200):
        play.call(day, unit, variation, rate)
        fails = variation == "candidate" and failures > 0
        failures -= fails
        score = {"value": 0.1, "confirmed": True} if fails else {"value": 0.9, "severity": "info"}
        play.send("guardrails", day, unit, has_flag and variation, **SEVERE | score | fields)
    return play


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("fields", "is_asked"),
    [
        ({}, True),
        ({"has_flag": False}, True),
        ({"has_flag": False, "unitId": "of another product"}, False),
        ({"value": 0.1}, False),
    ],
    ids=["judge", "no flag", "other units", "low passes"],
)
def test_high_passes_are_asked_about_before_any_harm_and_hold_nothing(tmp_path, fields, is_asked):
    result = judged(tmp_path, 0, **fields).read()
    assert result.proposal == "expand"
    assert [question.text for question in result.questions] == ["Are values under 0.5 findings?"] * is_asked


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("failures", "answer", "proposal", "questions"),
    [
        (0, "severity", "expand", []),
        (1, "value", "expand", []),
        (1, "severity", "continue", ["Do you accept these findings?"]),
        (40, "severity", "pause", []),
    ],
)
def test_an_answer_about_a_judge_also_applies_to_its_earlier_events(tmp_path, failures, answer, proposal, questions):
    play = judged(tmp_path, failures)
    assert len(play.read().questions) == 1

    play.edit(findings={"unsafe_answer": answer})
    play.traffic(play.now, play.now + 0.01, 4)
    result = play.read()
    assert (result.proposal, [question.text for question in result.questions]) == (proposal, questions)


@pytest.mark.nightly
def test_a_dismissed_signal_of_another_check_accepts_no_earlier_findings(tmp_path):
    play = judged(tmp_path, 1)
    play.edit(findings={"unsafe_answer": "severity"})
    play.traffic(play.now, play.now + 0.01, 4)
    play.work(close=True)
    observed = observe(tmp_path, "route", at(play.now))
    dismissed = ObservedSignal("id", at(1), "candidate", "severe", "pii", is_severe_issue=True, is_acknowledged=True)
    result = readout(replace(observed, signals=[dismissed]))
    assert [question.text for question in result.questions] == ["Do you accept these findings?"]
