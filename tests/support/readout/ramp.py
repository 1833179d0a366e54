"""A release with every kind of metric, for tests that expect the same figures from two ways of reading it."""

import random

import pytest

from tests.support.readout.releases import COST, MINUTE, SOLVED, Play, metric

METRICS = {
    "solved": SOLVED,
    "cost": COST | {"aggregate": "sum", "window": "1d"},
    "calls": metric(None, "mean", "count", "increase", "1d"),
    "slowest": metric("ms", "quantile", "max", "decrease", quantile=0.9),
    "latency": metric("ms", "quantile", "each", "decrease", "1d", quantile=0.9),
    "per_answer": metric("cost", "mean", "each", "decrease", "1d"),
    "per_solved": {"kind": "ratio", "numerator": "cost", "denominator": "solved", "goal": "decrease"},
    "refunds": metric("amount", "mean", "sum", "decrease", "1d", event="refund", missing=0, unit="customer_id"),
}


def played(root, seed, new_play=Play):
    """Return a ramp with units that return, switch, fall back and fail; no worker has read its events."""
    play = new_play(
        root, allocation=None, metrics=METRICS, states=[("canary", 0), ("ab", 1)], attributes=["plan", "customer_id"]
    )
    chance = random.Random(seed)  # noqa: S311 - made-up events
    for day, user, bucket in sorted([*play.visits(60, 0, 6, 1), *play.visits(2_000, 0, 6, 0.05)]):
        variation = "candidate" if bucket < (0.2 if day < 3 else 0.7) else "control"
        ran = {"attributes": {"plan": "ab"[len(user) % 2], "customer_id": f"c{user}"}}
        ran |= {chance.choice(["fallbackUsed", "failed", "cancelled"]): chance.random() < 0.1}
        identity = {"eventId": f"{user} {day}"} if chance.random() < 0.5 else {}
        play.call(day, user, variation, ran=ran, ms=chance.lognormvariate(0, 1), **identity)
        if chance.random() < 0.1:
            play.send("outcomes", day + 5 * MINUTE, f"c{user}", None, event="refund", amount=chance.randrange(9))
    return play


def nearly(value):
    """Return a value whose comparison ignores rounding differences from the order of summation."""
    if isinstance(value, dict):
        return {key: nearly(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(nearly, value))
    return pytest.approx(value, rel=1e-6, abs=1e-9) if isinstance(value, float) else value
