"""Crosses kinds of damage with kinds of ID. No damaged record makes a winner, and every hold has a way out."""

import itertools
import json

import pytest

from tests.support.readout.damage import SECOND, DamagePlay, waive_as_advised
from tests.support.readout.releases import MODELS, row, said
from tests.support.readout.scenarios import UNSAFE, check

pytestmark = pytest.mark.slow


def without(event, name):
    return {field: value for field, value in event.items() if field != name}


READABLE = {
    "no_zone": lambda event: event | {"timestamp": event["timestamp"][:-1]},
    "zero_time": lambda event: event | {"timestamp": "0001-01-01T00:00:00Z"},  # valid: the Kafka time counts instead
    "time_0": lambda event: event | {"timestamp": 0},
    "far_future": lambda event: event | {"timestamp": "2099" + event["timestamp"][4:]},
    "local_date": lambda event: event | {"timestamp": "08.06.2026 10:00"},
    "variation_case": lambda event: event | {"variation": event["variation"].title()},
    "flag_case": lambda event: event | {"flagKey": event["flagKey"].title()},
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


@pytest.mark.parametrize("fault", ["flag_typo", "no_name"])
def test_another_teams_readable_records_about_the_same_users_do_not_matter(tmp_path, fault):
    play = DamagePlay(tmp_path)
    for day, unit, _ in play.better_users():
        play.publish(day, unit, FAULTS[fault](play.event(day + 20 * SECOND, unit, "candidate", flagKey="theirs")))
    result = play.read()
    assert (result.next_step, "120 of another flag" in str(result.proofs)) == ("expand", True)


@pytest.mark.nightly(except_for=["quote"])
@pytest.mark.parametrize("fault", [fault for fault in UNREADABLE if fault != "no_name"])
def test_another_teams_junk_about_the_same_users_is_only_a_note(tmp_path, fault):
    play = DamagePlay(tmp_path)
    for day, unit, _ in play.better_users():
        theirs = play.event(day + 20 * SECOND, unit, "candidate", flagKey="theirs", eventId=f"t-{unit}")
        play.publish(day, unit, FAULTS[fault](theirs))
    result = play.read()
    assert result.next_step == "expand"
    assert "name no known flag: 60 of control and 60 of candidate" in said(result)
    assert "no record that names the flag is missing" in str(result.proofs)


def exposure(play, day, unit, variation, **fields):
    route = {"modelRoute": MODELS[variation], "promptVersion": "p1", "fallbackUsed": False}
    return play.event(day, unit, variation, event="answer", assignmentUnit="user", **route) | fields


EXPOSURE_FAULTS = {
    name: damage for name, damage in READABLE.items() if name not in {"zero_time", "flag_typo", "no_flag"}
} | {
    "other_name": lambda event: event | {"variation": "treatment"},
    "case_after_a_fallback": lambda event: event | {"variation": "CANDIDATE ", "modelRoute": MODELS["control"]},
}


@pytest.mark.nightly(except_for=["other_name"])
@pytest.mark.parametrize("fault", EXPOSURE_FAULTS)
def test_damaged_first_exposures_of_users_who_never_return_make_no_winner(tmp_path, fault):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        if variation == "candidate":
            failed = exposure(play, day, f"gone {unit}", variation, failed=True)
            play.publish(day, f"gone {unit}", EXPOSURE_FAULTS[fault](failed), "exposures")
    result = play.read()
    assert result.next_step == "pause"
    assert "0 of control and 60 of candidate" in said(result)
    assert_expands(play, at_once=False)


def test_failures_without_a_flag_a_unit_or_a_key_make_no_winner(tmp_path):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.users():
        for number, task in enumerate(play.tasks(day, unit, variation, is_better=False)):
            event = without(without(task, "flagKey"), "variation")
            is_damaged = variation == "candidate" and number >= 3
            play.publish(day, "" if is_damaged else unit, without(event, "unitId") if is_damaged else event)
    result = play.read()
    assert result.next_step == "continue"
    assert "120 without a variation" in said(result)
    assert_expands(play, at_once=False)


def test_events_of_guests_hold_nothing(tmp_path):
    play = DamagePlay(tmp_path)
    of_guest = {"event": "done", "unitId": None, "solved": True}
    for day, unit, variation in play.users():
        play.publish(day, "", of_guest)
        for task in play.tasks(day, unit, variation):
            play.publish(day, unit, without(without(task, "flagKey"), "variation"))
    result = play.read()
    assert result.next_step == "expand"
    assert "without the flag or a unit of the test" in str(result.proofs)


@pytest.mark.parametrize("route", ["control", "candidate"])
def test_users_outside_the_test_hold_nothing_whichever_route_they_get(tmp_path, route):
    play = DamagePlay(tmp_path)
    for number, (day, unit, _) in enumerate(play.better_users()):
        outside = exposure(play, day, f"out {unit}", route, failed=number % 4 == 0) | {"variation": "off"}
        play.publish(day, f"out {unit}", outside, "exposures")
    result = play.read()
    assert result.next_step == "expand"
    assert "Rejected records that do not matter: 120 of a variation outside the test." in str(result.proofs)


@pytest.mark.nightly(except_for=["-12"])
@pytest.mark.parametrize("hours", [-12, -5, 2, 14])
def test_failures_whose_kafka_time_is_local_too_make_no_winner(tmp_path, hours):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.users():
        for number, task in enumerate(play.tasks(day, unit, variation, is_better=False)):
            is_damaged = variation == "candidate" and number >= 3
            play.publish(day + is_damaged * hours / 24, unit, FAULTS["no_zone"](task) if is_damaged else task)
    assert "0 of control and 120 of candidate" in said(play.read())


@pytest.mark.nightly(except_for=["control-treatment"])
@pytest.mark.parametrize("their_variations", ["on", "control", "candidate", "control-treatment", "control-candidate"])
def test_the_exposures_of_a_flag_without_a_file_hold_no_candidate_with_fewer_turns(tmp_path, their_variations):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        theirs = str(play.rng.choice(their_variations.split("-")))
        for turn in range(3 if variation == "control" else 1):
            evaluation = {"event": "flag_evaluated", "flagKey": "dark_mode", "assignmentUnit": "user"}
            play.publish(day, unit, play.event(day + turn * SECOND, unit, theirs, **evaluation), "exposures")
    result = play.read()
    assert result.next_step == "expand"
    assert "Rejected records that do not matter: 240 of another flag." in str(result.proofs)


@pytest.mark.nightly(except_for=["flagless-50"])
@pytest.mark.parametrize("day", [3, 12, 50])
@pytest.mark.parametrize("names", [{"flagKey": None, "variation": None}, {}], ids=["flagless", "with a flag"])
def test_a_bad_deploy_long_after_a_test_changes_nothing(tmp_path, names, day):
    play = DamagePlay(tmp_path)
    for _, unit, variation in [*play.better_users()][1::2]:
        play.publish(day, unit, FAULTS["no_zone"](play.event(day, unit, variation) | names))
    assert play.read().next_step == ("pause" if day == 3 else "expand")  # a judge may take a day


@pytest.mark.nightly
def test_damaged_failures_in_a_backfill_of_an_old_test_make_no_winner(tmp_path):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.users():
        for number, task in enumerate(play.tasks(day, unit, variation, is_better=False)):
            play.publish(50, unit, FAULTS["no_zone"](task) if variation == "candidate" and number >= 3 else task)
    assert play.read().next_step == "pause"


def test_the_readout_says_why_open_dead_letters_do_not_matter(tmp_path):
    play = DamagePlay(tmp_path)
    day, unit, variation = [*play.better_users()][-1]
    event = play.event(day, unit, variation, eventId="again")
    for record in (
        FAULTS["no_zone"](event),
        event,
        FAULTS["no_zone"](event | {"event": "plan_shown"}),
        play.event(0.5, unit, "off"),
        play.event(day + 0.2, unit, variation),
        play.event(day, "outsider", "off"),
        play.event(day, unit, "on", flagKey="dark_mode"),
    ):
        play.publish(day, record["unitId"], record)
    play.publish(day, "stranger", b"{")
    assert (
        "no record that the test needs is missing. Rejected records that do not matter: 1 with a valid copy, "
        "1 of an event that no metric reads, 2 from outside their unit's metric windows, "
        "1 of a variation outside the test, 1 of another flag and 1 without the flag or a unit of the test."
    ) in next(proof.text for proof in play.read().proofs if proof.name == "evidence")


@pytest.mark.parametrize(("variations", "step"), [(["candidate"], "pause"), (["control", "candidate"], "expand")])
def test_the_window_of_another_guardrails_metric_excuses_no_rejected_finding(tmp_path, variations, step):
    play = DamagePlay(tmp_path)
    play.edit(metrics=play.fields["metrics"] | {"unsafe": UNSAFE})
    for day, unit, variation in play.better_users():
        check(play, day, unit, None, is_unsafe=False)
        if variation in variations:
            finding = play.event(day + 0.1, unit, None, flagKey=None, guardrail="leak", value=True, severity="critical")
            play.publish(day + 0.1, unit, finding, "guardrails")
    play.call(play.now + 0.5, "last", "control")
    assert play.read().next_step == step
