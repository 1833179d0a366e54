"""The lake is right at any size, also if a kind of event, a field, a flag or a variation is rare, late or gone.

Each stream is read with tiny thresholds. The audit, which has its own model of the join, must accept the lake, and the
views must have the same rows as with the real thresholds.
"""

import json
import os
import random
from collections import Counter

import pytest

from sinks.committing.lineage import open_lake
from sinks.maintenance.forgetting import UnitRemover
from sinks.maintenance.retention import RetentionEnforcer
from sinks.retention_record import RetentionPolicy
from sinks.storage import LocalStorage
from tests.support.join.thresholds import shrink
from tests.support.lake.auditing import audited
from tests.support.pipeline.lab import FLAG, HOUR, NOON, TOPICS, Lab, contract, exposure, outcome
from unit_metrics.views import connect

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

SEEDS = range(*map(int, os.environ.get("THRESHOLD_SEEDS", "0,3").split(",")))
EVENTS = 90

_COST = "    cost: {event: done, field: cost, kind: mean, aggregate: sum, window: 3h, goal: decrease}\n"
_OPEN = "    open: {event: done, where: {status: open}, kind: mean, aggregate: count, window: 3h, goal: decrease}\n"
CONTRACTS = (
    contract(FLAG.replace("24h", "12h") + _COST + _OPEN),
    contract(FLAG.replace("key: route", "key: other").replace("24h", "2h")),
)

EXTRAS = {
    "exposures": [
        {"attributes": {"plan": "pro"}},
        {"segments": ["paid"]},
        {"failed": True, "traceId": "t"},
        {"fallbackUsed": None},
        {"modelRoute": None, "promptVersion": None, "retrievalProfile": None},
        {"modelRoute": "z"},
    ],
    "outcomes": [{"cost": 0.5}, {"tokens": "7"}, {"resolved": None}, {"status": "open"}, {"event": "other"}],
    "guardrails": [{"confirmed": True}, {"severity": "SEVERE"}, {"guardrail": "leak"}],
}
OF_ALL = [{"flagKey": "other"}, {"variation": "candidate"}, {"eventId": "e"}, {"flagKey": "unknown"}]
WITHOUT_FLAG = {"flagKey": None, "variation": None}


def draw_rate(rng):
    """Return how likely something is at each place of a stream: common, rare, starting late or stopping early."""
    turn = rng.randrange(EVENTS)
    return rng.choice(
        [
            lambda _place: 0.5,
            lambda _place: 0.02,
            lambda place: float(place == turn),
            lambda place: 0.9 * (place > turn),
            lambda place: 1.0 * (place < turn),
            lambda _place: 0.0,
        ]
    )


def draw_stream(rng):
    """Yield topic and value of each record. Units return, and some records are hours late or come twice."""
    kinds = {topic: draw_rate(rng) for topic in TOPICS}
    extras = {
        topic: [(extra, draw_rate(rng)) for extra in (*own, *OF_ALL[:3], *[WITHOUT_FLAG] * (topic != "exposures"))]
        for topic, own in EXTRAS.items()
    }
    for place in range(EVENTS):
        topic = rng.choices([*kinds], [0.001 + rate(place) for rate in kinds.values()])[0]
        unit = f"unit-{rng.choice([0, 1, place // 3, place // 3])}"
        hour = max(place - rng.choice([0, 0, 0, 2, 30]), 0)
        event = json.loads((exposure if topic == "exposures" else outcome)(unit, hour))
        if topic == "guardrails":
            event |= {"guardrail": "unsafe", "value": True, "severity": "info"}
        for extra, rate in [*extras[topic], (OF_ALL[3], lambda _place: 0.03)]:
            if rng.random() < rate(place):
                event |= extra
        for _ in range(rng.choice([1, 1, 1, 2])):
            yield topic, json.dumps(event).encode()


def play(seed, lake, *, is_small) -> Lab:
    """Read a stream in many checkpoints, with compactions, retention and a forgotten unit."""
    rng = random.Random(seed)  # noqa: S311
    memory = rng.choice([3_000, 30_000])
    decode_bytes = rng.choice([0, 1_000])
    lab = Lab(storage=LocalStorage(lake), contracts=CONTRACTS, now=NOON + 4 * 24 * HOUR)
    if is_small:
        lab.memory = memory
        lab.decode_bytes = decode_bytes
    open_lake(lab.storage, lambda: "lake")

    writer = lab.writer()
    for topic, value in draw_stream(rng):
        lab.publish(topic, value)
        lab.read(writer, topic)
        if rng.random() < 0.15:
            writer.partition.decode()
            lab.read_all(writer)
            lab.checkpoint(writer, close=rng.random() < 0.6)
        if rng.random() < 0.02:
            lab.compact(writer)
    lab.checkpoint(writer, close=True, everything=rng.random() < 0.3)
    lab.compact(writer)

    if rng.random() < 0.3:
        retention = RetentionEnforcer(
            lab.storage, RetentionPolicy(4 * 24 * HOUR, 4 * 24 * HOUR), clock=lab.clock, new_id=lab.new_id
        )
        while (manifest := retention.expire(writer.base)) is not None:
            writer.base = manifest
    if rng.random() < 0.3:
        UnitRemover(lab.storage, ["unit-1"], clock=lab.clock, new_id=lab.new_id).forget(0)
    return lab


def views(lake):
    """Return the rows of the views, without the values that depend on the number of commits."""
    names = ("facts", "events", "unjoined", "refused", "unit_events", "open_events", "exposures_open", "units_route")
    rows = Counter()
    with connect(lake) as connection:
        for name in names:
            table = connection.sql(f"SELECT COLUMNS(lambda c: c != 'checkpoint') FROM {name}").to_arrow_table()  # noqa: S608
            rows.update((name, repr(_sorted_maps(row))) for row in table.to_pylist())
    return rows


def _sorted_maps(row):
    return {name: sorted(cell) if isinstance(cell, list) else cell for name, cell in row.items()}


@pytest.mark.parametrize("seed", SEEDS)
def test_internal_size_thresholds_do_not_change_results(seed, tmp_path, monkeypatch) -> None:
    play(seed, tmp_path / "real", is_small=False)
    expected = views(tmp_path / "real")

    shrink(random.Random(seed), monkeypatch)  # noqa: S311
    report = audited(play(seed, tmp_path / "small", is_small=True))
    assert report.clean, [*report.lines()]
    assert views(tmp_path / "small") == expected
