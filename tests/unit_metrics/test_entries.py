"""Entries match a plain model for closed, open and late events, and for any number of slices."""

import json
import zlib
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import product
from statistics import fmean

import numpy as np
import pytest

from contracts.durations import HOUR
from contracts.flags import ALLOWED_EARLINESS
from contracts.metrics.windows import MetricWindow
from contracts.times import to_microseconds
from tests.support.readout.lakes import BEGIN
from tests.support.readout.releases import MODELS, Play, metric
from tests.support.readout.slicing import slice_finely
from unit_metrics.cohorts.unit_sets import EntrySet
from unit_metrics.cohorts.values import values_of
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.views import read_experiment

pytestmark = pytest.mark.slow

AGGREGATES = {
    "first": lambda values: values[0],
    "last": lambda values: values[-1],
    "sum": sum,
    "max": max,
    "min": min,
    "mean": fmean,
    "any": lambda values: max(values) > 0,
    "all": lambda values: min(values) > 0,
    "each": fmean,
    "count": len,
}
HOURS = {"first": 6, "last": 6, "sum": 2, "max": 2, "min": 6, "mean": 3, "any": 1, "all": 6, "each": 6, "count": 1}
OUTAGE = (24, 30)
SCOPES = {"all": (0, 72), "later": (36, 72), "middle": (12, 48)}
VARIATIONS = ("control", "candidate")


def time_of(hours):
    return to_microseconds(BEGIN) + round(hours * HOUR)


@dataclass(frozen=True)
class Event:
    """An exposure or an outcome, with its fields as they are published."""

    unit: str
    hours: float
    variation: str
    is_call: bool
    fields: dict = field(default_factory=dict)

    @property
    def time(self):
        return time_of(self.hours)

    @property
    def is_offline(self):
        return OUTAGE[0] <= self.hours < OUTAGE[1]

    @property
    def value(self):
        time = (BEGIN + timedelta(hours=self.hours)).isoformat()
        named = {"flagKey": "route", "unitId": self.unit, "variation": self.variation, "timestamp": time}
        return json.dumps(named | self.fields).encode()

    @property
    def checksum(self):
        return int(np.uint32(zlib.crc32(self.value)).view(np.int32))


def draw_events(rng, single_calls):
    """Yield the events of units that return and switch, and of some that come once. Many times are equal."""
    for number in range(40 + single_calls):
        unit = str(number)
        own = rng.choice(VARIATIONS)
        for hours in {*(rng.integers(0, 144, rng.integers(1, 25) if number < 40 else 1) / 2).tolist()}:
            variation = str(own if rng.random() < 0.9 else rng.choice(VARIATIONS))
            call = {
                "event": "call",
                "assignmentUnit": "user",
                "modelRoute": MODELS[variation if rng.random() < 0.9 else "control"],
                "fallbackUsed": bool(rng.random() < 0.1),
                "failed": bool(rng.random() < 0.1),
                "attributes": {"plan": str(rng.integers(3))},
                "segments": ["staff" if rng.random() < 0.1 else "public"],
            }
            yield Event(unit, hours, variation, is_call=True, fields=call)
            for delay in (rng.integers(0, 4, rng.integers(3) if number < 40 or rng.random() < 0.1 else 1) / 2).tolist():
                outcome = {"event": "done"} | ({"v": int(rng.integers(-20, 80))} if rng.random() < 0.8 else {})
                named = variation if rng.random() < 0.9 else str(rng.choice(VARIATIONS))
                yield Event(unit, hours + delay, named, is_call=False, fields=outcome)


def model_entry(events, scope):
    """Return the entry of one unit in a scope, given each of its events once; None if it has none."""
    all_calls = sorted((event for event in events if event.is_call), key=lambda call: call.time)
    calls = [call for call in all_calls if not call.is_offline]
    eligible = [call for call in calls if scope[0] <= call.hours < scope[1] and "staff" not in call.fields["segments"]]
    if not eligible:
        return None
    opener = eligible[0]
    end = opener.time + max(HOURS.values()) * HOUR
    within = [call for call in calls if opener.time <= call.time < end]
    met = {call.variation for call in calls if call.time < end}

    def is_from_outage(outcome):
        before = [call for call in all_calls if call.time - ALLOWED_EARLINESS <= outcome.time]
        return outcome.is_offline or (before[-1].is_offline and before[-1].time <= outcome.time)

    def fell_back(call):
        is_other_model = call.fields["modelRoute"] != MODELS[call.variation]
        return call.fields["fallbackUsed"] or (is_other_model and not call.fields["failed"])

    def ran_candidate(call):
        if call.variation == "candidate" and call.fields["fallbackUsed"]:
            return False
        if call.fields["failed"]:
            return call.variation == "candidate"
        return call.fields["modelRoute"] == MODELS["candidate"]

    outcomes = [each for each in events if not each.is_call and opener.time <= each.time < end]
    outcomes = sorted((each for each in outcomes if not is_from_outage(each)), key=lambda e: (e.time, e.checksum))
    entry = {
        "variation": opener.variation,
        "entered_at": opener.time,
        "plan": opener.fields["attributes"]["plan"],
        "requests": len(within),
        "unanswered": sum(call.fields["failed"] for call in within),
        "fallbacks": sum(map(fell_back, within)),
        "crossover": any(call.variation != opener.variation for call in within),
        "active_seconds": (within[-1].time - opener.time) // 1_000_000,
        "ran": pytest.approx(100 * fmean(map(ran_candidate, within)), abs=0.5),
        "answered": bool(outcomes),
        "variation_mismatch": any(outcome.variation not in met for outcome in outcomes),
    }
    for name, aggregate in AGGREGATES.items():
        read = [each for each in outcomes if each.variation in met and each.hours < opener.hours + HOURS[name]]
        values = [each.fields["v"] for each in read if "v" in each.fields]
        entry[name] = pytest.approx(float(aggregate(values))) if values or name in {"count", "sum"} else None
        if name == "each":
            entry["singles"] = sorted(values) or None
        if name == "sum":
            entry["lacking"] = pytest.approx(1 - len(values) / len(read)) if read else 0
            entry["events"] = len(read)
            entry["answers"] = sum(
                not call.fields["failed"] and call.hours < opener.hours + HOURS[name] for call in within
            )
    return entry


def rows_of(blocks, contract, scope):
    """Yield the ID and the entry of each unit in a scope, as the model has them."""
    for block, variation in product(blocks, VARIATIONS):
        group = block.group(variation, scope)
        plans = group.attribute("plan")
        names = ("entered_at", "requests", "unanswered", "fallbacks", "crossover", "active_seconds", "answered")
        columns = {name: group[name] for name in (*names, "variation_mismatch")}
        columns["ran"] = group.route_percentages("candidate", contract.window)
        columns["lacking"] = group.metric_column("sum", "_lacking")
        columns |= {
            "events": group.metric_column("sum", "_events"),
            "answers": group.answers(MetricWindow.fixed(HOURS["sum"] * HOUR)),
        }
        columns |= {each.name: values_of(group, each, np.ones(len(group), bool)).means for each in contract.all_metrics}
        singles = group.metric_column("each", "_calls").to_pylist()
        for row, unit in enumerate(group["unit_id"].to_pylist()):
            cells = {name: None if np.isnan(column[row]) else column[row].item() for name, column in columns.items()}
            cells["singles"] = singles[row] and sorted(singles[row])
            yield unit, {"variation": variation, "plan": plans.values[plans.codes[row]], **cells}


@pytest.mark.nightly
@pytest.mark.parametrize(("seed", "calls_per_slice", "single_calls"), [(0, 10**6, 0), (1, 100, 0), (2, 1_000, 2_000)])
def test_entries_match_the_reference_model(tmp_path, monkeypatch, seed, calls_per_slice, single_calls):
    slice_finely(monkeypatch, calls_per_slice)
    rng = np.random.default_rng(seed)
    play = Play(
        tmp_path,
        states=[("ab", 0), ("offline", OUTAGE[0] / 24), ("ab", OUTAGE[1] / 24)],
        exclusions=["staff"],
        metrics={name: metric("v", "mean", name, "increase", f"{hours}h") for name, hours in HOURS.items()},
        primaryMetric="last",
        guardrailMetrics=[],
    )
    events = [*{event.value: event for event in draw_events(rng, single_calls)}.values()]

    # Some events come late and some twice. Windows are closed before the rest comes.
    sent = [*events, *(event for event in events if rng.random() < 0.1)]
    is_early = [(event.hours < 48 or single_calls > 0) and rng.random() < 0.95 for event in sent]
    for is_first_half in (True, False):
        for event in (event for event, early in zip(sent, is_early, strict=True) if early == is_first_half):
            play.lab.publish("exposures" if event.is_call else "outcomes", event.value)
        play.work(close=is_first_half)

    scopes = {name: [TimeSpan(*map(time_of, hours))] for name, hours in SCOPES.items()}

    def read(reader, experiment):
        entries = EntrySet.read(reader, experiment, EntryQuery(scopes, VARIATIONS, attributes=["plan"], with_ids=True))
        return experiment, [*entries.map_blocks(lambda block: block)]

    experiment, entries = read_experiment(tmp_path, "route", read)

    by_unit = {}
    for event in events:
        by_unit.setdefault(event.unit, []).append(event)

    for name, scope in SCOPES.items():
        expected = {unit: model_entry(own, scope) for unit, own in by_unit.items()}
        assert dict(rows_of(entries, experiment.contract, name)) == {unit: row for unit, row in expected.items() if row}


def test_simultaneous_outcomes_have_a_stable_unbiased_order(tmp_path):
    play = Play(tmp_path)
    for day, unit, variation in play.units(0, 0.01, 400):
        play.expose(day, unit, variation)
        for solved in (True, False):
            play.send("outcomes", day, unit, variation, event="done", solved=solved)
    play.expose(1, "later", "control")

    play.work(close=False)
    queries = ["SELECT sum(solved) FROM units_route", "SELECT sum(solved) FROM comparison_route"]
    [solved] = {play.ask(query)[0][0] for query in queries}
    assert 160 < solved < 240

    play.work()
    assert {play.ask(query)[0][0] for query in [*queries, "SELECT sum(solved) FROM metrics_route"]} == {solved}
