"""On generated traffic with two flags, other features and a gateway, the tables have the generator's totals."""
# ruff: noqa: S311 - made-up requests

import json
import random
import subprocess
import time
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import pytest

from contracts.flags import load_contract
from evidence_client import Assignment, Evidence, MemoryPublisher
from operations.relay.publisher import encode_event
from runtime.clock import Clock
from tests.support.exported_tables import Exported
from tests.support.pages import ROOT
from tests.support.pipeline.lab import Lab
from tests.support.readout.lakes import joined
from tests.support.relay.records import call_log, message
from tests.support.relay.sources import source

pytestmark = pytest.mark.slow

FLAGS = [
    {"key": "route", "type": "string", "variations": {"control": "large", "candidate": "small"}},
    {"key": "tone", "type": "json", "variations": {name: {"promptVersion": name} for name in ("control", "candidate")}},
]
RUNS = [
    [["route"]],
    [["route", "tone"]],
    [[None, "tone"]],
    [["tone"], ["route"]],
    [[], ["route"]],
    [["tone"], []],
    [[], []],
    [[None]],
    [[]],
    [],
]
"""The flags of a request's nested runs. None gives no assignment. Only the gateway knows a request without a run."""


def plan_requests(count):
    """Yield requests of one or more calls. A call costs as much as it has output tokens, and None is a timeout."""
    chance = random.Random(1)
    for number in range(count):
        runs = chance.choice(RUNS)
        has_flag = any(flag for flags in runs for flag in flags)
        user = f"user_{chance.randrange(count)}" if has_flag or chance.random() < 0.7 else None
        unit = user if has_flag or not runs or chance.random() < 0.7 else None  # else only the gateway knows the user
        model = "large" if has_flag else chance.choice(["large", "summariser"])
        costs = chance.sample(range(1, 500), chance.choice([1, 1, 3]))
        if chance.random() < 0.2:
            costs[-1] = None
        calls = [
            cost and respond(f"c{number}-{step}", model, cost, is_streamed=chance.random() < 0.3)
            for step, cost in enumerate(costs)
        ]
        gateway = chance.choice(["bill", "litellm", None]) if runs else "litellm"
        facts = {"user": user, "costs": costs, "gateway": gateway}
        yield {"id": f"r{number}", "unit": unit, "runs": runs, "model": model, "calls": calls, **facts}


def respond(response_id, model, tokens, *, is_streamed):
    body = {"id": response_id, "model": model, "object": "chat.completion" + ".chunk" * is_streamed}
    usage = {"prompt_tokens": 1000, "completion_tokens": tokens}
    if is_streamed:
        end = {"choices": [{"delta": {}, "finish_reason": "stop"}], "usage": usage}
        return [body | {"choices": [{"delta": {"content": "Yes."}}]}, body | end]
    return body | {"choices": [{"message": {"content": "Yes."}, "finish_reason": "stop"}], "usage": usage}


def play_in_python(requests):
    published = MemoryPublisher()
    evidence = Evidence(published, prices=lambda usage: usage.output_tokens)

    def answer(run, response):
        if response is None:
            run.failed(error := TimeoutError())
            raise error
        list(run.answered(chunk for chunk in response) if isinstance(response, list) else run.answered(response))
        return response

    def play(request, flags, *inner):
        assignments = [flag and Assignment(flag, request["unit"], "control", "user") for flag in flags]
        options = {"user_request_id": request["id"], "unit_id": request["unit"], "model": request["model"]}
        with evidence.run(*[assignments][: len(flags)], **options) as run:
            responses = [play(request, *inner)] if inner else request["calls"]
            return [answer(run, response) for response in responses][-1]

    for request in requests:
        with suppress(TimeoutError):
            play(request, *request["runs"])
    return {"exposures": published.exposures, "outcomes": published.outcomes}


def play_in_typescript(requests):
    command = ["node", "test/traffic.ts"]
    return json.loads(subprocess.check_output(command, cwd=ROOT / "client-ts", input=json.dumps(requests), text=True))


def log_in_gateway(requests):
    """Yield the gateway's events: a bill for each answer, or LiteLLM's log of each call."""
    litellm, now = source("litellm"), time.time()
    for request in requests:
        for step, cost in enumerate(request["costs"]):
            names = {"unitId": request["user"], "userRequestId": request["id"]}
            if request["gateway"] == "bill" and cost:
                names["unitId"] = request["user"] or f"request:{request['id']}"
                usage = {"inputTokens": 1000, "outputTokens": cost, "estimatedCost": cost}
                yield json.dumps({"event": "ai_model_call", "timestamp": now, **names, **usage}).encode()
            elif request["gateway"] == "litellm":
                usage = {"prompt_tokens": cost and 1000, "completion_tokens": cost, "response_cost": cost}
                record = call_log(
                    **usage,
                    litellm_call_id=f"{request['id']}-{step}",
                    model=request["model"],
                    status="success" if cost else "failure",
                    startTime=now + step,
                    endTime=now + step + 0.5,
                    metadata={"requester_metadata": names},
                )
                [event] = litellm.read(message(record)).events
                yield encode_event(event.fields)


@pytest.mark.nightly
@pytest.mark.parametrize("table_format", ["parquet", "delta"])
@pytest.mark.parametrize("client", ["python", "typescript"])
def test_spend_errors_and_users_are_those_of_the_generator(tmp_path, request, client, table_format):
    planned = [*plan_requests(600)]
    recorded = [each for each in planned if each["runs"]]
    if client == "typescript":
        request.getfixturevalue("node")
    events = play_in_python(recorded) if client == "python" else play_in_typescript(recorded)

    lab = Lab(contracts=tuple(load_contract(json.dumps({"flag": flag}), "flag.yaml") for flag in FLAGS))
    for topic, bodies in events.items():
        lab.publish(topic, *(json.dumps(body).encode() for body in bodies))
    lab.publish("outcomes", *log_in_gateway(planned))
    lake = SimpleNamespace(root=joined(tmp_path / "lake", lab))
    exported = Exported(lake, tmp_path / "tables", table_format, Clock())
    exported.run()

    calls = Counter((each["id"], each["model"], cost, not cost) for each in planned for cost in each["costs"])
    assert Counter(exported.ask("SELECT user_request_id, model, cost, failed FROM model_calls")) == calls

    requests = {(each["id"], each["unit"], each["model"], not each["costs"][-1]) for each in planned}
    assert {*exported.ask("SELECT user_request_id, unit_id, model, failed FROM requests")} == requests
    assert exported.ask("FROM requests SELECT flag_key GROUP BY user_request_id, flag_key HAVING count(*) > 1") == []

    for flag in ("route", "tone"):
        spend = exported.ask(
            f"SELECT sum(cost) FROM model_calls WHERE variations['{flag}'] = 'control'"  # noqa: S608
        )
        assert spend == [(sum(spend_of(each, flag) for each in recorded),)]


def spend_of(request, flag):
    """Return what a flag's run has seen of a request's cost. An outer run gets only the last response."""
    *outer, inner = request["runs"]
    costs = request["costs"] if flag in inner else request["costs"][-1:] if outer and flag in outer[0] else []
    return sum(filter(None, costs))
