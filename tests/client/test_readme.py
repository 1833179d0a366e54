"""The client's README and reference pages are correct: their code runs, and their tables are complete."""

import inspect
import json
import re
import textwrap
from collections.abc import Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, get_args
from unittest.mock import ANY

import pytest
from growthbook import GrowthBook
from openfeature import api
from yggdrasil_engine.engine import UnleashEngine

from evidence_client import Assignment, DropReason, Evidence, KafkaPublisher, MemoryPublisher, Run, SkipReason
from evidence_client.events import MAX_VALUE_BYTES
from examples.rollback_loop.model_server import DATED, chat, model_server
from tests.support.client.flag_sdks import core, optimizely_sdk, statsig_core, statsig_specs
from tests.support.flag_services.sdks import UNLEASH_STRATEGY
from tests.support.pages import blocks, docs


@pytest.fixture
def readme(checkout: Path) -> str:
    return (checkout / "client" / "README.md").read_text()


@pytest.fixture
def reference() -> str:
    return docs("python-calls", "python-client")


@pytest.fixture
def flag_sdks() -> Iterator[dict[str, Any]]:
    with statsig_core(statsig_specs(100)) as statsig, optimizely_sdk(100) as optimizely:
        yield {"statsig": statsig, "user": core.StatsigUser("conv_98271"), "optimizely": optimizely}


def unleash_sdk() -> SimpleNamespace:
    """Return Unleash's engine with the method of `UnleashClient`, whose package needs outdated dependencies."""
    engine = UnleashEngine()
    flag = {"name": "support_answer_model_route", "enabled": True, "strategies": [UNLEASH_STRATEGY]}
    engine.take_state(json.dumps({"version": 2, "features": [flag]}))
    return SimpleNamespace(get_variant=lambda *arguments: asdict(engine.get_variant(*arguments).variant))


@pytest.mark.slow
@pytest.mark.parametrize("chapter", ["Record a request", "With OpenFeature and flagd"])
def test_each_example_of_the_readme_runs_alone(chapter: str, readme: str, tmp_path, monkeypatch) -> None:
    published = MemoryPublisher()
    monkeypatch.setattr("evidence_client.KafkaPublisher", lambda _: published)
    monkeypatch.chdir(tmp_path)
    for flag in blocks(chapter, "json", readme):
        Path("flagd.json").write_text(flag.text)
    [example] = blocks(chapter, "python", readme)

    with model_server({}) as url:
        monkeypatch.setenv("OPENAI_BASE_URL", url)
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        try:
            exec(example.text, {})  # noqa: S102  # our own page
        finally:
            api.shutdown()

    [exposure] = published.exposures
    model = {"v1": "gpt-4o", "v2": "gpt-4.1"}[exposure["variation"]]
    assert (exposure["flagKey"], exposure["unitId"], exposure["modelRoute"]) == ("answer", "ada", DATED[model])
    call, task = published.outcomes
    assert (call["event"], call["estimatedCost"] > 0) == ("ai_model_call", True)
    assert (task["event"], task["solved"]) == ("task_done", True)


def test_the_code_publishes_what_the_text_says(reference: str, flag_sdks) -> None:
    """All blocks run in their order, with a MemoryPublisher in place of the one for Kafka."""
    calls: list[Any] = []

    def call_model(*arguments: object) -> str:
        calls.append(arguments)
        if len(calls) == 1:
            raise TimeoutError
        return "It left our warehouse on Friday."

    def complete(model: str, **_: object) -> object:
        return chat(model)[0]

    names: dict[str, Any] = {
        "Iterator": Iterator,
        "call_model": call_model,
        "stream_model": lambda _: iter(["It left", " our warehouse"]),
        "openai": SimpleNamespace(chat=SimpleNamespace(completions=SimpleNamespace(create=complete))),
        "Assignment": Assignment,
        "Evidence": Evidence,
        "KafkaPublisher": lambda _: MemoryPublisher(),
        "GrowthBook": GrowthBook,
        "features": {},
        "unleash": unleash_sdk(),
        **flag_sdks,
    }
    for block in re.findall(r"^( *)```python\n(.*?)^ *```$", reference, re.MULTILINE | re.DOTALL):
        exec(textwrap.dedent(block[1]), names)  # noqa: S102  # our own page
        if "def ticket_closed" in block[1]:
            published: MemoryPublisher = names["evidence"]._publisher  # noqa: SLF001  # the page does not keep it
            assignment = Assignment("support_answer_model_route", "conv_1", "candidate", "conversation")
            names["answer"]("Where is my order?", {"modelRoute": "support_model_b"}, assignment)
            names["ticket_closed"](assignment.to_json(), resolved=True, wrong=False)
            [exposure] = published.exposures
            assert (exposure["fallbackUsed"], exposure["modelRoute"]) == (True, "support_model_a")
            assert [each["event"] for each in published.outcomes].count("support_conversation_outcome") == 2
            assert published.guardrails[0]["confirmed"] is True
            reading = names["stream"](
                "Where?", Assignment("support_answer_model_route", "conv_2", "control", "conversation")
            )
            assert next(reading) == "It left"
            reading.close()
            assert [each["unitId"] for each in published.exposures] == ["conv_1", "conv_2"]
            names["chat"]("gpt-4.1", [], assignment)
            assert published.exposures[-1]["modelRoute"] == "gpt-4.1"
            names["with_prompt"]([], assignment)
            assert published.exposures[-1]["promptVersion"] == "answer_v4"
            assert published.exposures[-1]["settings"] == {"reasoningEffort": "high"}
            names["chat"]("our-llama", [], assignment)
            assert published.outcomes[-1]["estimatedCost"] == pytest.approx((0.2 * 100 + 0.6 * 20) / 1_000_000)
    backfill = MemoryPublisher()
    names["publish_past"](backfill, assignment, "gpt-4.1", 1_780_000_000)
    assert [each["timestamp"] for each in backfill.exposures] == ["2026-05-28T20:26:40.000000Z"]

    assert {names["assign"](f"user_{number}").variation for number in range(20)} == {"control", "candidate"}
    api.shutdown()
    names["growthbook"].destroy()
    [tracked] = [outcome for outcome in published.outcomes if outcome["event"] == "ticket_closed"]
    assert tracked["resolved"] is True
    assert set(names["evidence"].counts().skipped) == set()


def test_a_run_publishes_the_two_events_that_are_shown(reference: str) -> None:
    seconds = [0.0]
    start = datetime(2026, 6, 7, 10, tzinfo=UTC).timestamp()
    published = MemoryPublisher()
    evidence = Evidence(published, clock=lambda: start + seconds[0], new_id=lambda: "317c")

    with evidence.run(Assignment("answer", "ada", "v2", "user")) as run:
        seconds[0] = 1.5
        run.answered(chat("gpt-4.1")[0])

    exposure, outcome = (json.loads(block.text) for block in blocks("Measuring a call", "json", reference))
    assert published.exposures == [exposure]
    assert published.outcomes == [outcome | {"latencyMs": ANY}]


def test_every_reason_is_documented(reference: str) -> None:
    def reasons(header: str) -> list[str]:
        table = reference.partition(header)[2].partition("\n\n")[0]
        return re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)

    assert reasons("| dropped as |") == list(get_args(DropReason))
    assert sorted(reasons("| skipped as |")) == sorted(get_args(SkipReason))


def test_the_numbers_in_the_reference_match_the_code(reference: str) -> None:
    publisher = inspect.signature(KafkaPublisher)
    assert f"over {MAX_VALUE_BYTES:,} bytes" in reference
    assert f"`exit_timeout` ({publisher.parameters['exit_timeout'].default:.0f} s)" in reference


def test_the_reference_and_the_docstring_have_the_same_table_of_runs(reference: str) -> None:
    row = re.compile(r"^\| (?:no method|`\w+`.*?) \| (.+) \| (.+) \|$", re.MULTILINE)
    coded = row.findall(str(inspect.getdoc(Run)))
    assert len(coded) == 4
    documented = row.findall(reference)[: len(coded)]
    assert documented == coded
