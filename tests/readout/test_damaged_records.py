"""Crosses kinds of damage with kinds of ID. No damaged record makes a winner, and every hold has a way out."""

import itertools
import json

import pytest

from tests.support.readout.damage import SECOND, DamagePlay, waive_as_advised
from tests.support.readout.releases import row, said

pytestmark = pytest.mark.slow


def without(event, name):
    return {field: value for field, value in event.items() if field != name}


READABLE = {
    "no_zone": lambda event: event | {"timestamp": event["timestamp"][:-1]},
    "zero_time": lambda event: event | {"timestamp": "0001-01-01T00:00:00Z"},  # valid: the Kafka time counts instead
    "time_0": lambda event: event | {"timestamp": 0},
    "far_future": lambda event: event | {"timestamp": "2099" + event["timestamp"][4:]},
    "local_date": lambda event: event | {"timestamp": "08.06.2026 10:00"},
    "variation_typo": lambda event: event | {"variation": "candidat"},
    "no_variation": lambda event: without(event, "variation"),
    "flag_typo": lambda event: event | {"flagKey": event["flagKey"] + "x"},
    "no_flag": lambda event: without(event, "flagKey"),
    "renamed_unit": lambda event: without(event, "unitId") | {"userId": event["unitId"]},
}
UNREADABLE = {
    "no_name": lambda event: without(event, "event"),
    "latin_1": lambda event: json.dumps(event | {"error": "délai dépassé"}, ensure_ascii=False).encode("latin-1"),
    "quote": lambda event: json.dumps(event).encode()[:-1] + b', "error": "tool "search" failed"}',
    "cut_off": lambda event: json.dumps(event).encode()[:-9],
    "python_repr": lambda event: repr(event).encode(),
    "wrapped": lambda event: {"batch": [event]},
    "tombstone": lambda _: None,
}
FAULTS = READABLE | UNREADABLE
IDS = {
    "text": lambda number: {"eventId": f"e-{number}"},
    "number": lambda number: {"event_id": number},
    "none": lambda _: {},
}

each_fault_and_id = pytest.mark.parametrize(("fault", "id_kind"), [*itertools.product(FAULTS, IDS)])


def play_damaged_tasks(root, fault, id_kind, *, is_better):
    """Damage the last two tasks of the candidate's users. A better candidate publishes them again."""
    play = DamagePlay(root)
    numbers = itertools.count(1)
    for day, unit, variation in play.users(400 if fault == "zero_time" else 120):  # its copies dilute the gain
        for number, task in enumerate(play.tasks(day, unit, variation, is_better=is_better)):
            event = task | IDS[id_kind](next(numbers))
            is_damaged = variation == "candidate" and number >= 3
            if is_damaged:
                play.publish(day + (number - 19) * SECOND, unit, FAULTS[fault](event))  # a second after the task
            if is_better or not is_damaged:
                play.publish(day, unit, event)
    return play


def assert_expands(play, *, at_once):
    result = play.read()
    if not at_once and result.next_step != "expand":
        waive_as_advised(play.root, result)
        result = play.read()
        assert "no record is missing" not in str(result.proofs)
    assert result.next_step == "expand", said(result)


def test_a_better_candidate_without_damage_expands(tmp_path):
    play = DamagePlay(tmp_path)
    assert [*play.better_users()]
    assert_expands(play, at_once=True)


@pytest.mark.nightly(except_for=["cut_off-none"])
@each_fault_and_id
def test_damaged_failures_make_no_winner(tmp_path, fault, id_kind):
    result = play_damaged_tasks(tmp_path, fault, id_kind, is_better=False).read()
    if fault == "zero_time":
        assert (result.next_step, row(result).value) == ("continue", pytest.approx(0.6))
    else:
        assert result.next_step == "pause"
        assert "0 of control and 120 of candidate" in said(result)


@pytest.mark.nightly(except_for=["flag_typo-text"])
@each_fault_and_id
def test_records_that_were_published_again_need_at_most_a_waiver(tmp_path, fault, id_kind):
    play = play_damaged_tasks(tmp_path, fault, id_kind, is_better=True)
    assert_expands(play, at_once=fault in READABLE and id_kind == "text")


@pytest.mark.nightly(except_for=["no_zone"])
@pytest.mark.parametrize("fault", FAULTS)
def test_an_event_that_no_metric_reads_holds_nothing_if_its_name_is_readable(tmp_path, fault):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        if variation == "candidate":
            shown = play.event(day + 20 * SECOND, unit, variation, event="plan_shown", eventId=f"p-{unit}")
            play.publish(day, unit, FAULTS[fault](shown))
    assert_expands(play, at_once=fault in READABLE)


@pytest.mark.nightly(except_for=["quote"])
@pytest.mark.parametrize("fault", ["flag_typo", *UNREADABLE])
def test_another_teams_junk_about_the_same_users_is_only_a_note(tmp_path, fault):
    play = DamagePlay(tmp_path)
    for day, unit, _ in play.better_users():
        theirs = play.event(day + 20 * SECOND, unit, "candidate", flagKey="theirs", eventId=f"t-{unit}")
        play.publish(day, unit, FAULTS[fault](theirs))
    result = play.read()
    assert result.next_step == "expand"
    assert "name no known flag: 60 of control and 60 of candidate" in said(result)
    assert "no record that names the flag is missing" in str(result.proofs)
