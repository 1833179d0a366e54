"""A finished experiment counts a record by its time, whichever file has it, and whatever traffic follows."""

import pytest

from contracts.wire.markers import VERSION_MARKER
from readout.observe.lake import observe
from tests.support.exported_tables import Exported
from tests.support.readout.releases import MINUTE, Play, at

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

END = 2
CLOSE = END + 4 + 1 / 24
"""The end, the period for corrections, and the longest metric window."""


def finished_play(root, ending, variation):
    """Play a test in which Ada and Bob have a cost of 1. `variation` is None for outcomes without a flag."""
    play = Play(root, states=[("ab", 0), ("cleanup", END)] if ending == "cleanup" else [("ab", 0)])
    for unit in ("ada", "bob"):
        play.expose(1, unit, "control")
        play.send("outcomes", 1.01, unit, variation, event="done", eventId=unit, cost=1)
    play.traffic(0, END, 10)
    if ending == "successor":
        play.edit(day=END, key="next", states=[("ab", END)], prompt="p2")
    return play


def correct(play, day, unit, variation):
    play.send("outcomes", day, unit, variation, event="done", eventId=unit, cost=9, **{VERSION_MARKER: 1})


def costs(exported):
    exported.run()
    rows = "unit_metrics WHERE unit_id IN ('ada', 'bob') AND metric = 'cost' AND experiment_key = 'first'"
    return dict(exported.ask(f"SELECT unit_id, value FROM {rows}"))  # noqa: S608


@pytest.mark.parametrize("ending", ["successor", "cleanup"])
def test_a_correction_counts_whenever_it_comes_in_any_file_and_on_any_day(tmp_path, ending):
    play = finished_play(tmp_path / "lake", ending, "control")
    play.traffic(END, 6, 20)
    play.work()
    kept = Exported(play, tmp_path / "kept")
    assert costs(kept) == {"ada": 1, "bob": 1}

    correct(play, CLOSE + MINUTE, "ada", "control")
    play.work(close=False)  # it is in a segment
    assert costs(kept) == {"ada": 9, "bob": 1}

    for since, until in ((6.1, 6.5), (6.5, 20)):  # it is in a table file; at first, of the flag's latest day
        play.traffic(since, until, 20)
        play.work()
        assert costs(kept) == costs(Exported(play, tmp_path / f"new{until}")) == {"ada": 9, "bob": 1}

    correct(play, 20, "bob", "control")
    play.traffic(20, 40, 20)
    play.work()
    assert costs(kept) == {"ada": 9, "bob": 9}


@pytest.mark.parametrize("ending", ["successor", "cleanup"])
def test_a_correction_without_a_flag_follows_the_same_rule(tmp_path, ending):
    play = finished_play(tmp_path / "lake", ending, None)
    play.traffic(END, 6, 20)
    play.send("outcomes", 5, "eve", None, event="done", cost=1)
    correct(play, CLOSE + MINUTE, "bob", None)
    play.work()
    kept = Exported(play, tmp_path / "kept")
    assert costs(kept) == {"ada": 1, "bob": 9}

    play.traffic(6.1, 20, 20)
    correct(play, 60, "ada", None)  # long after the flag's last traffic
    play.work()
    assert costs(kept) == costs(Exported(play, tmp_path / "new")) == {"ada": 9, "bob": 9}


def test_a_correction_of_a_later_use_of_the_id_leaves_a_finished_experiment_alone(tmp_path):
    play = finished_play(tmp_path / "lake", "successor", "control")
    play.traffic(END, 15, 20)
    play.send("outcomes", 15, "ada", "control", event="done", eventId="ada", cost=5)
    play.work()
    play.traffic(15, 20, 20)
    correct(play, 20, "ada", "control")
    play.work()
    assert costs(Exported(play, tmp_path / "new")) == {"ada": 1, "bob": 1}


def test_a_past_experiment_lists_the_newest_one_without_reading_it(tmp_path):
    play = finished_play(tmp_path, "successor", "control")
    play.traffic(END, 20, 40)
    play.edit(day=20, key="third", states=[("ab", 20)], prompt="p3")
    play.traffic(20, 25, 10)
    play.work()

    _, second, third = observe(tmp_path, "route", at(25), experiment="first").experiments
    assert (second.until, third.from_) == (at(20), at(20))
    assert at(24) <= third.until <= at(25)

    play.edit(day=25, key="unused", states=[("ab", 25)], prompt="p4")
    play.work()
    assert observe(tmp_path, "route", at(25), experiment="first").experiments[-1].from_ is None


def test_a_correction_counts_in_a_pause_before_the_successors_first_call(tmp_path):
    play = finished_play(tmp_path / "lake", "successor", None)
    correct(play, CLOSE + 1, "bob", None)
    play.work()
    kept = Exported(play, tmp_path / "kept")
    assert costs(kept) == {"ada": 1, "bob": 9}

    play.traffic(10, 40, 10)
    play.work()
    assert costs(kept) == costs(Exported(play, tmp_path / "new")) == {"ada": 1, "bob": 9}


def test_a_correction_counts_between_a_cleanup_and_a_successor(tmp_path):
    play = finished_play(tmp_path / "lake", "cleanup", "control")
    correct(play, CLOSE - MINUTE, "ada", "control")
    correct(play, CLOSE + MINUTE, "bob", "control")
    play.traffic(END, 8, 10)
    play.edit(day=8, key="next", states=[("ab", 8)], prompt="p2")
    play.traffic(8, 20, 10)
    play.work()
    assert costs(Exported(play, tmp_path / "tables")) == {"ada": 9, "bob": 9}


@pytest.mark.parametrize("delay", [3, 7])
def test_a_correction_counts_after_a_late_deploy_of_the_successor(tmp_path, delay):
    play = finished_play(tmp_path / "lake", "late successor", "control")
    play.traffic(END, END + delay, 10)
    play.call(END + delay, "last", "control")
    play.edit(day=END, key="next", prompt="p2")
    correct(play, CLOSE + delay - MINUTE, "ada", "control")
    correct(play, CLOSE + delay + MINUTE, "bob", "control")
    play.traffic(END + delay + 0.1, 40, 20)
    play.work()
    assert costs(Exported(play, tmp_path / "tables")) == {"ada": 9, "bob": 9}


@pytest.mark.parametrize(("last_day", "last_shown"), [(5, 4), (30, END + 0.25)])
def test_the_timeline_of_a_test_that_finished_long_ago_leaves_out_the_days_for_corrections(
    tmp_path, last_day, last_shown
):
    play = finished_play(tmp_path, "cleanup", "control")
    play.traffic(END, last_day, 4 * (last_day - END))
    assert play.read().timeline.days[-1].at == at(last_shown)
