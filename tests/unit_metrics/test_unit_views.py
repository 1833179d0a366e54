# ruff: noqa: S608 - the names in the queries are those of the tests
"""Units and their metrics, as views compute them from the facts and events of a lake."""

import json
import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from contracts.flags import load_contract
from contracts.metrics.aggregates import AGGREGATES
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from sinks.views import connect
from tests.support.metrics import model
from tests.support.pipeline.lab import Lab, exposure, outcome, unit_event


def metric(name, aggregate, window="24h", **more):
    kind = "proportion" if aggregate == "happened" else "mean"
    field = {} if aggregate == "happened" else {"field": "x"}
    of = {"event": "done", "kind": kind, "aggregate": aggregate, "window": window, "goal": "increase", **field, **more}
    return f"    {name}: {json.dumps(of)}\n"


def flag(*metrics):
    variations = "{control: {modelRoute: a}, candidate: {modelRoute: b}}"
    head = f"flag:\n  key: route\n  type: json\n  variations: {variations}\nexperiment:\n  key: e\n  metrics:\n"
    return load_contract(head + "".join(metrics), "route.yaml")


class Lake:
    """A lake that the real decoder, join and checkpoint write."""

    def __init__(self, root, contract):
        self.root, self.storage = root, LocalStorage(root)
        open_lake(self.storage, lambda: "lake")
        self.lab = Lab(contracts=(contract,), lateness=0)
        self.writer = self.lab.writer(self.storage)

    def publish(self, exposures, outcomes, *, close=False):
        self.lab.publish("exposures", *exposures)
        self.lab.publish("outcomes", *outcomes)
        self.lab.read_all(self.writer)
        self.lab.checkpoint(self.writer, close=close, everything=close)

    def use(self, contract):
        """Change the flag file; no event has come under it yet."""
        ContractStore(self.storage).backdate(contract, 0, "here")

    def ask(self, sql):
        with connect(self.root) as connection:
            return connection.execute(sql).fetchall()


OUTCOMES = [
    outcome("u", 1, x=0),
    outcome("u", 2, x=3),
    outcome("u", 2, x=3),  # sent twice: counts once
    outcome("u", 3, x=-1.5),
    outcome("u", 3, x=2),  # at the same time
    outcome("v", 1, x=7),
    outcome("v", 30, x=100),  # after the window
    outcome("w", 1, other=1),
]
EXPOSURES = [exposure(unit, 0) for unit in "uvwz"]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("closed", [True, False])
def test_aggregates_over_events_equal_the_aggregates_in_facts(tmp_path, closed):
    """The second version renames all metrics, so that none is in the facts."""
    lake = Lake(tmp_path, flag(*(metric(f"{name}_", name) for name in AGGREGATES)))
    lake.publish(EXPOSURES, OUTCOMES, close=closed)
    later = [exposure("later", 100)], []
    lake.publish(*later)  # the watermark passes all windows; without a close they stay open
    carried = lake.ask(f"SELECT unit_id, {', '.join(f'{name}_' for name in AGGREGATES)} FROM units_route ORDER BY ALL")
    lake.use(flag(*(metric(f"new_{name}", name) for name in AGGREGATES)))
    asked = lake.ask(f"SELECT unit_id, {', '.join(f'new_{name}' for name in AGGREGATES)} FROM units_route ORDER BY ALL")
    assert asked == carried
    found = {unit: dict(zip(AGGREGATES, values, strict=True)) for unit, *values in asked}
    assert (found["u"]["sum"], found["u"]["count"], found["v"]["last"]) == (3.5, 4, 7)
    assert (found["z"]["sum"], found["z"]["count"], found["z"]["happened"]) == (0, 0, 0)


def test_a_metric_is_known_when_its_own_window_has_ended(tmp_path):
    lake = Lake(
        tmp_path, flag(metric("quick", "max", "1h"), metric("slow", "max", "24h"), metric("none", "sum", missing=0))
    )
    lake.publish(
        [exposure("u", 0), exposure("v", 1.5)], [outcome("u", 0.5, x=4), outcome("v", 1.6, x=5), outcome("u", 2, x=9)]
    )
    assert lake.ask("SELECT unit_id, quick, slow, none, checkpoint FROM units_route ORDER BY 1") == [
        ("u", 4, None, None, None),
        ("v", None, None, None, None),
    ]


def test_units_without_events_get_the_default_value_of_the_metric(tmp_path):
    lake = Lake(tmp_path, flag(metric("refund", "sum", missing=0), metric("rating", "last")))
    lake.publish([exposure("u", 0), exposure("v", 0)], [outcome("u", 1, x=4)], close=True)
    assert lake.ask("SELECT refund, rating FROM units_route ORDER BY unit_id") == [(4, 4), (0, None)]


def test_a_metric_with_a_lengthened_window_has_no_value_for_facts_that_closed_before_its_end(tmp_path):
    lake = Lake(tmp_path, flag(metric("x", "max", "1h")))
    lake.publish([exposure("u", 0)], [outcome("u", 0.5, x=4)], close=True)
    lake.use(flag(metric("x", "max", "24h")))
    assert lake.ask("SELECT x FROM units_route") == [(None,)]


def test_guardrail_events_can_be_measured_as_a_rate(tmp_path):
    lake = Lake(tmp_path, flag(metric("x", "max"), guardrail_rate()))
    reported = {
        "event": "check",
        "flagKey": "route",
        "variation": "control",
        "guardrail": "unsafe",
        "severity": "severe",
    }
    for unit, value in (("u", True), ("v", False)):
        time = (datetime(2026, 6, 7, tzinfo=UTC) + timedelta(hours=1)).isoformat()
        lake.lab.publish(
            "guardrails", json.dumps({**reported, "unitId": unit, "value": value, "timestamp": time}).encode()
        )
    lake.publish([exposure(unit, 0) for unit in "uvw"], [], close=True)
    assert lake.ask("SELECT unit_id, unsafe FROM units_route ORDER BY 1") == [("u", 1), ("v", 0), ("w", 0)]


def guardrail_rate():
    of = {"guardrail": "unsafe", "kind": "proportion", "aggregate": "happened", "window": "24h", "goal": "decrease"}
    return f"    unsafe: {json.dumps(of)}\n"


@pytest.mark.slow
def test_open_units_have_the_same_marks_as_their_later_facts(tmp_path):
    lake = Lake(tmp_path, flag(metric("x", "max")))
    exposures = [
        exposure("fell", 0, fallbackUsed=True),
        exposure("failed", 0, failed=True),
        exposure("drifted", 0, "candidate", modelRoute="c"),
        exposure("both", 0, "candidate"),
        exposure("both", 1),
        exposure("plain", 0, attributes={"plan": "pro"}),
    ]
    lake.publish(exposures, [])
    columns = (
        "unit_id, variation, window_start, answered, fallback, failed, route_drift, crossover, attributes, partition"
    )
    before = lake.ask(f"SELECT {columns} FROM units_route ORDER BY 1")
    lake.lab.checkpoint(lake.writer, close=True, everything=True)
    assert before == lake.ask(f"SELECT {columns} FROM units_route ORDER BY 1")
    assert len(before) == 5


ALONE = [
    unit_event("u", 2, x=6, eventId="1"),
    unit_event("u", 3, x=6, eventId="1"),  # sent again: counts once
    unit_event("u", 1, "opened", x=6, eventId="1"),  # another event with the same ID
    unit_event("u", 4, x=6),
    unit_event("u", 4, x=6),  # without an ID, an identical event is a duplicate
    unit_event("u", 5, x=6, other=1),
    unit_event("u", -0.001, x=6),  # a clock that is 4 seconds behind
    unit_event("u", 30, x=50),  # after the window
    unit_event("v", 1, x=9),
    unit_event("nobody", 1, x=9),
]


@pytest.mark.slow
@pytest.mark.parametrize("closed", [True, False])
def test_an_event_without_a_flag_counts_in_the_window_of_its_unit(tmp_path, closed):
    """Facts omit such an event. In the view, it counts like an event with a flag, however late it arrives."""
    opened = metric("opened", "sum", event="opened")
    lake = Lake(tmp_path, flag(metric("sum", "sum"), metric("mean", "mean"), metric("count", "count", "3h"), opened))
    exposures = [exposure("u", 0), exposure("u", 10, "candidate"), exposure("v", 0, "candidate"), exposure("w", 0)]
    lake.publish(exposures, [outcome("u", 1, x=6)], close=closed)
    lake.publish([exposure("later", 100)], ALONE)
    assert lake.ask("SELECT unit_id, variation, sum, mean, count, opened FROM units_route ORDER BY 1") == [
        ("later", "control", None, None, None, None),
        ("u", "control", 30, 6, 3, 6),
        ("v", "candidate", 9, 9, 1, 0),
        ("w", "control", 0, None, 0, 0),
    ]
    assert lake.ask("SELECT by_unit, unaccounted FROM account WHERE topic = 'outcomes'") == [(len(ALONE), 0)]


@pytest.mark.slow
@pytest.mark.parametrize("alone", [[], ALONE[:1]])
def test_a_metric_may_have_the_name_of_a_column_in_the_query(tmp_path, alone):
    names = ("kind", "event_time", "number", "offset", "values", "event")
    lake = Lake(tmp_path, flag(*(metric(name, "max") for name in names)))
    lake.publish([exposure("u", 0), exposure("later", 100)], [outcome("u", 1, x=6), *alone])
    columns = ", ".join(f'"{name}"' for name in names)
    assert lake.ask(f"SELECT {columns} FROM units_route WHERE unit_id = 'u'") == [(6,) * len(names)]


@pytest.mark.slow
@pytest.mark.parametrize("closed", [True, False])
def test_a_metric_may_use_an_exposure_attribute_as_its_unit(tmp_path, closed):
    """A customer counts once, with its first conversation. Its other conversations have no value."""
    lake = Lake(
        tmp_path,
        flag(
            metric("refunds", "sum", unit="customer_id", missing=0),
            metric("rating", "mean", unit="customer_id"),
            metric("own", "sum"),
        ),
    )
    exposures = [
        exposure("first", 0, attributes={"customer_id": "c1"}),
        exposure("second", 1, "candidate", attributes={"customer_id": "c1"}),
        exposure("other", 0, "candidate", attributes={"customer_id": "c2"}),
        exposure("unknown", 0),
    ]
    lake.publish(exposures, [outcome("first", 1, x=100)], close=closed)
    lake.publish(
        [exposure("later", 100)], [unit_event("c1", 2, x=5), unit_event("c1", 3, x=7), unit_event("c3", 3, x=7)]
    )
    assert lake.ask("SELECT unit_id, refunds, rating, own FROM units_route WHERE unit_id <> 'later' ORDER BY 1") == [
        ("first", 12, 6, 100),
        ("other", 0, None, 0),
        ("second", None, None, 0),
        ("unknown", None, None, 0),
    ]


@dataclass(frozen=True)
class Sent:
    """An outcome of a unit; `alone` if it names no flag."""

    unit: str
    hour: float
    x: int
    alone: bool
    id: str

    def record(self, variation):
        if self.alone:
            return unit_event(self.unit, self.hour, x=self.x, eventId=self.id)
        return outcome(self.unit, self.hour, variation, x=self.x, eventId=self.id)


def computed(sent, begun, hours):
    """Return all aggregates of a unit's events in a window, in plain Python."""
    inside = sorted((each.hour, each.x) for each in sent if -10 <= round((each.hour - begun) * 3600) < hours * 3600)
    values = [x for _, x in inside]
    if not values:
        return {**dict.fromkeys(AGGREGATES), "sum": 0, "count": 0, "happened": 0}
    return {name: model.AGGREGATES[name](values) for name in AGGREGATES}


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_metrics_of_random_streams_match_a_plain_python_model(tmp_path, seed):
    """Some outcomes have no flag, some are duplicates, and some arrive after the facts are written."""
    rng = random.Random(seed)  # noqa: S311 - made-up events
    begun = {f"u{number}": rng.randrange(40) / 4 for number in range(40)}
    variations = {unit: rng.choice(["control", "candidate"]) for unit in begun}
    sent = [
        Sent(
            unit,
            hour + rng.randrange(-20, 110_000) / 3600,
            rng.randrange(-2, 5),
            rng.random() < 0.5,
            f"{unit} {number}",
        )
        for unit, hour in begun.items()
        for number in range(rng.randrange(7))
    ]
    lake = Lake(tmp_path, flag(*(metric(name, name, "6h") for name in AGGREGATES), metric("long", "sum", "24h")))
    records = [each.record(variations[each.unit]) for each in sent]
    again = [each.record("") for each in sent if each.alone and rng.random() < 0.3]
    late = [record for record, each in zip(records, sent, strict=True) if each.alone and rng.random() < 0.5]
    lake.publish(
        [exposure(unit, hour, variations[unit]) for unit, hour in begun.items()],
        [record for record in records if record not in late],
        close=seed > 0,
    )
    lake.publish([exposure("later", 200)], [*late, *again])
    columns = ", ".join(f'"{name}"' for name in AGGREGATES)
    found = {unit: values for unit, *values in lake.ask(f"SELECT unit_id, {columns}, long FROM units_route")}
    del found["later"]
    assert found == {
        unit: [*computed(mine, hour, 6).values(), computed(mine, hour, 24)["sum"]]
        for unit, hour in begun.items()
        for mine in [[each for each in sent if each.unit == unit]]
    }


def with_test_from(hour, window="24h", **more):
    states = f"  states: [{{state: ab, from: 2026-06-07T{hour:02}:00:00Z}}]\n"
    return flag(metric("m", "mean", window, **more), states)


@pytest.mark.slow_variations
@pytest.mark.parametrize("closed", [True, False])
def test_after_a_restart_the_units_are_those_of_the_readout(tmp_path, closed):
    """Some users of the failed attempt return within their first window."""
    lake = Lake(tmp_path, with_test_from(0, minimumWindow="1h"))
    for hour, numbers, value in [(1, range(20), 2), (6, range(10, 30), 8), (9, range(30, 32), 8)]:
        visits = [(f"u{n}", hour + n / 100, ("control", "candidate")[n % 2]) for n in numbers]
        lake.publish([exposure(*visit) for visit in visits], [outcome(*visit, x=value) for visit in visits])
    lake.publish([], [], close=closed)
    lake.use(with_test_from(5, minimumWindow="1h"))

    query = "SELECT variation, count(*), avg(m) FROM {} GROUP BY ALL ORDER BY ALL"
    expected = [("candidate", 11, 8), ("control", 11, 8)]
    assert lake.ask(query.format("units_route")) == lake.ask(query.format("comparison_route")) == expected


@pytest.mark.slow_variations
@pytest.mark.parametrize("view", ["facts", "open_units"])
def test_only_candidates_are_marked_before_the_first_state(tmp_path, view):
    lake = Lake(tmp_path, with_test_from(5))
    lake.publish([exposure("u", 1), exposure("v", 1, "candidate", modelRoute="b")], [], close=view == "facts")
    rows = lake.ask(f"SELECT variation, state, flags FROM {view} ORDER BY ALL")
    assert rows == [("candidate", None, ["wrong_state"]), ("control", "offline", [])]
    assert lake.ask("FROM units_route") == []
