"""Backtest and doctor give the same advice on a rule with too few units, and the rule fires once it is followed."""

import math
import random
import re
from datetime import date

import pytest

from contracts.durations import DAY, HOUR, MINUTE
from contracts.flag_files.checklist import find_violations
from contracts.flags import ContractBook, load_contract
from contracts.times import format_time
from operations.doctor.findings import DoctorNote, NotChecked
from operations.doctor.sample import SampleLimits, take_sample
from readout.show import signal_words as words
from runtime.settings import Settings
from signals.backtest import BacktestEvents, backtest_rule
from signals.backtest.store import ObservationStore
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from signals.statistics.threshold_significance import fewest_units
from tests.support.doctor_traffic import BEGIN, NOW, Sent, examined, topics_of

FLAG = """
flag: {key: route, type: string, variations: {control: a, candidate: b}}
experiment:
  key: first
  metrics:
    cost: {event: done, field: cost, kind: mean, aggregate: mean, window: 24h, goal: decrease}
    solved: {event: done, field: solved, kind: proportion, aggregate: last, window: 24h, goal: increase}
  rollbackWhen:
    rule: RULE
"""
FALLBACKS = {"above": 0.05, "window": "15m", "minimumUnits": 100}
SILENCE = {"for": "20m"}
LENGTH = 2 * DAY
HARM_AT = BEGIN + DAY


def visits(per_day, share=0.5, users=None, cycle=0.0, length=LENGTH):
    """Return time, unit and variation of each visit. `users` return; `cycle` is the daily swing, up to 1."""
    rng = random.Random(1)  # noqa: S311
    times = sorted(BEGIN + rng.randrange(length) for _ in range(round(per_day * length / DAY * (1 + cycle))))
    kept = [at for at in times if rng.random() * (1 + cycle) < 1 + cycle * math.sin(at / DAY * math.tau)]
    units = [rng.randrange(users) if users else number for number in range(len(kept))]
    return [
        (at, f"u{unit}", "candidate" if unit * share % 1 < share else "control")
        for at, unit in zip(kept, units, strict=True)
    ]


def events_of(traffic, harm_at=math.inf):
    for at, unit, variation in traffic:
        is_harmed = at >= harm_at and variation == "candidate"
        body = {"flagKey": "route", "unitId": unit, "variation": variation, "timestamp": format_time(at)}
        exposure = {"event": "call", "assignmentUnit": "user", "fallbackUsed": is_harmed}
        outcome = {"event": "done", "cost": 9 if is_harmed else 0.1, "solved": not is_harmed}
        yield Sent("exposure", unit, body | exposure, at, unit.encode())
        yield Sent("outcome", unit, body | outcome, at, unit.encode())


def contract_of(rule):
    return load_contract(FLAG.replace("RULE", str(rule)), "route.yaml")


def ask(rule, sent):
    """Return the backtest of a rule, and the doctor's report on the same events."""
    report = examined(topics_of(sent, 1), [contract_of(rule)])
    [flag] = report.sample.flags
    [detector] = detectors_of(flag.contract)
    observations = {detector.key: detector.observe(flag.rows)}
    history = BacktestEvents(
        flag.exposures[0].time, flag.exposures[-1].time + MINUTE, len(flag.rows), ObservationStore(observations)
    )
    return backtest_rule(detector, history), report


def problems(report):
    return [detail.seen for finding in report.findings if finding.id == "unfit_rules" for detail in finding.details]


def fires(rule, sent):
    book = ContractBook([contract_of(rule)])
    [flag] = take_sample(topics_of(sent, 1), Settings(), book, SampleLimits(len(sent)), NOW).flags
    [detector] = detectors_of(flag.contract)
    all_series = detector.watch(detector.observe(flag.rows), TimeRange(HARM_AT, HARM_AT + DAY))
    return any(series.fires.any() for series in all_series)


def advised_settings(text):
    """Read the settings from the advice, as a person would."""
    pairs = re.findall(r"(window|minimumUnits|for)(?::| of) (\d+\w*)", text.partition("at most.")[2])
    return {name: int(value) if value.isdigit() else value for name, value in pairs}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "traffic", "fields"),
    [
        pytest.param(FALLBACKS, {"per_day": 250}, {"window"}, id="steady"),
        pytest.param(FALLBACKS, {"per_day": 350, "cycle": 1}, {"window"}, id="daily cycle"),
        pytest.param(FALLBACKS, {"per_day": 750, "users": 250}, {"window"}, id="users return"),
        pytest.param(FALLBACKS, {"per_day": 750, "users": 100}, {"minimumUnits"}, id="too few users"),
        pytest.param(FALLBACKS, {"per_day": 1_000, "share": 1 / 16}, {"minimumUnits"}, id="canary"),
        pytest.param(FALLBACKS, {"per_day": 900, "share": 1 / 64}, {"window", "minimumUnits"}, id="tiny canary"),
        pytest.param({"metric": "solved", "below": 0.5, "window": "15m"}, {"per_day": 80}, {"window"}, id="share"),
        pytest.param({"metric": "cost", "above": 1, "window": "15m"}, {"per_day": 1_200}, {"window"}, id="mean"),
        pytest.param(SILENCE, {"per_day": 500}, {"for"}, id="silence"),
        pytest.param(SILENCE, {"per_day": 400, "cycle": 1}, {"for"}, id="silence with a daily cycle"),
    ],
)
def test_the_advised_setting_passes_the_check_and_lets_the_rule_fire(rule, traffic, fields):
    traffic = visits(**traffic)
    sent = [*events_of(traffic)]
    result, report = ask(rule, sent)
    assert words.describe_firings(result) == "could not"
    [problem] = problems(report)
    assert words.verdict(result) == f"It could not fire: it {problem.removeprefix('rule ')}"

    settings = advised_settings(problem)
    assert settings.keys() == fields
    assert settings == {setting["name"]: setting["value"] for setting in result["shortage"]["settings"]}
    followed = rule | settings
    assert "rollback-bounds" not in [name for name, *_ in find_violations(contract_of(followed), date(2026, 6, 1))]
    assert problems(examined(topics_of(sent, 1), [contract_of(followed)])) == []

    harmed = [each for each in sent if each.at < HARM_AT] if "for" in rule else [*events_of(traffic, HARM_AT)]
    assert (fires(rule, harmed), fires(followed, harmed)) == (False, True)


@pytest.mark.slow
def test_the_longest_advised_window_is_the_longest_that_the_check_accepts():
    result, _ = ask(FALLBACKS, [*events_of(visits(250))])
    assert words.verdict(result).endswith("or more, up to 25h.")
    assert words.lead({"rules": [result], "file": "route.yaml"}).endswith("Too few units to fire at all: rule.")
    for window, is_refused in (("25h", False), ("26h", True)):
        violations = find_violations(contract_of(FALLBACKS | {"window": window}), date(2026, 6, 1))
        assert ("rollback-bounds" in [name for name, *_ in violations]) == is_refused


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "advice"),
    [(FALLBACKS, "Give candidate more traffic, or remove the rule."), (SILENCE, "Remove the rule until there is more")],
)
def test_no_setting_is_advised_if_none_helps(rule, advice):
    result, _ = ask(rule, [*events_of(visits(200, users=6))])
    assert advice in words.verdict(result)
    assert result["shortage"]["settings"] == []


@pytest.mark.slow
@pytest.mark.parametrize("rule", [FALLBACKS, SILENCE])
def test_one_burst_does_not_make_a_rule_fit_thin_traffic(rule):
    burst = [
        (HARM_AT + number * 9_000_000, f"b{number}", ("control", "candidate")[number % 2]) for number in range(500)
    ]
    result, report = ask(rule, [*events_of(sorted([*visits(250), *burst]))])
    [problem] = problems(report)
    assert "apart from bursts" in problem
    assert result["shortage"] is None, "in the burst, it could have fired"

    followed = contract_of(rule | advised_settings(problem))
    assert problems(examined(topics_of([*events_of(visits(250))], 1), [followed])) == []
    [note] = report.texts_of(DoctorNote)
    assert re.search(r"candidate .* a total outage could go unnoticed for about [678](\.\d)? hours", note)


def test_traffic_that_is_shorter_than_the_lookback_cannot_tell():
    result, report = ask(FALLBACKS, [*events_of(visits(3_000, length=HOUR))])
    assert words.verdict(result).endswith("look again when it covers 4 hours.")
    assert problems(report) == []
    assert any("whether rule can fire" in text for text in report.texts_of(NotChecked))

    result, _ = ask(FALLBACKS, [*events_of(visits(1_500, length=4 * HOUR))])
    assert words.describe_firings(result) == "never"


def test_harm_to_a_few_units_may_be_chance():
    assert (fewest_units(15 * MINUTE, share=0.05), fewest_units(15 * MINUTE)) == (5, 400)


@pytest.mark.parametrize(("units", "can_fire"), [(3, False), (4, True)])
def test_a_rule_without_minimum_units_needs_enough_for_its_test(units, can_fire):
    rule = {"above": 0.05, "window": "15m"}
    traffic = [(HARM_AT + number * 30 * MINUTE, f"u{number}", "candidate") for number in range(units)]
    traffic += [(HARM_AT + number * 5 * MINUTE, f"c{number}", "control") for number in range(40)]
    result, _ = ask(rule, [*events_of(traffic)])
    assert words.could_fire(result) == can_fire
    assert fires(rule, [*events_of(traffic, HARM_AT)]) == can_fire
