"""From a deploy that changes valid events, through the warning and its printed repair, to the right figures."""

import json
import random
import re
import shlex

import pytest

from contracts.durations import DAY, HOUR, MINUTE
from contracts.times import format_time
from operations.publishing import SyntheticMessage
from runtime.clock import Clock
from signals.store import SignalStore
from sinks.storage import open_storage
from tests.support.deployment.deployment import Deployment
from tests.support.waiting import until

FLAG = """\
flag:
  key: route
  type: string
  variations: {control: gpt-4o, candidate: gpt-4.1}
  assignment: {exclusions: [{plan: enterprise}]}
experiment:
  key: route_test
  allocation: {control: 0.5, candidate: 0.5}
  metrics:
    solved: {event: done, field: solved, kind: proportion, aggregate: last, goal: increase, window: 10m}
    latency: {event: ai_model_call, field: latencyMs, kind: mean, aggregate: mean, goal: decrease, window: 10m}
    revenue: {event: purchase, field: amount, kind: mean, aggregate: sum, goal: increase, window: 10m}
  primaryMetric: solved
  guardrailMetrics: [latency, revenue]
"""
MODELS = {"control": "gpt-4o", "candidate": "gpt-4.1"}
NOW = Clock().now() // MINUTE * MINUTE
START, DEPLOY, FIX = NOW - 2 * DAY, NOW - 10 * HOUR, NOW - 2 * HOUR


def visits(since, until, deploy=None):
    """Yield the events of a user every four minutes. `deploy` changes them from `DEPLOY` on."""
    for time in range(since, until, 4 * MINUTE):
        luck, user = random.Random(time), f"user{time}"  # noqa: S311
        variation = luck.choice([*MODELS])
        flag = {"flagKey": "route", "variation": variation}
        plan = "enterprise" if luck.random() < 0.2 else "free"
        events = {
            "request": flag
            | {
                "event": "asked",
                "assignmentUnit": "user",
                "modelRoute": MODELS[variation],
                "attributes": {"plan": plan},
            },
            "call": flag | {"event": "ai_model_call", "latencyMs": luck.randrange(500, 1_500), "outputTokens": 90},
            "task": flag | {"event": "done", "solved": luck.random() < 0.6},
            "purchase": {"event": "purchase", "amount": luck.randrange(5, 30)},
        }
        if deploy and time >= DEPLOY:
            deploy(**events)
        for name, fields in events.items():
            event = fields | {"unitId": user, "eventId": f"{user}.{name}", "timestamp": format_time(time)}
            kind = "exposure" if name == "request" else "outcome"
            yield SyntheticMessage(kind, user.encode(), json.dumps(event).encode(), Clock().now() // 1000)


def send_seconds(call, **_):
    if call["variation"] == "candidate":
        call["latencyMs"] /= 1_000


DEPLOYS = {
    "event": lambda purchase, **_: purchase.update(event="order"),
    "field": lambda purchase, **_: purchase.update(amount_usd=purchase.pop("amount")),
    "attribute": lambda request, **_: request.update(attributes={"tier": request["attributes"]["plan"]}),
    "seconds": send_seconds,
    "cents": lambda purchase, **_: purchase.update(amount=100 * purchase["amount"]),
}


def make(bootstrap, home):
    return Deployment.make(bootstrap, home, flag=FLAG, allowed_lateness="1m")


def read(deployment):
    ended = deployment.evidence("readout", "route", "--json")
    assert ended.returncode == 0, ended.stderr
    return json.loads(ended.stdout)


def follow(deployment, summary):
    """Do what a warning says."""
    path = deployment.home / "flags" / "route.yaml"
    if command := re.search("run evidence (.+)", summary):
        ended = deployment.evidence(*shlex.split(command[1].replace("TIME_OF_THE_FIX", format_time(FIX))))
        assert ended.returncode == 0, ended.stdout + ended.stderr
    elif edit := re.search(r"write (event: \[.+\]) in each metric that reads (\w+)", summary):
        path.write_text(FLAG.replace(f"event: {edit[2]}", edit[1]))
    else:
        [entry] = re.findall("add (.+) to the flag's exclusions", summary)
        path.write_text(FLAG.replace("exclusions: [", f"exclusions: [{entry}, "))


@pytest.fixture
def healthy_figures(bootstrap, tmp_path):
    deployment = make(bootstrap, tmp_path / "healthy")
    deployment.publish(visits(START, NOW))
    deployment.read_to_end()
    assert deployment.signals() == []
    return read(deployment)["metrics"]


def figures(metrics):
    names = ("name", "units", "control_units", "value", "control_value", "low", "high", "verdict", "chosen_later")
    return [{name: metric[name] for name in names} for metric in metrics]


@pytest.mark.nightly
@pytest.mark.parametrize("deploy", DEPLOYS)
def test_the_printed_repair_gives_the_figures_of_a_lake_without_the_fault(bootstrap, tmp_path, healthy_figures, deploy):
    deployment = make(bootstrap, tmp_path / "home")
    deployment.publish(visits(START, FIX, DEPLOYS[deploy]))
    deployment.read_to_end()
    [warning] = deployment.signals()
    assert (warning.severity, warning.ended) == ("warning", None)
    _, repair = warning.summary.split("if that is a fault, ")
    assert repair in deployment.evidence("readout", "route", "--json").stdout

    deployment.publish(visits(FIX, NOW))
    follow(deployment, warning.summary)
    deployment.with_new_group().read_to_end()
    repaired = read(deployment)
    assert (figures(repaired["metrics"]), repaired["questions"]) == (figures(healthy_figures), [])
    assert [(signal.id, signal.ended is None) for signal in deployment.signals()] == [
        (warning.id, True),
        (warning.id, False),
    ]


def test_a_running_worker_warns_until_the_change_is_acknowledged(bootstrap, tmp_path):
    deployment = make(bootstrap, tmp_path / "home")
    store = SignalStore(open_storage(deployment.settings.lake))
    deployment.publish(visits(DEPLOY - 4 * HOUR, DEPLOY))
    with deployment.worker():
        deployment.publish(visits(DEPLOY, FIX, DEPLOYS["cents"]))
        until(deployment.signals, 120, "the warning")
        [warning] = store.all()
        assert "--scale amount=0.01" in " ".join(deployment.evidence("status").stdout.split())

        assert deployment.evidence("signals", "ack", warning.id[:8], "--why", "yen").returncode == 0
        until(lambda: store.all()[0].ended, 120, "the end of the warning")
    assert read(deployment)["questions"] == []
