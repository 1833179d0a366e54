"""Which questions a readout asks, how it shows them, and the answers that are no field of a metric."""

import html
import shlex

import pytest
from rich.console import Console

from contracts.errors import ContractError
from contracts.flags import load_contract
from contracts.releases.offline_times import with_offline_times
from readout.decide.explain import explanation
from readout.decide.readout import readout
from readout.show.terminal import render_readout
from readout.show.web.overview import summarize
from readout.show.web.page import page
from sinks.maintenance.mentions import MentionEraser
from sinks.maintenance.side_files import erase_in_histories
from tests.support.commands import run_here
from tests.support.readout.observations import observation, with_metric
from tests.support.readout.releases import MINUTE, Play, metric, said
from tests.support.signals.evaluating import fired

BOT = "<b>it's a bot"


def play_bot(root, shares=None, **fields):
    """Play better candidates. A script in control has a fifth of its cost, so that the cost is inconclusive."""
    play = Play(root, **fields)
    for day, unit, variation in play.units(0, 5, 1_500, shares):
        play.call(day, unit, variation, 0.5 if variation == "control" else 0.75)
    play.call(2, BOT, "control", cost=250)
    return play


def evidence(play, command):
    variables = {"EVIDENCE_LAKE": str(play.root), "EVIDENCE_FLAGS": str(play.root / "no flags")}
    return run_here(variables, *shlex.split(command.removeprefix("run evidence ")))


@pytest.mark.slow
def test_a_question_stands_apart_and_is_shown_once(tmp_path):
    result = play_bot(tmp_path).read()
    [question] = result.questions
    assert question.answers[0] == f'add "{BOT}" to the list flag.assignment.excludedUnits'
    assert "of control's total" in question.detail
    assert explanation.headline(result) == "Continue the test; a question is open"
    assert explanation.summary(result).endswith("Deploy any edit, and then run evidence readout route.")
    assert any(reason.question == question.id and question.text in reason.text for reason in result.reasons)

    console = Console(width=50)
    with console.capture() as captured:
        console.print(render_readout(result, 50), crop=False)
    lines = [line.rstrip() for line in captured.get().splitlines()]
    assert [line for line in lines if question.text in line] == ["Question: Is it a bot or a test?"]
    assert f"  No   {question.answers[1]}" in lines

    text = page(result)
    assert BOT not in text
    assert html.unescape(text).count(question.text) == 1
    overview = summarize(result)
    assert (overview.needs_decision, overview.open_questions) == (True, 1)
    assert overview.reason.endswith(question.text)


@pytest.mark.slow
def test_a_question_waits_until_its_answer_can_change_the_next_step(tmp_path):
    play = play_bot(tmp_path, minimumDays=14)
    result = play.read()
    assert (result.questions, explanation.headline(result).endswith("open")) == ([], False)
    assert "Without the dominant unit, the result is good: cost" in said(result)
    assert "If so" not in said(result)

    play.edit(minimumDays=None)
    assert play.read().questions


@pytest.mark.slow
def test_two_candidates_share_a_question(tmp_path):
    shares = {"control": 0.34, "candidate": 0.33, "third": 0.33}
    result = play_bot(tmp_path, shares, allocation=shares).read()
    [question] = result.questions
    assert question.variations == ["candidate", "third"]
    assert said(result).count(question.text) == 1


@pytest.mark.nightly
@pytest.mark.slow
def test_an_acknowledgement_covers_only_its_unit_and_can_be_forgotten(tmp_path):
    play = play_bot(tmp_path)
    [question] = play.read().questions
    wrong = evidence(play, "signals ack 0123456789 --flag route --why real")
    assert (wrong.returncode, "route has no open question with the ID 0123456789" in wrong.stderr) == (1, True)

    assert evidence(play, question.answers[1].replace("REASON", "'our largest user'")).returncode == 0
    result = play.read()
    assert (result.questions, "Reason: our largest user." in said(result)) == ([], True)

    play.call(5, "another bot", "control", cost=300)
    play.call(5.5, "last", "control")
    assert [question.text for question in play.read().questions] == ["Are they bots or tests?"]

    eraser = MentionEraser([BOT], lambda _: "forgotten", ())
    erase_in_histories(play.storage, eraser, dry_run=False)
    assert BOT not in play.storage.read(*play.storage.list("signals")).decode()


@pytest.mark.slow
def test_an_excluded_unit_leaves_the_readout_and_the_views(tmp_path):
    play = play_bot(tmp_path)
    play.edit(excludedUnits=[BOT, 42])
    play.call(5, "42", "candidate", cost=500)
    play.call(6, "last", "control")
    result = play.read()
    assert (result.proposal, sum(result.units.values())) == ("expand", 1_501)
    assert "Units excluded from the analysis: '42' and" in said(result)
    assert play.ask("SELECT count(*) FROM comparison_route WHERE unit_id NOT LIKE 'u%'") == [(1,)]
    assert play.ask("SELECT unit_id FROM facts WHERE list_contains(flags, 'excluded_unit')") == [("42",)]
    assert "excludedUnits" in evidence(play, "unit 42").stdout


@pytest.mark.slow
@pytest.mark.parametrize(("excluded", "rules"), [([], ["failing"]), ([f"bot {number}" for number in range(20)], [])])
def test_rollback_rules_do_not_watch_an_excluded_unit(tmp_path, excluded, rules):
    rule = {"failed": True, "above": 0.05, "window": "15m", "minimumUnits": 1}
    play = Play(tmp_path, excludedUnits=excluded, rollbackWhen={"failing": rule})
    for number in range(200):
        play.expose(1 + number * MINUTE / 20, f"bot {number % 20}", "candidate", failed=True)
    assert [signal.rule for signal in fired(play, 1 + 12 * MINUTE)] == rules


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rates", "proposal", "questions"),
    [
        ((0.6, 0.68, 0.6, 0.68), "expand", 0),
        ((0, 1, 0.6, 0.6), "continue", 1),
        ((0.95, 0.45, 0.6, 0.72), "pause", 0),
    ],
    ids=["an ordinary customer", "it has all of the gain", "it hides the gain"],
)
def test_a_large_customer_is_asked_about_only_if_its_effect_differs(tmp_path, rates, proposal, questions):
    play = Play(tmp_path, attributes=["customer_id"])
    for number, (day, unit, variation) in enumerate(play.units(0, 5, 2_000)):
        is_large = number % 5 == 0
        rate = rates[2 * (not is_large) + (variation == "candidate")]
        play.call(day, unit, variation, rate, ran={"attributes": {"customer_id": "acme" if is_large else unit}})
    result = play.read()
    assert (result.proposal, len(result.questions)) == (proposal, questions), said(result)
    assert ("Without the dominant customer" in said(result)) == (proposal != "expand")


@pytest.mark.slow
@pytest.mark.parametrize(("further", "proposal"), [((1, 2), "continue"), ((1, 3, 4, 5, 5), "expand")])
def test_more_ratings_are_no_gain_if_their_mean_is_worse_at_all(tmp_path, further, proposal):
    liked = metric("up", "proportion", "any", "increase", event="rated", missing=0)
    play = Play(tmp_path, metrics={"liked": liked}, primaryMetric="liked", guardrailMetrics=[])
    for day, unit, variation in play.units(0, 5, 5_000):
        play.expose(day, unit, variation)
        chance = play.rng.random()
        if chance < (0.46 if variation == "candidate" else 0.4):
            stars = int(play.rng.choice((1, 3, 4, 5, 5) if chance < 0.4 else further))
            play.send("outcomes", day + MINUTE, unit, variation, event="rated", up=stars)
    result = play.read()
    assert result.proposal == proposal
    answers = [question.answers[0] for question in result.questions]
    assert answers == ["set kind: mean, aggregate: mean and missing: null in the metric liked"] * (proposal != "expand")


@pytest.mark.parametrize(
    ("spans", "expected"),
    [
        ([(12, 15), (14, 16)], [("ab", 10), ("offline", 12), ("ab", 16)]),
        ([(0, 12)], [("offline", 10), ("ab", 12)]),
        ([(18, 25)], [("ab", 10), ("offline", 18)]),
        ([(0, 2), (6, 8), (21, 22)], [("ab", 10)]),
    ],
)
def test_offline_times_replace_only_the_state_ab(spans, expected):
    states = with_offline_times([("canary", 5), ("ab", 10), ("decision", 20)], spans)
    assert states == [("canary", 5), *expected, ("decision", 20)]


def test_an_offline_time_must_end_after_it_begins():
    text = """
flag: {key: route, type: string, variations: {control: a, candidate: b}}
experiment:
  key: one
  allocation: {control: 0.5, candidate: 0.5}
  release: {canary: 5%, offline: [{from: 2026-06-03T00:00:00Z, until: 2026-06-02T00:00:00Z}]}
"""
    with pytest.raises(ContractError, match="must end after it begins"):
        load_contract(text, "route.yaml")


def test_samples_under_a_misspelt_cause_are_an_error():
    observed = observation({"candidate": {}})
    pair = observed.candidates["candidate"].metrics["solved"].overall
    with pytest.raises(AssertionError, match="no second reading has the cause bils"):
        readout(with_metric(observed, "solved", second_readings={"bils": [pair]}))
