"""The Python and the TypeScript client publish the same events for the same requests, with the real SDKs."""

import asyncio
import json
import re
import subprocess
from contextlib import suppress

import openai
import pytest

from benchmarks.speed.outages.play import Plan, play
from contracts.events import Exposure, Outcome
from contracts.wire.columns import KINDS
from evidence_client import Assignment, Evidence, MemoryPublisher, Route
from examples.rollback_loop.model_server import model_server as example_model_server
from tests.support import ROOT
from tests.support.client.scenarios import ERROR, MODEL, SCENARIOS, model_server
from tests.support.client.topics import Topics
from tests.support.deployment.deployment import Deployment
from tests.support.http_requests import get
from tests.support.pages import blocks

PACKAGE = ROOT / "client-ts"
UNIT = {"flagKey": "route", "unitId": "u", "variation": "candidate"}
USUAL = {"assignmentUnit": "user", "modelRoute": MODEL, "promptVersion": "p1", "retrievalProfile": "none"}
FLAG = """\
flag:
  key: route
  type: json
  variations:
    control: {modelRoute: gpt-4.1, promptVersion: p1}
    candidate: {modelRoute: gpt-4.1, promptVersion: p2}
experiment:
  key: test
  metrics:
    solved: {event: done, field: solved, kind: proportion, aggregate: last, window: 1h, goal: increase}
  primaryMetric: solved
"""


def run(*command, cwd=PACKAGE, given=None):
    ended = subprocess.run(command, cwd=cwd, input=given, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.fixture(scope="module")
def url():
    with model_server() as url:
        yield url


@pytest.fixture(scope="module")
def played_in_typescript(node, url):
    services = [{"name": name, "stream": name.endswith("stream"), **each.service} for name, each in SCENARIOS.items()]
    return json.loads(run("node", "test/scenarios.ts", url, given=json.dumps(services)))


async def answer_in_python(evidence, client, *, stream, helper=None, fallback=None, abandons=False, **options):
    messages = [{"role": "user", "content": "a secret question"}]

    async def step(model):
        response = request.answered(await client.chat.completions.create(model=model, messages=messages, stream=stream))
        if not stream:
            return response.choices[0].finish_reason
        reason = None
        async with response:
            async for chunk in response:
                if abandons:
                    break
                reason = reason or chunk.choices[0].finish_reason
        return reason

    with evidence.run(Assignment("route", "u", "candidate", "user", promised=Route(MODEL, "p1")), **options) as request:
        if helper:
            request.used(await client.chat.completions.create(model=helper, messages=messages))
        try:
            while await step(MODEL) == "tool_calls":
                pass
        except openai.APIError:
            if not fallback:
                raise
            request.fell_back(model_route=fallback, prompt_version="p1")
            await step(fallback)


def expected_calls(name, *, sees_retries):
    """Return a scenario's listed calls. The openai package retries once by itself, and hides the first failure."""
    calls = SCENARIOS[name].calls
    if calls is None or sees_retries or ERROR not in calls:
        return calls
    first = calls.index(ERROR)
    calls = calls[:first] + calls[first + 1 :]
    return calls if len(calls) > 1 else None


def describe(call):
    return " ".join(
        filter(None, [call["model"], call.get("helper") and "helper", call.get("ending"), call.get("errorType")])
    )


def assert_published(events, name, *, is_ai_sdk=False):
    # The AI SDK has one class for all HTTP errors, so the status is published.
    exposure, outcome = json.loads(
        json.dumps(events).replace('"500"', '"InternalServerError"') if is_ai_sdk else json.dumps(events)
    )
    Exposure.model_validate_json(json.dumps(exposure))
    Outcome.model_validate_json(json.dumps(outcome))
    calls = outcome.pop("evidence.calls", None)
    assert (calls and [*map(describe, calls)]) == expected_calls(name, sees_retries=is_ai_sdk)
    for total in ("inputTokens", "outputTokens", "estimatedCost") if calls else ():
        assert sum(call.get(total, 0) for call in calls) == pytest.approx(outcome.get(total, 0))
    assert sum(call.get("latencyMs", 0) for call in calls or ()) <= outcome["latencyMs"] + 1
    assert exposure.pop("userRequestId") == outcome.pop("userRequestId") == exposure["eventId"]
    assert outcome.pop("eventId") == exposure.pop("eventId") + ".call"
    assert exposure.pop("timestamp") <= outcome.pop("timestamp")
    assert ("timeToFirstTokenMs" in outcome) == (name.endswith("stream") and "modelCalls" in outcome)
    assert 0 <= outcome.pop("timeToFirstTokenMs", 0) <= outcome.pop("latencyMs")
    usual = {"event": "ai_model_route_exposure", "fallbackUsed": False, **UNIT, **USUAL}
    assert exposure == usual | SCENARIOS[name].exposure
    assert outcome == pytest.approx({"event": "ai_model_call", **UNIT, **SCENARIOS[name].outcome})


@pytest.mark.asyncio
@pytest.mark.parametrize("name", SCENARIOS)
async def test_the_python_client_passes_the_shared_scenarios(url, name):
    published, address = MemoryPublisher(), f"{url}/python/{name}"
    async with openai.AsyncOpenAI(base_url=address, api_key="dummy", max_retries=1) as client:
        service = {"stream": name.endswith("stream"), **SCENARIOS[name].service}
        answering = asyncio.create_task(answer_in_python(Evidence(published), client, **service))
        if (await asyncio.to_thread(get, f"{address}/hangs")).status == 200:
            answering.cancel()
        with suppress(asyncio.CancelledError, openai.APIError):
            await answering
    assert_published([*published.exposures, *published.outcomes], name)


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("service", ["ai", "ai-without-telemetry", "openai", "openai-helpers"])
def test_the_typescript_client_passes_the_shared_scenarios(played_in_typescript, service, name):
    events = played_in_typescript[f"{service}/{name}"]
    if (service, name) == ("openai-helpers", "cut.stream"):  # only the helper throws an error for a missing end
        assert events[0].pop("errorType") == "OpenAIError"
    assert_published(events, name, is_ai_sdk=service.startswith("ai"))


@pytest.mark.parametrize("script", ["lint", "test"])
def test_typescript_passes_its_linter_types_and_own_tests(node, script):
    run("npm", "run", script)


@pytest.mark.nightly
def test_the_packed_typescript_client_works_without_any_other_package(node, tmp_path):
    run("npm", "pack", "--pack-destination", tmp_path)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--offline", *tmp_path.glob("*.tgz"), cwd=tmp_path)
    (tmp_path / "service.ts").write_text("""
        import { type Assignment, Evidence, MemoryPublisher } from "evidence-client";
        const assignment: Assignment = { flagKey: "f", unitId: "u", variation: "v", assignmentUnit: "user" };
        const published = new MemoryPublisher();
        new Evidence(published).run(assignment, (run) => run.executed({ modelRoute: "ours" }));
        console.log(published.exposures[0].modelRoute);
    """)
    run(PACKAGE / "node_modules/.bin/tsc", "--strict", "--module", "nodenext", "service.ts", cwd=tmp_path)
    assert run("node", "service.js", cwd=tmp_path) == "ours\n"
    assert [each.name for each in (tmp_path / "node_modules").glob("[!.]*")] == ["evidence-client"]


@pytest.mark.nightly
def test_a_typescript_agent_that_leaves_requests_unanswered_is_paused(node, url, apache, tmp_path):
    deployment = Deployment.make(apache.bootstrap, tmp_path, flag=FLAG, partitions=3)
    run("node", "test/service.ts", url, apache.bootstrap, json.dumps({kind: deployment.topic(kind) for kind in KINDS}))
    deployment.read_to_end("--close-windows")
    assert deployment.fates() == {"joined": 4 * 240}
    assert {tuple(fact["attributes"]) for fact in deployment.facts()} == {(("plan", "pro"),)}

    readout = json.loads(deployment.evidence("readout", "route", "--json").stdout)
    [failures] = (check["rates"] for check in readout["checks"] if check["name"] == "failure")
    assert (failures, readout["next_step"]) == ({"control": 0, "candidate": 0.25}, "pause")


def test_the_examples_in_the_typescript_readme_compile(node, tmp_path):
    examples = re.findall(r"```ts\n(.*?)```", (PACKAGE / "README.md").read_text(), re.DOTALL)
    (tmp_path / "example.mts").write_text("\n".join(examples))
    (tmp_path / "node_modules").symlink_to(PACKAGE / "node_modules")
    options = {"strict": True, "paths": {"evidence-client": [str(PACKAGE / "src/index.ts")]}}
    project = {"extends": str(PACKAGE / "tsconfig.json"), "compilerOptions": options, "include": ["example.mts"]}
    (tmp_path / "tsconfig.json").write_text(json.dumps(project))
    run(PACKAGE / "node_modules/.bin/tsc", cwd=tmp_path)


@pytest.mark.nightly
def test_the_first_example_in_the_typescript_readme_runs(node, apache, settings_for, tmp_path, monkeypatch):
    topics = Topics(settings_for(apache.bootstrap))
    example, *_ = blocks("", "ts", (PACKAGE / "README.md").read_text())
    code = example.text.replace("127.0.0.1:19092", apache.bootstrap)
    code = code.replace('"evidence-client"', json.dumps(str(PACKAGE / "src/index.ts")))
    code = code.replace("(producer)", f"(producer, {json.dumps({'topics': topics.names})})")
    code = code.replace("openai(", "openai.chat(")  # the stand-in's Responses API lacks fields that the AI SDK needs
    (tmp_path / "example.mts").write_text(code)
    (tmp_path / "node_modules").symlink_to(PACKAGE / "node_modules")
    [flagd] = blocks("With OpenFeature and flagd", "json", (ROOT / "client/README.md").read_text())
    (tmp_path / "flagd.json").write_text(flagd.text)

    with example_model_server({}) as url:
        monkeypatch.setenv("OPENAI_BASE_URL", url)
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        run("node", "example.mts", cwd=tmp_path)

    events = {event["event"]: event for _, _, event in topics.read(4)}
    assert events.keys() == {"ai_model_route_exposure", "ai_model_call", "task_done", "ai_guardrail"}
    exposure = events["ai_model_route_exposure"]
    assert exposure["modelRoute"].startswith({"v1": "gpt-4o", "v2": "gpt-4.1"}[exposure["variation"]])
    assert not exposure.get("failed")


@pytest.mark.nightly
@pytest.mark.slow
def test_each_outage_ends_in_one_rollback_and_one_notification(node, apache, tmp_path):
    hurried = {"settings": {"checkpoint_interval": "5s"}, "respond_options": ("--verify-for", "10s")}
    plan = Plan(rate=3, healthy_s=0, faults=("drop", "stall", "healthy"), workers=1, afterwards_s=0, **hurried)
    assert [problem for trial in play(apache.bootstrap, tmp_path, plan) for problem in trial.problems()] == []
