"""When a second reading asks, and what it costs. `test_questions.py` applies the answers."""

import json

import pytest

from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observe.saved import read_saved, text_to_save
from tests.support.readout.damage import dlq
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at, metric, row, said
from tests.support.readout.scenarios import better, guarded
from unit_metrics.entries.computing import EntryComputer

pytestmark = pytest.mark.slow

ESCALATED = metric(None, "proportion", "happened", "decrease", event="escalated", margin=0.06)


def escalate(play, day, ticket, key):
    event = {"event": "escalated", "eventId": ticket, "timestamp": at(day).isoformat()}
    play.lab.keys["outcomes", len(play.lab.logs["outcomes"])] = key
    play.lab.publish("outcomes", json.dumps(event).encode())
    play.date_last("outcomes", day)


@pytest.mark.nightly
@pytest.mark.parametrize("is_keyed", [False, True])
def test_escalations_without_a_unit_hold_a_winner_until_one_waiver_says_that_they_are_guests(tmp_path, is_keyed):
    play = guarded(tmp_path, escalated=ESCALATED)

    def serve(users):
        for number, (day, unit, variation, rate) in enumerate(users):
            play.call(day, unit, variation, rate)
            if number % 10 == 0:
                play.send("outcomes", day + MINUTE, unit, None, event="escalated")
            elif number % 10 == 5:
                escalate(play, day + MINUTE, f"ticket of {unit}", f"ticket of {unit}".encode() if is_keyed else None)

    serve(better(play))
    result = play.read()
    assert (result.proposal, row(result, "escalated").cause) == ("continue", "unitless"), said(result)

    dlq(play.root, "waive", "--all-flags", "--reason", "schema_violation", "--why", "guests")
    serve((day + 6, *user) for day, *user in better(play))
    assert play.read().proposal == "expand"


def test_a_gain_that_a_second_reading_takes_away_is_asked_about(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED | {"margin": 0.1}, "cost": COST})
    for day, unit, variation in play.units(0, 4, 3_000):
        fails = variation == "control" and 1 <= day < 2 and play.rng.random() < 0.9
        play.call(day, unit, variation, 0 if fails else 0.7, ran={"failed": fails})
    result = play.read()
    assert (row(result).verdict, row(result).second_reading) == ("as_good", "without the outages")
    assert result.proposal == "continue"
    assert any("Should that time be left out?" in (reason.text or "") for reason in result.reasons)


def test_lost_exposures_pause_a_test_although_their_outcomes_look_early(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play):
        if variation == "candidate" and play.rng.random() < 0.2:
            play.send("outcomes", day, unit, variation, event="done", solved=False, cost=1)
        else:
            play.call(day, unit, variation, rate)
        play.call(day + 90 * MINUTE, unit, variation, rate)
    result = play.read()
    assert result.proposal == "pause"
    assert "Publish an exposure for every request" in said(result)


def play_changed_copy(root):
    play = Play(root)
    for day, unit, variation, rate in better(play, count=400):
        play.call(day, unit, variation, rate)
    play.expose(2, "ada", "candidate")
    for is_solved in (True, False):
        play.send("outcomes", 2 + MINUTE, "ada", "candidate", event="done", eventId="done1", solved=is_solved, cost=1)
    play.work()
    return play


def test_one_changed_copy_recounts_one_unit(tmp_path, monkeypatch):
    play = play_changed_copy(tmp_path)
    counted_calls = []
    count = EntryComputer._count  # noqa: SLF001
    monkeypatch.setattr(
        EntryComputer, "_count", lambda *given, **named: counted_calls.append(len(given[1])) or count(*given, **named)
    )
    assert "the same eventId, such as 'done1' of 'ada'" in str(play.read().proofs)
    assert counted_calls == [401, 1, 1, 1]


def test_a_saved_readout_of_format_3_keeps_its_second_readings(tmp_path):
    play = play_changed_copy(tmp_path / "lake")
    observed = observe(play.root, "route", at(play.now))
    saved = json.loads(text_to_save(observed)) | {"format": 3}
    for stats in saved["observed"]["trials"]["candidate"]["metrics"].values():
        recount, *other_copies = stats.pop("second_readings")["doubted_ids"]
        stats |= {"declared": None, "recount": recount, "other_copies": other_copies, "without_outages": None}
    (tmp_path / "saved.json").write_text(json.dumps(saved))
    assert text_to_save(read_saved(tmp_path / "saved.json", "route")) == text_to_save(observed)


@pytest.mark.parametrize("options", [{}, {"missing": 0}])
def test_a_saved_readout_of_format_3_that_was_held_for_its_ratings_stays_held(tmp_path, options):
    liked = metric("up", "proportion", "last", "increase", event="rated", margin=0.2, **options)
    play = guarded(tmp_path / "lake", liked=liked)
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate)
        if play.rng.random() < 0.8:
            play.send("outcomes", day + MINUTE, unit, variation, event="rated", up=int(play.rng.integers(1, 6)))
    play.work()
    saved = json.loads(text_to_save(observe(play.root, "route", at(play.now)))) | {"format": 3}

    for reads_scale, proposal in ((True, "continue"), (False, "expand")):
        stats = saved["observed"]["trials"]["candidate"]["metrics"]["liked"]
        stats |= {"declared": None, "reads_scale": reads_scale}
        (tmp_path / "saved.json").write_text(json.dumps(saved))
        result = readout(read_saved(tmp_path / "saved.json", "route"))
        assert (result.proposal, "Are these ratings?" in said(result)) == (proposal, reads_scale)


def test_a_long_outage_with_a_changing_rate_is_no_daily_failure(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 8, 6_000):
        rate = (0.95, 0.5)[int(2 * day) % 2] if 1 <= day < 4 else 0.9 * (day % 1 < 1 / 24)
        fails = variation == "control" and play.rng.random() < rate
        play.call(day, unit, variation, 0 if fails else 0.7 - 0.04 * (variation == "candidate"), ran={"failed": fails})
    result = play.read()
    assert (result.proposal, row(result).cause) == ("continue", "outage")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "second",
    [{"variation": "candidate", "inputTokens": 900}, {"variation": None, "inputTokens": 4_000}],
    ids=["an equal call", "a bill with equal output"],
)
def test_a_call_that_counts_as_a_copy_holds_a_winner_until_the_flag_says_what_it_is(tmp_path, second):
    play = guarded(tmp_path, spend=metric("estimatedCost", "mean", "sum", "decrease", event="ai_model_call"))
    for day, unit, variation, rate in better(play):
        call = {"event": "ai_model_call", "userRequestId": f"of {unit}", "estimatedCost": 0.01, "outputTokens": 200}
        play.call(day, unit, variation, rate, ran={"userRequestId": f"of {unit}"})
        play.send("outcomes", day + MINUTE / 60, unit, variation, eventId="first", inputTokens=900, **call)
        if variation == "candidate":
            play.send("outcomes", day + MINUTE / 30, unit, eventId="second", **second, **call)
    result = play.read()
    assert (result.proposal, row(result, "spend").cause) == ("continue", "equal_calls")

    play.edit(bills="mixed")
    assert play.read().proposal == "expand"
    play.edit(bills="further_calls")
    assert row(play.read(), "spend").verdict == "worse"


@pytest.mark.parametrize(
    ("control", "candidate", "proposal"),
    [((3, 4, 5), (1, 2, 3), "continue"), ((40, 60), (5, 15), "expand")],
    ids=["stars", "amounts"],
)
def test_more_units_with_lower_numbers_win_unless_those_may_be_stars(tmp_path, control, candidate, proposal):
    play = guarded(
        tmp_path, liked=metric("up", "proportion", "last", "increase", event="rated", missing=0, margin=0.05)
    )
    for day, unit, variation, rate in better(play):
        play.call(day, unit, variation, rate)
        if play.rng.random() < (0.6 if variation == "candidate" else 0.3):
            number = int(play.rng.choice(candidate if variation == "candidate" else control))
            play.send("outcomes", day + MINUTE, unit, variation, event="rated", up=number)
    assert play.read().proposal == proposal


def test_the_question_about_a_helper_names_the_model_that_ran(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation, rate in better(play):
        request = {"userRequestId": f"of {unit}"}
        play.call(day, unit, variation, rate, ran=request)
        play.expose(day + MINUTE / 30, unit, variation, modelRoute="gpt-5-2025-08-07", **request)
    answer = "add models: [gpt-5] to the variation control and models: [gpt-5] to the variation candidate."
    assert answer in said(play.read())
