"""`model_calls` has each call and each known cost once, whatever the number of flags."""
# ruff: noqa: S311 - made-up events

import gc
import json
import math
import os
import random
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

from contracts.flags import Route, load_contract
from contracts.wire.markers import VERSION_MARKER
from export.hours import backlog
from export.index.links import MAX_REQUEST_HOURS
from export.rows import shares
from export.rows.calls import Calls
from export.rows.listed_calls import read_listed
from export.rows.request_rules import RequestRules
from sinks.committing.contract_store import ContractStore
from tests.support.exported_tables import Exported
from tests.support.readout.releases import Play, at

pytestmark = pytest.mark.slow

SECOND, HOUR = 1 / 86400, 1 / 24
TONE = {
    "key": "tone",
    "type": "json",
    "variations": {name: {"promptVersion": name} for name in ("control", "candidate")},
}
"""A second flag, which plans no model."""


class Service:
    """Publishes calls under the flags `route` and `tone`, and reads the exported tables."""

    def __init__(self, folder, table_format="parquet", **fields):
        self.play = Play(folder / "lake", **fields)
        tone = load_contract(json.dumps({"flag": TONE}), "tone.yaml")
        ContractStore(self.play.storage).backdate(tone, 1, "here")
        self.play.lab.contracts += (tone,)
        self.exported = Exported(self.play, folder / "tables", table_format)

    def attempt(self, day, request, *, unit="ada", flag="route", **more):
        self.play.expose(day, unit, "candidate", flagKey=flag, userRequestId=request, **more)

    def bill(self, day, request, cost, *, unit="ada", flag="route", **more):
        named = {"flagKey": flag, "variation": "candidate"} if flag else {}
        fields = {"event": "ai_model_call", "userRequestId": request, "estimatedCost": cost, **named, **more}
        known = {name: value for name, value in fields.items() if value is not None}
        self.play.lab.publish("outcomes", json.dumps({"unitId": unit, "timestamp": iso(day), **known}).encode())
        self.play.now = max(self.play.now, day)

    def ask(self, sql, *, close=False):
        self.play.work(close=close)
        self.exported.export.daily.sweep()
        self.exported.round()
        return self.exported.ask(sql, "model_calls", "requests")


def iso(day):
    return at(day).isoformat(timespec="milliseconds")


@pytest.fixture
def service(tmp_path):
    return Service(tmp_path)


def listed(*calls):
    return {"evidence.calls": [*calls]}


@pytest.mark.nightly
def test_the_calls_of_an_hour_are_freed_without_a_garbage_collection(service):
    service.attempt(1, "r")
    service.bill(1 + SECOND, "r", 10)
    gc.collect()
    gc.disable()
    try:
        assert service.ask("SELECT cost FROM model_calls") == [(10,)]
        assert not any(type(kept) is Calls for kept in gc.get_objects())
    finally:
        gc.enable()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("calls", "starts"),
    [
        ([{"latencyMs": 1000}, {"latencyMs": 2000}, {"latencyMs": 500}], [0, 1000, 3000]),
        ([{}, {}], [0, 0]),
        ([{"latencyMs": 4000}] * 3, [0, 1000, 1000]),  # at the same time
        ([{"latencyMs": 100}, {"startMs": 2000, "latencyMs": 500}, {}], [0, 2000, 2500]),
        ([{"startMs": -5, "latencyMs": -1}, {"startMs": 1e300}], [0, 3_599_999]),
    ],
    ids=str,
)
def test_a_listed_call_has_its_own_start_and_latency(service, calls, starts):
    for request in "rs":
        service.attempt(1, request, eventId=request)
        service.bill(1 + 5 * SECOND, request, None, eventId=f"{request}.call", **listed(*calls))
    rows = service.ask("SELECT epoch_us(called_at) // 1000, latency_ms FROM model_calls ORDER BY event_id, step")
    began = at(1).timestamp() * 1000
    assert rows == [(began + start, call.get("latencyMs")) for start, call in zip(starts, calls, strict=True)] * 2


def test_a_listed_call_has_its_own_model_cost_and_cause_once_for_two_flags(service):
    calls = listed(
        {"model": "embed", "helper": True, "estimatedCost": 1},
        {"model": "gpt-5", "ending": "failed", "errorType": "429"},
        {"model": "gpt-4.1-2025-04-14", "estimatedCost": 9, "cachedInputTokens": 30},
    )
    for flag, unit in (("tone", "a session"), ("route", "ada")):
        service.attempt(1, "r", unit=unit, flag=flag, eventId="e", attributes={flag: "kept"})
        service.bill(1 + SECOND, "r", 10, unit=unit, flag=flag, eventId="e.call", **calls)

    columns = "step, model, is_helper, ending, failed, error_type, cached_input_tokens, cost"
    assert service.ask(f"SELECT {columns} FROM model_calls ORDER BY step") == [  # noqa: S608
        (1, "embed", True, "answered", False, None, None, 1),
        (2, "gpt-5", False, "failed", True, "429", None, None),
        (3, "gpt-4.1", False, "answered", False, None, 30, 9),
    ]
    assert service.ask("SELECT DISTINCT unit_id, variations, attributes FROM model_calls") == [
        ("ada", {"route": "candidate", "tone": "candidate"}, {"route": "kept", "tone": "kept"})
    ]
    assert service.ask("SELECT model_calls, cost FROM requests") == [(3, 10)] * 2


@pytest.mark.nightly
def test_a_request_has_no_total_if_a_part_is_unknown(service):
    usage = {"outputTokens": 5}
    stories = {
        "a cache hit": [({}, {"estimatedCost": 0, "modelCalls": 0})],
        "a failure": [({"failed": True}, None), ({}, {"estimatedCost": 2})],
        "a failure with usage": [({"failed": True}, usage), ({}, {"estimatedCost": 2})],
        "a lost outcome": [({}, None), ({}, {"estimatedCost": 2})],
        "a whole request": [({}, {"estimatedCost": 2, "latencyMs": 30_000}), ({}, None)],
        "an unpriced step": [({}, usage), ({}, {"estimatedCost": 2})],
    }
    for name, attempts in stories.items():
        for number, (ran, values) in enumerate(attempts):
            service.attempt(1 + 9 * number * SECOND, "r", unit=name, eventId=f"e{number}", **ran)
            if values:
                service.bill(1 + 30 * SECOND, "r", None, unit=name, eventId=f"e{number}.call", **values)

    totals = service.ask("SELECT cost, model_calls FROM requests ORDER BY unit_id")
    assert totals == [(0, 0), (2, 2), (None, 2), (None, 2), (2, 2), (None, 2)]
    assert service.ask("SELECT count(*), sum(cost) FROM model_calls") == [(10, 10)]


@pytest.mark.nightly
def test_a_request_has_its_cause_its_first_token_and_the_ending_abandoned(service):
    service.attempt(1, "failed", failed=True, errorType="Timeout")
    service.attempt(2, "left", failed=True, errorType="429")
    service.attempt(2 + 2 * SECOND, "left")
    service.bill(2 + 3 * SECOND, "left", 1, abandoned=True, timeToFirstTokenMs=300)
    service.attempt(3, "cart")
    service.play.send("outcomes", 3 + SECOND, "ada", "candidate", event="cart", abandoned=True, userRequestId="cart")
    assert service.ask("SELECT ending, error_type, time_to_first_token_ms FROM requests ORDER BY requested_at") == [
        ("failed", "Timeout", None),
        ("abandoned", None, 2300),
        ("usable", None, None),
    ]
    endings = [("failed", "Timeout"), ("failed", "429"), ("abandoned", None), ("answered", None)]
    assert service.ask("SELECT ending, error_type FROM model_calls ORDER BY called_at") == endings


@pytest.mark.nightly
def test_the_model_is_the_one_that_ran_and_pinned_dates_stay_apart(tmp_path):
    routes = {
        "control": {"modelRoute": "gpt-4o-2024-08-06"},
        "third": {"modelRoute": "gpt-4o-2024-11-20"},
        "candidate": {"modelRoute": "router", "models": ["cache", "gpt-5", "gpt-5-mini"]},
    }
    service = Service(tmp_path, routes=routes)
    names = {
        "none": "gpt-5",
        "openai/gpt-5-mini-2025-08-07": "gpt-5-mini",
        "gpt-4o-2024-08-06": "gpt-4o-2024-08-06",
        "azure/gpt-4o-2024-11-20": "gpt-4o-2024-11-20",
        "claude-sonnet-4-20250514": "claude-sonnet-4",
    }
    for number, reported in enumerate(names):
        for flag in ("route", "tone"):
            service.attempt(1 + number * SECOND, reported, flag=flag, modelRoute=reported)
    service.attempt(2, "router", modelRoute="router", failed=True)
    names["router"] = "gpt-5"
    assert dict(service.ask("SELECT user_request_id, model FROM model_calls")) == names
    assert dict(service.ask("SELECT user_request_id, model FROM requests WHERE planned_model = 'router'")) == names


@pytest.mark.nightly
def test_parallel_calls_and_other_units_with_the_same_id_stay_apart(service):
    for unit, flags, cost in (("ada", ["route", "tone"], 1), ("ada", ["route", "tone"], 10), ("bob", ["route"], 100)):
        for flag in flags:
            service.attempt(1, "1", unit=unit, flag=flag, eventId=f"{cost} {flag}")
            service.bill(1 + SECOND, "1", cost, unit=unit, flag=flag, eventId=f"{cost} {flag}.call")
    rows = service.ask("SELECT unit_id, cardinality(variations), cost FROM model_calls ORDER BY cost")
    assert rows == [("ada", 2, 1), ("ada", 2, 10), ("bob", 1, 100)]


@pytest.mark.nightly
def test_an_outcome_is_a_call_of_its_own_until_any_flag_has_its_attempt(service):
    rows = "SELECT hour(called_at), cardinality(variations), cost FROM model_calls ORDER BY cost"
    service.attempt(1, "other")
    for flag in ("route", "tone"):
        service.bill(1 + 5 * HOUR, "r", 3, flag=flag, eventId="e.call")
    service.bill(1 + SECOND, None, 4, flag=None)
    assert service.ask(rows) == [(5, 2, 3), (0, 0, 4), (0, 1, None)]
    service.attempt(1 + HOUR, "r", flag="tone", eventId="e")
    assert service.ask(rows) == [(1, 1, 3), (0, 0, 4), (0, 1, None)]


@pytest.mark.nightly
def test_a_correction_brings_its_own_list_and_its_total_counts(service):
    def correct(version, cost, **more):
        service.bill(1 + 9 * HOUR * version, None, cost, eventId="e.call", **{VERSION_MARKER: version}, **more)
        return service.ask("SELECT cost FROM model_calls ORDER BY step")

    calls = listed({"estimatedCost": 1}, {"estimatedCost": 2})
    for flag in ("route", "tone"):
        service.attempt(1, "r", flag=flag, eventId="e")
        service.bill(1 + SECOND, "r", 3, flag=flag, eventId="e.call", **calls)
    assert correct(1, 6, **calls) == [(2,), (4,)]
    assert correct(2, 7) == [(7,)]


@pytest.mark.parametrize(
    ("prices", "total", "costs"),
    [
        ([9, 1], 5, [4.5, 0.5]),
        ([9, 1], 0, [0, 0]),
        ([8, None], 4, [4, None]),
        ([None, 1], 10, [9, 1]),
        ([0, 0], 3, [0, 3]),
        ([9, None], math.nan, [9, None]),
        ([], 0, []),
    ],
    ids=str,
)
def test_a_list_is_fitted_to_its_total_without_a_negative_cost(prices, total, costs):
    text = json.dumps([{"estimatedCost": price} for price in prices])
    _, calls = read_listed(pa.array([text]), np.array([total], float))
    assert calls["cost"].to_pylist() == costs


@pytest.mark.nightly
def test_a_helper_without_a_name_is_not_booked_on_the_planned_model(service):
    service.attempt(1, "r", eventId="e")
    service.bill(1 + SECOND, "r", None, eventId="e.call", **listed({"helper": True, "ending": "failed"}, {}))
    assert service.ask("SELECT model, failed FROM model_calls ORDER BY step") == [(None, True), ("gpt-4.1", False)]


@pytest.mark.parametrize(
    ("control", "candidate", "reported", "name"),
    [
        ("gpt-4o-2024-08-06", "azure/gpt-4o-2024-08-06", "gpt-4o-2024-08-06", "azure/gpt-4o-2024-08-06"),
        ("openai/gpt-5", "openrouter/openai/gpt-5", "openai/gpt-5", "openrouter/openai/gpt-5"),
        ("azure/gpt-5", "gpt-5", "azure/gpt-5", "azure/gpt-5"),
        ("gpt-4o-2024-08-06", "gpt-4o", "gpt-4o-2024-08-06", "gpt-4o-2024-08-06"),
    ],
)
def test_a_variation_keeps_its_provider_if_the_response_omits_it(control, candidate, reported, name):
    rules = RequestRules(None, {"control": [Route(control)], "candidate": [Route(candidate)]}, frozenset(), {})
    assert (rules.model_name("control", reported), rules.model_name("candidate", reported)) == (control, name)


@pytest.mark.nightly
def test_the_bills_of_a_probe_that_always_sends_one_id_go_by_time(service):
    for hour in range(MAX_REQUEST_HOURS + 1):
        service.attempt(3 * hour * HOUR + SECOND, "always")
        service.bill(3 * hour * HOUR + 2 * SECOND, "always", hour)
    assert service.ask("SELECT cost FROM model_calls ORDER BY called_at") == [(hour,) for hour in range(hour + 1)]
    service.attempt(3 * (hour + 1) * HOUR, "always")
    service.bill(3 * (hour + 1) * HOUR + SECOND, "always", 1)
    service.play.work(close=False)
    assert len([name for name in service.exported.round() if name.startswith("model_calls")]) == 1


def draw_request(chance, service, number):
    """Return the steps that publish a request in any order, and its cost after all of them."""
    request, start = f"r{number}", 1 + chance.randrange(6) * HOUR - 2 * SECOND
    user = chance.choice(["ada", "bob"])
    units = {"route": user, "tone": chance.choice([user, f"session of {user}"])}
    flags = chance.choice([["route"], ["route", "tone"]])
    steps, total = [], 0
    for attempt in range(chance.randint(1, 2)):
        day, cost = start + attempt * chance.choice([3 * SECOND, 4 * HOUR]), chance.randrange(1, 100)
        form = chance.choice(["client", "gateway", "without a flag"])
        billed_at = day + chance.choice([SECOND, 60 * SECOND, 5 * HOUR, 1.2])
        name = f"{request} {attempt}"
        corrected = chance.choice([None, None, cost + 100])
        total += corrected or cost
        for flag in flags:
            event_id = name if form == "client" else f"{name} {flag}"
            steps.append(partial(service.attempt, day, request, unit=units[flag], flag=flag, eventId=event_id))
            if form == "without a flag" and flag == "tone":
                continue
            bill = partial(
                service.bill,
                unit=units[flag],
                flag=None if form == "without a flag" else flag,
                eventId=f"{name}.call" if form == "client" else f"bill {event_id}",
            )
            steps.append(partial(bill, billed_at, request, cost))
            if corrected:
                steps.append(
                    partial(
                        bill, billed_at + chance.choice([0, SECOND, 0.4]), request, corrected, **{VERSION_MARKER: 1}
                    )
                )
    return steps, (request, attempt + 1, len(flags), total)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(int(os.environ.get("HYPOTHESIS_EXAMPLES", "20")) // 10))
def test_kept_calls_equal_a_new_export_and_end_with_the_true_costs(tmp_path, seed, monkeypatch):
    monkeypatch.setattr("export.rows.shares.RECORDS_PER_SHARE", 8)
    monkeypatch.setattr(backlog, "RECORDS_PER_QUERY", 20)
    chance = random.Random(seed)
    service = Service(tmp_path, ("parquet", "delta")[seed % 2])
    drawn = [draw_request(chance, service, number) for number in range(12)]
    steps = [step for of_request, _ in drawn for step in of_request]
    chance.shuffle(steps)

    rows = "SELECT model_calls::TEXT FROM model_calls UNION ALL SELECT requests::TEXT FROM requests ORDER BY 1"
    for number, step in enumerate(steps, 1):
        step()
        if number % 6 == 0:
            kept = service.ask(rows, close=chance.random() < 0.3)
            new = service.exported.anew(tmp_path / f"new {number}")
            new.export.daily.sweep()
            new.round()
            assert kept == new.ask(rows, "model_calls", "requests")

    totals = "SELECT user_request_id, count(*), max(cardinality(variations)), sum(cost) FROM model_calls GROUP BY 1"
    truth = {total for _, total in drawn}
    assert {*service.ask(totals)} == truth
    costs = service.ask("SELECT user_request_id, cost FROM requests WHERE flag_key = 'route'")
    assert {*costs} == {(request, cost) for request, *_, cost in truth}


def test_a_call_has_its_prompt_version_and_the_parts_of_its_tokens(service):
    parts = {"reasoningTokens": 30, "cacheWriteTokens": 50}
    service.attempt(1, "r", eventId="e", promptVersion="v2", flag="tone")
    service.attempt(1, "r", eventId="e", promptVersion="none")
    service.bill(1 + SECOND, "r", 1, eventId="e.call", **parts)
    service.attempt(2, "s", eventId="f", promptVersion="v3")
    service.bill(2 + SECOND, "s", 1, eventId="f.call", **parts, **listed({"helper": True}, parts))
    query = "SELECT prompt_version, reasoning_tokens, cache_write_tokens FROM model_calls ORDER BY called_at, step"
    assert service.ask(query) == [("v2", 30, 50), ("v3", None, None), ("v3", 30, 50)]


@pytest.mark.parametrize("records_per_share", [1_000_000, 4])
def test_an_abandoned_stream_gets_the_mean_of_its_model_and_hour(service, monkeypatch, records_per_share):
    monkeypatch.setattr(shares, "RECORDS_PER_SHARE", records_per_share)
    abandoned = {"model": "a", "ending": "abandoned"}
    helper = {"model": "a", "helper": True, "estimatedCost": 1}
    for number, (request, model, cost, more) in enumerate([
        ("cheap", "a", 1, {}),
        ("dear", "a", 4, listed({"model": "a", "estimatedCost": 3}, helper)),
        ("left", "a", None, {"abandoned": True}),
        ("left in a list", "a", None, listed(abandoned)),
        ("left and billed", "a", None, listed(abandoned)),
        ("left with a cost", "a", 9, {"abandoned": True}),
        ("left alone", "b", None, {"abandoned": True}),
        ("unpriced", "a", None, {"outputTokens": 5}),
    ]):  # fmt: skip
        service.attempt(1 + number * SECOND, request, eventId=request, modelRoute=model)
        service.bill(1 + number * SECOND, request, cost, eventId=f"{request}.call", **more)
    service.bill(1 + 9 * SECOND, "left and billed", 2, flag=None)
    service.attempt(1 + HOUR, "later", modelRoute="a")
    service.bill(1 + HOUR, "later", 100)

    assert service.ask("SELECT user_request_id, cost FROM model_calls WHERE cost_is_estimated ORDER BY 1") == [
        ("left", 2),
        ("left in a list", 2),
    ]
    assert service.ask("SELECT sum(cost) FROM model_calls") == [(120,)]
    assert service.ask("SELECT sum(cost) FROM requests") == [(116,)]
