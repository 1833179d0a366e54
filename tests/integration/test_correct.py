"""`evidence correct` with real topics: a deploy has sent costs in cents, from 10:05 to 10:25."""

import json
import shlex

import duckdb
import pytest

from contracts.durations import HOUR, MINUTE
from contracts.times import format_time, parse_time_range
from operations.publishing import SyntheticMessage
from runtime.clock import Clock
from sinks.correction_ledger import read_corrections
from sinks.storage import open_storage
from tests.support.commands import environment, running
from tests.support.deployment.deployment import Deployment
from tests.support.pages import Terminal, docs, exchanges, rehearse
from tests.support.waiting import until

FLAG = """\
flag:
  key: answer
  type: string
  variations: {control: gpt-4o, candidate: gpt-4.1}
experiment:
  key: answer_test
  owner: ai_platform
  allocation: {control: 0.5, candidate: 0.5}
  metrics:
    cost: {event: ai_model_call, field: estimatedCost, kind: mean, aggregate: sum, goal: decrease, window: 10m}
  primaryMetric: cost
  rollbackWhen:
    spending: {metric: cost, worseBy: 50%}
"""
MODELS = {"control": "gpt-4o", "candidate": "gpt-4.1"}
BEGAN, ENDED = parse_time_range("10:05", "10:25", Clock().now())
CENTS = ["correct", "--since", format_time(BEGAN), "--until", format_time(ENDED), "--scale", "estimatedCost=0.01"]
CENTS += ["--why", "cents"]


def requests(since, until, count, *, has_fault=True):
    """Yield the events of requests that two flags have assigned. Each costs $0.015, in two calls."""
    for time in range(since, until, (until - since) // count):
        factor = 100 if has_fault and BEGAN <= time < ENDED else 1
        variation = [*MODELS][time // ((until - since) // count) % 2]
        costs = [round(cost * factor, 6) for cost in (0.005, 0.01)]
        calls = [{"model": MODELS[variation], "estimatedCost": cost} for cost in costs]
        for flag, unit in (("answer", f"user{time}"), ("search", f"chat{time}")):
            event = {"flagKey": flag, "unitId": unit, "variation": variation, "timestamp": format_time(time)}
            event["userRequestId"] = f"r{time}"
            exposure = {
                "event": "asked",
                "eventId": f"r{time}",
                "assignmentUnit": "user",
                "modelRoute": MODELS[variation],
            }
            call = {"event": "ai_model_call", "eventId": f"r{time}.call", "latencyMs": 900, "evidence.calls": calls}
            call["estimatedCost"] = round(sum(costs), 6)
            for kind, fields in (("exposure", exposure), ("outcome", call)):
                yield SyntheticMessage(kind, unit.encode(), json.dumps(event | fields).encode(), Clock().now() // 1000)


def deploy_two_flags(bootstrap, home):
    deployment = Deployment.make(bootstrap, home, flag=FLAG, max_future="1d", allowed_lateness="1m")
    (home / "flags" / "search.yaml").write_text(FLAG.replace("answer", "search"))
    return deployment


def run_json(deployment, *arguments, code=0):
    ended = deployment.evidence(*arguments, "--json")
    assert ended.returncode == code, ended.stdout + ended.stderr
    return json.loads(ended.stdout)


def read_results(deployment):
    """Export the tables, and return their figures and those of the readouts."""
    tables = deployment.home / "tables"
    run_json(deployment, "export", "tables", "--to", str(tables))
    results = {flag: run_json(deployment, "readout", flag)["metrics"] for flag in ("answer", "search")}
    for table in ("model_calls", "requests", "unit_metrics", "record_problems"):
        rows = duckdb.read_parquet(f"{tables}/{table}/**/*.parquet")
        results[table] = rows.order("ALL").fetchall()
    return results


def test_the_repair_on_the_page_works(bootstrap, tmp_path):
    deployment = deploy_two_flags(bootstrap, tmp_path / "home")
    deployment.publish(requests(BEGAN - 5 * MINUTE, ENDED + 5 * MINUTE, 60))
    deployment.read_to_end()

    rehearse(Terminal(tmp_path, environment(deployment.settings)), exchanges("Repair wrong numbers", docs("operating")))
    deployment.read_to_end()
    spend = """SELECT round(sum("values"['estimatedCost']), 9) AS spend FROM events_once WHERE flag_key = 'answer'"""
    assert run_json(deployment, "query", spend) == {"spend": 0.9}

    # the history has the options for an undo
    _, options = deployment.evidence("dlq", "history").stdout.split("corrected  80  cents  ")
    assert run_json(deployment, "correct", *shlex.split(options), "--undo")["sent"] == 80
    assert run_json(deployment, "correct", *shlex.split(options), "--why", "too soon", code=4)["sent"] == 0


@pytest.mark.nightly
def test_tables_and_readouts_equal_those_of_a_lake_without_the_fault(bootstrap, tmp_path):
    repaired, healthy = (deploy_two_flags(bootstrap, tmp_path / name) for name in ("repaired", "healthy"))
    for deployment in (repaired, healthy):  # half of the wrong outcomes' windows close
        deployment.publish(requests(BEGAN - HOUR, ENDED + 2 * MINUTE, 820, has_fault=deployment is repaired))
        deployment.read_to_end()
    assert read_results(repaired) != read_results(healthy)

    assert run_json(repaired, *CENTS)["sent"] == 400
    assert run_json(repaired, *CENTS)["sent"] == 0
    repaired.read_to_end()
    assert read_results(repaired) == read_results(healthy)

    repaired.read_to_end("--close-windows")
    assert repaired.fates().keys() == {"joined", "late", "duplicate"}
    assert repaired.letters() == []
    warned = {(signal.flag_key, signal.severity, signal.rule) for signal in repaired.signals()}
    assert warned == {(flag, "warning", "scale:ai_model_call.estimatedCost") for flag in ("search", "answer")}
    assert healthy.signals() == []
    assert repaired.evidence("verify").returncode == 0


@pytest.mark.nightly
def test_a_killed_command_scales_each_outcome_once(bootstrap, tmp_path):
    deployment = deploy_two_flags(bootstrap, tmp_path / "home")
    deployment.publish(requests(BEGAN, ENDED, 20_000))
    deployment.read_to_end()

    lake = open_storage(deployment.settings.lake)
    with running(environment(deployment.settings), *CENTS, log=tmp_path / "log"):
        until(lambda: len(lake.list("replays")) >= 3, 120, "the second batch")
    assert read_corrections(lake)[0].outcomes < 40_000

    run_json(deployment, *CENTS)
    deployment.read_to_end()
    costs = """SELECT "values"['estimatedCost'] AS cost, count(*) AS outcomes FROM events_once
               WHERE kind = 'outcome' GROUP BY ALL"""
    assert run_json(deployment, "query", costs) == {"cost": 0.015, "outcomes": 40_000}
