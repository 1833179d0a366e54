"""The same events give the same figures: from facts or from events, on time or late, in a readout or in SQL."""

import random

import pytest
from msgspec import to_builtins

from readout.decide.readout import readout
from readout.observe.lake import observe
from readout.observe.saved import read_saved, text_to_save
from tests.support.readout.ramp import METRICS, nearly, played
from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, at, split

pytestmark = pytest.mark.slow

FIGURES = ("units", "metrics", "segments", "periods", "proofs", "checks", "trend", "next_step")


def figures(result):
    document = to_builtins(result)
    for proof in document["proofs"]:  # repeated records are reported
        proof["text"], _, _ = proof["text"].partition(" Dropped as copies")
    return {name: document[name] for name in FIGURES}


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_facts_give_the_same_readout_as_open_events(tmp_path, seed):
    play = played(tmp_path, seed)
    from_events = figures(play.read(close=False))
    assert play.ask("SELECT count(*) FROM facts") == [(0,)]
    assert figures(play.read()) == nearly(from_events)
    assert play.ask("SELECT count(*) > 500 FROM facts") == [(True,)]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_late_and_repeated_records_give_the_same_readout(tmp_path, seed):
    on_time = played(tmp_path / "on time", seed)
    expected = figures(on_time.read())

    play, chance = played(tmp_path / "late", seed), random.Random(seed)  # noqa: S311 - made-up delays
    held_back = {}
    for topic, log in play.lab.logs.items():
        held_back[topic] = [record for record in log[:-20] if chance.random() < 0.3]
        replayed = [record for record in log if chance.random() < 0.2]
        log[:] = [record for record in log if record not in held_back[topic]]
        held_back[topic] += replayed
    play.work()
    for topic, records in held_back.items():
        play.lab.publish(topic, *records)

    assert figures(play.read(close=False)) == nearly(expected)
    assert figures(play.read()) == nearly(expected)
    assert play.ask("SELECT count(*) > 300 FROM unjoined WHERE reason = 'late'") == [(True,)]


def test_the_unit_view_counts_late_records_once(tmp_path):
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": COST | {"aggregate": "sum"}})
    play.expose(0, "late outcome", "control")
    play.send("outcomes", MINUTE, "late exposure", "candidate", event="done", cost=2)
    play.call(3, "later", "control")
    play.work()
    for _ in range(2):
        play.send("outcomes", MINUTE, "late outcome", "control", event="done", cost=1)
        play.expose(0, "late exposure", "candidate")
        play.work()
        units = play.ask("SELECT unit_id, cost, answered FROM units_route WHERE unit_id <> 'later' ORDER BY 1")
        assert units == [("late exposure", 2, True), ("late outcome", 1, True)]
    assert play.ask("SELECT outcomes FROM facts WHERE unit_id = 'late outcome'") == [(0,)]


def test_the_unit_view_has_a_late_unit_that_was_also_in_the_canary(tmp_path):
    play = Play(tmp_path, states=[("canary", 0), ("ab", 1)])
    play.call(4, "later", "control")
    play.work()
    play.call(0.5, "canary only", "control")
    play.call(0.5, "both", "control", rate=0)
    play.call(1.5, "both", "control", rate=1)
    play.work()
    assert play.ask("SELECT unit_id, solved FROM units_route WHERE unit_id <> 'later'") == [("both", 1)]


@pytest.mark.nightly
@pytest.mark.parametrize("is_ramp", [True, False])
def test_the_query_of_a_readout_gives_its_figures(tmp_path, is_ramp):
    play = played(tmp_path, 1) if is_ramp else Play(tmp_path, metrics=METRICS)
    for day, unit, variation in () if is_ramp else play.units(0, 4, 300, split(0.5)):
        play.call(day, unit, variation, ms=day, ran={"attributes": {"customer_id": unit}})
    result = play.read()
    assert len(result.periods) == 1 + is_ramp

    by_variation = {variation: values for _, variation, _, *values in play.ask(result.sql)}
    assert by_variation["control"] == nearly([each.control_value for each in result.metrics])
    assert by_variation["candidate"] == nearly([each.value for each in result.metrics])


@pytest.mark.nightly
def test_a_saved_readout_equals_the_original(tmp_path):
    play = played(tmp_path / "lake", 1)
    play.work()
    observed = observe(play.root, "route", at(6))
    (tmp_path / "saved.json").write_text(text_to_save(observed))
    saved = read_saved(tmp_path / "saved.json", "route")
    assert to_builtins(readout(saved)) == to_builtins(readout(observed))
