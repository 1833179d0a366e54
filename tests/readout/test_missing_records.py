"""Which rejected records count as missing, and which look alike but do not."""

import json
from pathlib import Path

import pytest

from contracts.flags import load_contract
from operations.importing.spool import SkippedRow
from readout.observe.lake import observe
from tests.support.importing_user import User, tickets
from tests.support.readout.damage import SECOND, DamagePlay, waive_as_advised
from tests.support.readout.releases import at, metric, said, split

pytestmark = pytest.mark.slow

JUNK = b"{"
UNDATED = {"timestamp": "noon"}


def count_missing(play):
    play.work()
    return observe(play.root, "route", at(play.now)).losses.refused


def test_junk_about_one_busy_user_holds_nothing(tmp_path):
    play = DamagePlay(tmp_path)
    for day, unit, _ in play.better_users():
        for _ in range(500 if unit == "u7" else 1):
            play.publish(day, unit, JUNK)
    assert play.read().next_step == "expand"


def test_junk_from_the_time_of_another_split_holds_nothing(tmp_path):
    play = DamagePlay(tmp_path, allocation=None)
    for day, unit, variation in play.units(0, 1, 300, split(0.1)):
        play.call(day, unit, variation, 0.9 if variation == "candidate" else 0.5)
        play.publish(day, unit, JUNK)
    play.traffic(1, 2, 400, base=0.5, gain=0.4)
    assert play.read().next_step == "expand"


def test_junk_about_excluded_users_holds_nothing(tmp_path):
    play = DamagePlay(tmp_path, exclusions=["staff"])
    for day, unit, _ in play.better_users():
        play.expose(day, f"staff {unit}", "control", segments=["staff"])
        play.publish(day, f"staff {unit}", JUNK)
    assert play.read().next_step == "expand"


def test_junk_about_all_users_hides_no_damage_in_one_variation(tmp_path):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        for _ in range(3 if variation == "candidate" else 1):
            play.publish(day, unit, JUNK)
    result = play.read()
    assert result.next_step == "pause"
    [check] = [check for check in result.checks if check.name == "refused"]
    assert not check.ok


def cut_off(event):
    return json.dumps(event).encode()[:-9]


def misspell_flag(event):
    return event | {"flagKey": "ruote"}


def junk_about_a_busy_user(play, day, unit):
    for _ in range(100 if unit == "u6" else 1):
        play.publish(day, unit, JUNK)


def exposures_of_an_unknown_flag(play, day, unit):
    for number in range(play.rng.integers(20)):
        play.publish(day, unit, play.event(day, unit, "on", flagKey="theirs", eventId=f"{unit}-{number}"), "exposures")


@pytest.mark.nightly(except_for=["cut_off-junk_about_a_busy_user"])
@pytest.mark.parametrize("publish_junk", [junk_about_a_busy_user, exposures_of_an_unknown_flag])
@pytest.mark.parametrize("damage", [cut_off, misspell_flag, None])
def test_much_junk_neither_hides_damage_nor_holds_a_healthy_test(tmp_path, damage, publish_junk):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.users():
        publish_junk(play, day, unit)
        for number, task in enumerate(play.tasks(day, unit, variation, is_better=damage is None)):
            is_damaged = damage and variation == "candidate" and number >= 3
            play.publish(day, unit, damage(task) if is_damaged else task)
    assert play.read().next_step == ("pause" if damage else "expand")


def test_wrong_flags_that_differ_for_each_unit_are_compared_together(tmp_path):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        if variation == "candidate":
            play.publish(day, unit, play.event(day, unit, variation, flagKey=unit))
    assert "0 of control and 60 of candidate" in said(play.read())


def test_rejected_records_of_another_known_flag_are_not_mentioned(tmp_path):
    play = DamagePlay(tmp_path)
    theirs = play.contract(key="theirs").text.replace('"route"', '"theirs"')
    play.lab.contracts += (load_contract(theirs, "theirs.yaml"),)
    for day, unit, variation in play.better_users():
        if variation == "candidate":
            play.expose(day, unit, variation, flagKey="theirs")
            play.publish(day, unit, play.event(day, unit, variation, flagKey="theirs", **UNDATED))
    result = play.read()
    assert (result.next_step, "no record is missing" in str(result.proofs)) == ("expand", True)


def test_a_misspelt_flag_counts_in_a_file_of_its_own_weeks_later(tmp_path):
    play = DamagePlay(tmp_path)
    users = [*play.better_users()]
    assert play.read().next_step == "expand"
    for day, unit, variation in users[1::2]:
        play.publish(30, unit, play.event(day + 20 * SECOND, unit, variation, flagKey="ruote"))
    assert play.read().next_step == "pause"


def test_exposures_call_outcomes_and_safety_checks_count_without_a_metric(tmp_path):
    play = DamagePlay(tmp_path)
    play.call(1, "user", "candidate")
    play.call(1, "other", "control")
    events = [("exposures", "answer"), ("outcomes", "ai_model_call"), ("guardrails", "checked"), ("outcomes", "unread")]
    for topic, name in events:
        play.publish(1, "user", play.event(1, "user", "candidate", event=name, **UNDATED), topic)
    assert count_missing(play) == {"candidate": 3}


def test_before_a_unit_has_entered_only_a_possible_entry_counts(tmp_path):
    play = DamagePlay(tmp_path)
    for variation in ("control", "candidate"):
        play.call(2, variation, variation)
    play.publish(1, "control", play.event(1, "control", "control", **UNDATED), "exposures")
    for topic in ("exposures", "outcomes"):
        play.publish(1, "candidate", play.event(1, "candidate", "off"), topic)
    play.publish(1, "candidate", play.event(1, "candidate", "candidate", **UNDATED))
    assert count_missing(play) == {"control": 1}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("first_variations", "next_step"),
    [
        ({"control": "off", "candidate": "off"}, "expand"),
        ({"candidate": "Candidate"}, "pause"),
        ({"control": "off", "candidate": "Candidate"}, "pause"),
    ],
    ids=["off", "misspelt", "both"],
)
def test_an_unknown_variation_before_the_entry_holds_if_the_variations_differ(tmp_path, first_variations, next_step):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.better_users():
        if day > 0.5 and variation in first_variations:
            for topic in ("exposures", "outcomes"):
                play.publish(day - 0.3, unit, play.event(day - 0.3, unit, first_variations[variation]), topic)
    result = play.read()
    assert result.next_step == next_step

    if next_step == "pause":
        waive_as_advised(play.root, result)
        assert play.read().next_step == "expand"


def test_an_exposure_without_a_variation_could_have_been_the_entry(tmp_path):
    play = DamagePlay(tmp_path)
    for unit, named in {"control": "off", "candidate": None}.items():
        play.call(2, unit, unit)
        play.publish(1, unit, play.event(1, unit, named), "exposures")
    assert count_missing(play) == {"candidate": 1}


def test_a_record_counts_after_the_test_while_its_metric_window_is_open(tmp_path):
    metrics = {"solved": metric("solved", "mean", "mean", "increase", "7d")}
    play = DamagePlay(tmp_path, metrics=metrics, states=[("ab", 0), ("decision", 2)])
    for variation, day in {"candidate": 7, "control": 9}.items():
        play.call(1, variation, variation)
        play.publish(day, variation, play.event(day, variation, "typo"))
    assert count_missing(play) == {"candidate": 1}


def test_a_time_that_several_events_share_identifies_no_copy(tmp_path):
    play = DamagePlay(tmp_path)
    for day, unit, variation in play.users():
        for task in range(5):
            is_hidden = variation == "candidate" and task >= 3
            play.publish(day, unit, play.event(day, unit, "typo" if is_hidden else variation, solved=task < 3, n=task))
    assert play.read().next_step == "pause"


def test_an_event_of_the_same_time_with_another_number_is_no_copy(tmp_path):
    play = DamagePlay(tmp_path)
    for unit, valid_number in {"control": 7, "candidate": 8}.items():
        play.expose(1, unit, unit)
        play.publish(1, unit, play.event(1, unit, "typo", event_id=7, solved=False))
        play.publish(1, unit, play.event(1, unit, unit, event_id=valid_number, solved=False))
    assert count_missing(play) == {"candidate": 1}


def as_events(damage=dict):
    """Return an export with row numbers as IDs. Each user solves one of two tasks; the candidate's other is damaged."""
    events = []
    for row in tickets(120):
        names = {"flagKey": "x", "unitId": row["ticket"], "variation": row["variation"], "timestamp": row["time"]}
        route = {"modelRoute": row["variation"], "promptVersion": "p", "retrievalProfile": "r", "fallbackUsed": False}
        events.append(names | route | {"event": "answer", "assignmentUnit": "ticket"})
        later = row["time"].replace(":00Z", ":10Z")
        failure = names | {"event": "done", "solved": False, "timestamp": later}
        events.append(names | {"event": "done", "solved": True})
        events.append(damage(failure) if row["variation"] == "candidate" else failure)
    return [json.dumps(event | {"event_id": number}) for number, event in enumerate(events)]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "damage", [UNDATED, {"flagKey": "xx"}, {"variation": "typo"}], ids=["time", "flag", "variation"]
)
def test_skipped_events_with_numeric_ids_are_missing_until_a_corrected_import(tmp_path, damage):
    user = User(tmp_path)
    user.imports("x.jsonl", *as_events(lambda event: event | damage))
    assert "0 of control and 60 of candidate" in said(user.readout("x"))
    user.imports("corrected.jsonl", *as_events())
    assert "no row that the test needs is missing" in str(user.readout("x").proofs)


@pytest.mark.nightly
@pytest.mark.parametrize(("name", "is_missing"), [("plan_shown", False), ("done", True), ("", True)])
def test_a_skipped_event_is_missing_unless_no_metric_reads_its_name(tmp_path, name, is_missing):
    user = User(tmp_path)
    events = as_events(lambda event: event | UNDATED | {"event": name})
    user.imports("x.jsonl", *events)
    assert "0 of control and 60 of candidate" in said(user.readout("x"))  # the import has chosen the metrics

    flag_file = Path(user.contract("x").file)
    flag_file.write_text(flag_file.read_text() + "# Reviewed.\n")
    user.imports("x.jsonl", replaces=True)
    assert ("0 of control and 60 of candidate" in said(user.readout("x"))) == is_missing


def with_bills(**damage):
    """Return an export whose candidate solves more tasks, and costs three times as much in an event of its own."""
    events = []
    for number, row in enumerate(tickets(240)):
        is_candidate = row["variation"] == "candidate"
        names = {"flagKey": "x", "unitId": row["ticket"], "variation": row["variation"], "timestamp": row["time"]}
        events += [
            names | {"event": "answer", "assignmentUnit": "ticket", "modelRoute": "ab"[is_candidate]},
            names | {"event": "done", "solved": number % 10 < (9 if is_candidate else 4)},
            names | {"event": "billed", "eventId": f"b{number}", "cost": number % 7 + 20 * is_candidate} | damage,
        ]
    return [*map(json.dumps, events)]


@pytest.mark.nightly(except_for=["corrected.jsonl"])
@pytest.mark.parametrize("corrected", ["x.jsonl", "corrected.jsonl"])
def test_costs_that_a_first_import_has_skipped_hold_a_dearer_candidate_until_a_metric_reads_them(tmp_path, corrected):
    user = User(tmp_path)
    user.imports("x.jsonl", *with_bills(**UNDATED))
    assert "Many rows were skipped, 120 of control and 120 of candidate" in said(user.readout("x"))

    user.imports(corrected, *with_bills())
    if corrected != "x.jsonl":
        held = user.readout("x")
        assert held.next_step is None
        assert "No metric reads 'billed', which the first import lacked" in said(held)
        user.imports(corrected, replaces=True)
    assert {metric.name: metric.verdict for metric in user.readout("x").metrics} == {
        "solved": "better",
        "cost": "worse",
    }


def test_a_row_that_was_first_skipped_without_its_name_counts_once(tmp_path, monkeypatch):
    user, events = User(tmp_path), as_events(lambda event: event | UNDATED)
    placeholder = SkippedRow.placeholder
    with monkeypatch.context() as version_0_13:
        version_0_13.setattr(SkippedRow, "placeholder", lambda row, flag: placeholder(row._replace(event=None), flag))
        user.imports("x.jsonl", *events)
    user.imports("x.jsonl", *events)
    assert "0 of control and 60 of candidate" in said(user.readout("x"))


def rows_with_several_tasks(time=None):
    """Return three rows for each user. The candidate's last two have this time, if any is given."""
    rows = tickets(360, ticket=lambda n, _: f"t{n % 120}")
    is_damaged = [time is not None and n >= 120 and n % 2 for n in range(len(rows))]
    return [row | {"time": time} if damaged else row for row, damaged in zip(rows, is_damaged, strict=True)]


@pytest.mark.nightly
def test_only_a_later_import_replaces_a_units_rows_without_a_time(tmp_path):
    user = User(tmp_path)
    for name in ("x.csv", "again.csv"):
        user.imports(name, *rows_with_several_tasks(""), flag="x")
        assert "0 of control and 120 of candidate" in said(user.readout("x"))
    user.imports("corrected.csv", *rows_with_several_tasks(), flag="x")
    assert "no row that the test needs is missing" in str(user.readout("x").proofs)


@pytest.mark.nightly
def test_skipped_rows_can_be_waived_until_the_import_is_replaced(tmp_path):
    user = User(tmp_path)
    user.imports("x.csv", *rows_with_several_tasks(""), flag="x")
    waive_as_advised(user.settings.lake, user.readout("x"))
    assert "120 skipped rows were waived" in str(user.readout("x").proofs)

    user.imports("other.csv", *rows_with_several_tasks("noon"), flag="x", replaces=True)
    assert "0 of control and 120 of candidate" in said(user.readout("x"))
