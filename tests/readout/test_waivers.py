"""`evidence dlq waive` ends a hold for rejected records, from the lake alone."""

import json
from dataclasses import replace

import pytest

from contracts.durations import HOUR
from contracts.flags import load_contract
from contracts.times import format_time
from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observe.saved import read_saved, text_to_save
from readout.observed import RecordLosses
from readout.show.web.page import page
from sinks.replay_ledger import ReplayLedger, read_letter_statuses
from tests.support.readout.damage import DamagePlay, dlq, waive_as_advised
from tests.support.readout.releases import at, said

pytestmark = pytest.mark.slow


def reject(play, users):
    for day, unit, variation in users:
        play.publish(day, unit, play.event(day, unit, variation, timestamp="noon"))


@pytest.fixture
def play(tmp_path):
    """Return a better candidate with 60 rejected outcomes, and one of a variation `off`."""
    play = DamagePlay(tmp_path)
    play.candidates = [*play.better_users()][1::2]
    reject(play, play.candidates)
    play.publish(1, "outsider", play.event(1, "outsider", "off"))
    play.work()
    return play


def test_a_waiver_ends_the_hold_until_it_is_undone(play):
    held = said(play.read())
    assert "until evidence dlq replay sends them" in held
    assert "run evidence dlq waive --flag route --reason schema_violation --why TEXT" in held

    assert dlq(play.root, "waive", "--why", "published again") == "61 dead letters waived\n"
    result = play.read()
    assert result.next_step == "expand"
    assert '60 rejected records ("published again")' in said(result)
    assert "60 rejected records were waived" in str(result.proofs)
    assert dlq(play.root, "waive", "--why", "twice") == "0 dead letters waived\n"

    assert dlq(play.root, "waive", "--undo", "--field", "timestamp") == "60 dead letters counted as missing again\n"
    assert said(play.read()) == held
    history = json.loads(dlq(play.root, "history", "--json"))
    commands = [(entry["action"], entry["letters"], entry["why"]) for entry in history]
    assert commands == [("waive", 61, "published again"), ("unwaive", 60, None)]


def test_a_waiver_covers_no_later_record(play):
    dlq(play.root, "waive", "--why", "fixed")
    reject(play, play.candidates[:50])
    result = play.read()
    assert result.next_step == "pause"
    assert "0 of control and 50 of candidate" in said(result)
    assert '60 rejected records ("fixed")' in said(result)


@pytest.mark.nightly
def test_one_readout_has_the_commands_for_all_faults_and_not_for_junk(play):
    for day, unit, variation in play.candidates:
        play.publish(day, unit, b"{")
        play.publish(day, unit, play.event(day, unit, variation, flagKey="ruote"))
        play.publish(day, unit, play.event(day, unit, variation, flagKey=None, timestamp="noon"))
    for day, unit, _ in play.candidates[:2]:
        play.publish(day, unit, play.event(day, unit, "on", flagKey="theirs", eventId="t"))
    held = play.read()
    assert said(held).count("--all-flags") == 3

    waive_as_advised(play.root, held)
    result = play.read()
    assert result.next_step == "expand"
    assert "2 of another flag" in str(result.proofs)


def test_a_waiver_of_several_flags_needs_a_word(play):
    theirs = play.contract(key="theirs").text.replace('"route"', '"theirs"')
    play.lab.contracts += (load_contract(theirs, "theirs.yaml"),)
    play.expose(3, "ada", "control", flagKey="theirs")
    play.publish(1, "ada", play.event(1, "ada", "control", flagKey="theirs", timestamp="noon"))
    play.publish(1, "ada", b"{")
    play.work()

    refusal = "this waiver concerns several flags (route, theirs); choose with --flag, or add --all-flags"
    for options in ((), ("--field", "timestamp"), ("--reason", "not_json")):
        assert refusal in dlq(play.root, "waive", "--why", "fixed", *options, code=2)
    assert dlq(play.root, "waive", "--dry-run").endswith("63 dead letters would be waived\n")
    assert not play.storage.list("replays")

    assert dlq(play.root, "waive", "--why", "ours", "--flag", "theirs") == "1 dead letter waived\n"
    assert play.read().next_step == "pause"
    assert dlq(play.root, "waive", "--why", "all", "--all-flags") == "62 dead letters waived\n"


@pytest.mark.nightly
def test_the_advised_waiver_does_not_cover_outcomes_without_an_exposure(tmp_path):
    play = DamagePlay(tmp_path)
    reject(play, [*play.better_users()][1::2])
    for number in range(60):
        play.publish(1, f"lost{number}", play.event(1, f"lost{number}", "candidate", solved=False))
    waive_as_advised(play.root, play.read())
    assert play.read().next_step == "pause"
    dlq(play.root, "waive", "--reason", "no_exposure", "--why", "a load test")
    assert play.read().next_step == "expand"


def test_a_dismissed_record_is_missing_until_it_is_waived(play):
    dlq(play.root, "waive", "--why", "to find the positions")
    letters = read_letter_statuses(play.storage)["waived"]
    dlq(play.root, "waive", "--undo")
    ReplayLedger(play.storage, "dismissal").dismiss(letters, 0)
    assert play.read().next_step == "pause"
    dlq(play.root, "waive", "--why", "harmless")
    assert play.read().next_step == "expand"


def test_filters_choose_the_records_and_a_dry_run_changes_nothing(play):
    last = f"outcomes/0/{len(play.lab.logs['outcomes']) - 1}"
    play.lab.now += HOUR
    reject(play, play.candidates[:30])
    play.work()
    between_rejections = format_time(play.lab.now - HOUR // 2)
    counts = {
        ("--reason", "unknown_variation"): 1,
        ("--flag", "other"): 0,
        ("--field", "timestamp"): 90,
        ("--at", last): 1,
        ("--like", last): 1,
        ("--since", between_rejections): 30,
        ("--until", between_rejections): 61,
    }
    for options, count in counts.items():
        assert dlq(play.root, "waive", "--dry-run", *options).splitlines()[-1].startswith(f"{count} dead letter")
    assert not play.storage.list("replays")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ((), "a waiver needs a reason; add one"),
        (("--why", " "), "a waiver needs a reason; add one"),
        (("--why", "x", "--reason", "typo"), "'typo' is not a reason"),
    ],
)
def test_bad_options_get_one_line(tmp_path, options, error):
    [line] = dlq(tmp_path, "waive", *options, code=2).splitlines()
    assert error in line


def test_the_reason_stays_text_and_is_saved_with_the_readout(play, tmp_path_factory):
    dlq(play.root, "waive", "--why", "<b>it's</b> {x} [red]\x1b[2J\n'); --")
    play.read()
    observed = observe(play.root, "route", at(play.now))
    saved = tmp_path_factory.mktemp("saved") / "readout.json"
    saved.write_text(text_to_save(observed))
    assert read_saved(saved, "route").losses == observed.losses

    html = page(readout(observed))
    assert "&lt;b&gt;it&#39;s&lt;/b&gt; {x} [red]" in html
    history = dlq(play.root, "history")
    assert "[red]" in history
    assert "\x1b" not in html + history


def test_a_readout_that_was_saved_without_reasons_advises_a_waiver_for_the_flag(play):
    play.read()
    observed = observe(play.root, "route", at(play.now))
    losses = RecordLosses({"candidate": 120})  # as version 0.13.0 saved them
    assert "run evidence dlq waive --flag route --why TEXT instead" in said(readout(replace(observed, losses=losses)))
