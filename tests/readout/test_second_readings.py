"""When a second reading asks, and what it costs. `tests/test_questions.py` applies the answers."""

import json

import pytest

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
