"""Readouts count equal events without a timestamp, and say how many with a timestamp they take for copies."""

import pytest

from contracts.times import to_microseconds
from tests.support.readout.releases import Play, at, metric

REVENUE = {"revenue": metric("amount", "mean", "sum", "increase", event="purchase")}


def order(tmp_path, variation, **fields):
    """Play two users who buy three equal items each: one window has closed, and one is open."""
    play = Play(tmp_path / "lake", metrics=REVENUE, primaryMetric="revenue", guardrailMetrics=[])
    for day, unit in ((0.1, "ada"), (2.1, "bob")):
        play.expose(day, unit, "control")
        for _ in range(3):
            play.lab.record_times["outcomes", len(play.lab.logs["outcomes"])] = to_microseconds(at(day + 0.01))
            play.send("outcomes", day + 0.01, unit, variation, event="purchase", amount=10, **fields)
    play.expose(2.5, "cy", "candidate")
    return play


@pytest.mark.nightly
@pytest.mark.slow_variations
@pytest.mark.parametrize("variation", ["control", None], ids=["with a flag", "without a flag"])
@pytest.mark.parametrize(
    ("fields", "revenue", "said"),
    [({"timestamp": None}, 60, False), ({}, 20, True), ({"eventId": "order"}, 20, False)],
    ids=["neither", "timestamp", "ID"],
)
def test_equal_events(tmp_path, variation, fields, revenue, said):
    play = order(tmp_path, variation, **fields)
    [proof] = [proof for proof in play.read().proofs if proof.name == "evidence"]
    assert play.ask("SELECT sum(values['amount']) FROM events_once") == [(revenue,)]
    assert play.ask("SELECT sum(revenue) FROM units_route") == [(revenue,)]
    assert ("4 events without an eventId" in str(proof)) == said
    assert ("at least 4 outcomes without an eventId and a timestamp" in str(proof)) == (revenue == 60)
