"""Cutting a request into steps changes no figure of facts, views, readouts, rules and their queries.

Neither does another spelling of the call fields, nor a zero that is left out of a field with a default.
"""

import random
from contextlib import closing
from functools import partial
from itertools import count
from typing import NamedTuple

import pytest

from contracts.durations import HOUR, SECOND
from contracts.metrics.request_fields import CALL_FIELDS
from contracts.times import to_microseconds
from operations.audit.audit import audit
from operations.results.api import open_lake
from readout.show.unit_words import timeline
from signals.backtest import read_history
from signals.evaluation.recent import RecentEvents
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from signals.rules.route_traffic import RouteTraffic
from sinks.committing.lineage import newest_manifests
from tests.support.lake.auditing import topics_of, wrong
from tests.support.metrics.seeds import meaning_seeds
from tests.support.readout.releases import BEGIN, MINUTE, SOLVED, Play, metric, row
from tests.support.readout.units import read_unit_path
from tests.support.spellings import SPELLINGS
from unit_metrics.views import connect

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

START = to_microseconds(BEGIN)
DAY_S = 86_400


def of_calls(field, aggregate, kind="mean", **more):
    return metric(field, kind, aggregate, "decrease", event="ai_model_call", **more)


METRICS = {
    "cost": of_calls("estimatedCost", "mean"),
    "total_cost": of_calls("estimatedCost", "sum"),
    "first_cost": of_calls("estimatedCost", "first", missing=0),
    "latency": of_calls("latencyMs", "each", "quantile", quantile=0.9),
    "waited": of_calls("latencyMs", "sum"),
    "snake_latency": of_calls("latency_ms", "mean"),
    "retries": metric("retries", "mean", "mean", "decrease", default=0),
    "team_latency": of_calls("latencyMs", "max", where={"plan": "team"}),
    "tokens": of_calls("outputTokens", "last"),
    "refused": of_calls("refused", "each", "proportion"),
}
RATIO = {"kind": "ratio", "numerator": "cost", "denominator": "solved", "goal": "decrease"}
RULES = {f"worse_{name}": {"metric": name, "worseBy": 0.1} for name in [*METRICS, "ratio"]}
RULES |= {f"above_{name}": {"metric": name, "above": 0.5, "window": "2h"} for name in METRICS}


class Step(NamedTuple):
    """Times are in seconds."""

    start: int
    end: int
    cost: int
    refused: bool


def draw_requests(rng, step_pauses, turn_pauses):
    """Yield the unit, the variation and the steps of each request."""
    for number in range(80):
        now = rng.randrange(60, 900)
        for _ in range(rng.randint(1, 3)):
            steps = []
            for _ in range(rng.choice([1, 2, 5])):
                now += rng.choice(step_pauses) if steps else rng.choice(turn_pauses)
                steps.append(Step(now, now := now + rng.randint(1, 30), rng.randint(1, 9), rng.random() < 0.2))
            yield f"u{number}", ("control", "candidate")[number % 2], steps


def as_one_call(steps):
    return [Step(steps[0].start, steps[-1].end, sum(step.cost for step in steps), steps[-1].refused)]


def respell(rng, fields):
    """Return an event's fields with the call fields in any spelling, and without a zero for `retries`."""
    spell = rng.choice([*SPELLINGS.values()])
    spelled = {spell(name) if name in CALL_FIELDS else name: value for name, value in fields.items()}
    return {name: value for name, value in spelled.items() if (name, value) != ("retries", 0)}


def publish(root, requests, identify, rng, write=dict):
    """Return a release with these calls, whose events come in random order, and some of them twice."""
    play = Play(root, metrics={"solved": SOLVED, "ratio": RATIO} | METRICS, rollbackWhen=RULES)
    suffixes = {unit: rng.choice([None, ".call", "#ai_model_call"]) for unit, _, _ in requests}
    events, ids = [], count()
    for number, (unit, variation, calls) in enumerate(requests):
        attributes = {"attributes": {"plan": "team" if len(unit) % 2 else "free"}}
        for call in calls:
            call_id = suffixes[unit] and str(next(ids))
            events.append(("exposures", call.start, unit, variation, {"eventId": call_id, **identify(number)}))
            values = {"latencyMs": 1_000 * (call.end - call.start), "refused": call.refused}
            values |= {"estimatedCost": call.cost / 4, "outputTokens": call.cost, **attributes}
            values |= {"event": "ai_model_call", "eventId": call_id and call_id + suffixes[unit]}
            events.append(("outcomes", call.end, unit, variation, values))
        done = {"event": "done", "solved": number % 3 > 0, "retries": number % 4}
        events.append(("outcomes", calls[-1].end, unit, variation, done))

    events = [(*event, write(fields)) for *event, fields in events]
    events += rng.sample(events, len(events) // 10)
    rng.shuffle(events)
    for topic, second, unit, variation, fields in events:
        if topic == "exposures":
            play.expose(second / DAY_S, unit, variation, **fields)
        else:
            play.send(topic, second / DAY_S, unit, variation, **fields)
    play.work(close=False)

    detectors = detectors_of(play.contract())
    play.in_worker = RecentEvents(play.storage).read(newest_manifests(play.storage), detectors, START)
    play.expose(200 * MINUTE, "much later", "control")
    play.readout = play.read()
    play.in_backtest = read_history(root, detectors, play.contract().version, 0, START + 3 * HOUR).observations
    return play


WAYS = {  # what names the request; the pauses between its steps; the pauses between requests
    "request IDs in one trace": (lambda number: {"userRequestId": f"r{number}", "traceId": "t"}, [0, 70], [0, 2]),
    "a trace per request": (lambda number: {"traceId": f"t{number}"}, [0, 5], [0, 2]),
    "a trace per conversation": (lambda _: {"traceId": "t"}, [0, 5], [6, 60]),
}
SEEDS = meaning_seeds(1)


@pytest.fixture(scope="module", params=[(way, seed) for way in WAYS for seed in SEEDS], ids=str)
def plays(request, tmp_path_factory):
    """Return the same requests, published whole and in steps."""
    way, seed = request.param
    identify, *pauses = WAYS[way]
    rng = random.Random(seed)  # noqa: S311
    requests = [*draw_requests(rng, *pauses)]
    whole = [(unit, variation, as_one_call(steps)) for unit, variation, steps in requests]
    return [
        publish(tmp_path_factory.mktemp("whole"), whole, lambda _: {}, rng),
        publish(tmp_path_factory.mktemp("steps"), requests, identify, rng, partial(respell, rng)),
    ]


@pytest.mark.parametrize("view", ["metrics_route", "units_route", "comparison_route"])
def test_facts_and_views(plays, view):
    whole, steps = (play.ask(f"FROM {view} SELECT unit_id, {', '.join(METRICS)} ORDER BY ALL") for play in plays)
    assert sum(unit[1] is not None for unit in whole) == 80
    assert steps == [*map(pytest.approx, whole)]


def test_the_audit_agrees_with_the_facts(plays):
    _, steps = plays
    assert wrong(audit(steps.storage, topics_of(steps.lab))) == {}


@pytest.mark.parametrize("name", [*METRICS, "ratio"])
def test_the_readout(plays, name):
    whole, steps = (row(play.readout, name) for play in plays)
    assert whole.value > 0
    assert (steps.value, steps.control_value) == pytest.approx((whole.value, whole.control_value))
    assert steps.verdict == whole.verdict


def test_the_export_and_the_unit_command(plays):
    whole, steps = (open_lake(play.root).units("route").sort_by("unit_id").select(METRICS) for play in plays)
    assert steps.to_pylist() == [*map(pytest.approx, whole.to_pylist())]

    whole, steps = ([each.value for each in read_unit_path(play.root, "u11").flags[0].metrics] for play in plays)
    assert steps == pytest.approx(whole)


def figures_of_rules(play):
    """Return what each rule sees of the candidate in a worker, in a backtest, and in its query."""
    figures = {}
    with closing(connect(play.root, flag="route", flag_views=False)) as connection:
        for rule in detectors_of(play.contract()):
            for place, events in (("worker", play.in_worker[rule]), ("backtest", play.in_backtest[rule.name])):
                watches = rule.watch(events, TimeRange(START + 2 * HOUR - 300 * SECOND, START + 2 * HOUR))
                [watch] = [watch for watch in watches if watch.variation == "candidate"]
                if rule.kind == "comparison":
                    watch.since[-1] = START  # the estimated onset may leave few units
                signal = watch.signal(-1)
                numbers = signal.evidence.numbers
                figures[rule.name, place] = next(numbers[key] for key in ("value", "mean", "share") if key in numbers)
            figures[rule.name, "query"] = min(connection.sql(rule.query(signal)).fetchall())[2]
    return figures


def test_rules_and_their_queries(plays):
    whole, steps = map(figures_of_rules, plays)
    assert all(whole.values())
    assert steps == pytest.approx(whole, rel=1e-5)


@pytest.mark.parametrize("harm", ["unusable", "slow", "expensive"])
def test_the_guard_between_tests(plays, harm):
    def ends_and_values(play):
        [guard] = detectors_of(play.contract(rollbackWhen={"gross_harm": {"unusable": True}}))
        history = read_history(play.root, [guard], play.contract().version, 0, START + 3 * HOUR)
        log = RouteTraffic(history.observations[guard.name], START).log(guard.variation_number("candidate"), harm)
        return sorted(zip(log.time, log.value, strict=True))

    whole, steps = map(ends_and_values, plays)
    assert len(whole) > 40
    assert steps == whole


def test_the_readout_says_when_pauses_decide(plays):
    whole, steps = ("publish userRequestId" in str(play.readout.proofs) for play in plays)
    _, in_steps = plays
    has_ids = in_steps.ask("SELECT count(user_request_id) > 0 FROM all_events") == [(True,)]
    assert (whole, steps) == (False, not has_ids)


def test_an_agent_with_smaller_steps_is_shown_to_cost_more(tmp_path):
    cost = METRICS["cost"] | {"margin": "10%"}
    play = Play(tmp_path, metrics={"solved": SOLVED, "cost": cost})
    for day, unit, variation in play.units(0, 1, 400):
        size = play.rng.uniform(0.8, 1.2)
        requests = {"cheap": [0.9], "costly": [0.5] * 5} if variation == "candidate" else {"usual": [1]}
        for request, costs in requests.items():
            for step, step_cost in enumerate(costs):
                time, call = day + step * MINUTE, f"{request} {step}"
                play.expose(time, unit, variation, eventId=call, userRequestId=request, traceId=request)
                values = {"eventId": f"{call}.call", "estimatedCost": size * step_cost}
                play.send("outcomes", time, unit, variation, event="ai_model_call", **values)

    readout = play.read()
    assert row(readout, "cost").verdict == "worse"
    assert {trace.trace_id for trace in readout.traces if trace.variation == "candidate"} == {"costly"}

    [(unit,)] = play.ask("SELECT min(unit_id) FROM facts WHERE variation = 'candidate'")
    lines = timeline(read_unit_path(tmp_path, unit).flags[0])
    assert [line.details.split()[-1] for line in lines if "part of the request" in line.details] == ["costly"] * 5
