"""Candidates and guardrails that several tests of the readout use."""

from tests.support.readout.releases import COST, SOLVED, Play


def guarded(root, **metrics):
    return Play(root, metrics={"solved": SOLVED, "cost": COST, **metrics}, guardrailMetrics=["cost", *metrics])


def better(play, days=5, count=2_000):
    """Yield the time, ID and variation of units, and the chance that each is solved."""
    for day, unit, variation in play.units(0, days, count):
        yield day, unit, variation, 0.7 if variation == "candidate" else 0.5


UNSAFE = {
    "guardrail": "unsafe",
    "kind": "proportion",
    "aggregate": "any",
    "missing": 0,
    "window": "1h",
    "goal": "decrease",
    "margin": 0.05,
}


def check(play, day, unit, variation, *, is_unsafe):
    play.send(
        "guardrails", day, unit, variation, event="review", guardrail="unsafe", value=bool(is_unsafe), severity="info"
    )
