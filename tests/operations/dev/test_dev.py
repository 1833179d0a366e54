"""The starter flag file, the description of arriving events, and the sample release."""

import json
import socket
import sys
import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest

from contracts.errors import SettingsError
from contracts.flag_files.model_names import model_name_fix
from contracts.flags import ContractBook, load_contract
from contracts.times import to_datetime
from evidence_client import MemoryPublisher
from operations.dev.event_log import EventLog
from operations.dev.sample_release import SampleRelease
from operations.dev.session import DevOptions, DevSession
from operations.dev.starter import StarterFlag
from responder.flag_services.flagd import FlagdFile
from responder.flag_services.rollback import RollbackRequest
from runtime.clock import Clock
from runtime.settings import Settings
from tests.support.commands import run
from tests.support.pipeline.lab import NOON, arrived, exposure, outcome
from tests.support.signals.example import SIGNAL

STARTER = StarterFlag("route", "gpt-4.1", "gpt-5")
NOW = to_datetime(Clock().now())


@pytest.fixture
def contract(tmp_path):
    return STARTER.save(tmp_path, NOW)


def describe(contract, kind, *values):
    records = [arrived(offset, value) for offset, value in enumerate(values)]
    return [*EventLog(ContractBook([contract]), Settings()).describe(kind, records, Clock().now())]


def test_the_generated_flag_file_is_short_live_and_passes_all_checks(contract):
    assert len([line for line in contract.text.splitlines() if line.partition("#")[0].strip()]) <= 32
    assert timedelta() <= NOW - to_datetime(contract.live_since) < timedelta(minutes=1)
    checked = run({}, "contracts", "check", contract.file)
    assert "0 errors, 0 warnings" in checked.stdout


@pytest.mark.parametrize("name", ["route.yaml", "another_name.yml"])
def test_a_flag_that_has_a_file_gets_no_second_file(contract, tmp_path, name):
    file = (tmp_path / "route.yaml").rename(tmp_path / name)
    with pytest.raises(SettingsError, match=f"{name} already exists"):
        StarterFlag("route", "other", "models").save(tmp_path, NOW)
    assert ([*tmp_path.iterdir()], file.read_text()) == ([file], contract.text)


@pytest.mark.parametrize("model", ["4.10", "no", "llama3:8b", 'a "b" #c', "$flag"])
def test_model_names_are_escaped_in_generated_files_and_code(tmp_path, model):
    starter = StarterFlag("team/answer", "gpt-4.1", model)
    assert starter.save(tmp_path, NOW).variations["candidate"].model_route == model
    assert json.dumps(model) in starter.snippet("python")


@pytest.mark.parametrize("control", ["gpt-4o", "claude-haiku-4-5"])
def test_the_printed_code_sends_each_model_to_its_own_sdk(monkeypatch, control):
    calls = []

    def sdk(name):
        creator = SimpleNamespace(create=lambda model, **_: calls.append((model, name)))
        client = SimpleNamespace(messages=creator, chat=SimpleNamespace(completions=creator))
        return SimpleNamespace(**{name: lambda **_: client})

    monkeypatch.setattr("evidence_client.KafkaPublisher", lambda _: MemoryPublisher())
    for name in ("OpenAI", "Anthropic"):
        monkeypatch.setitem(sys.modules, name.lower(), sdk(name))
    for variation in ("control", "candidate"):
        names = {"unit_id": "u", "variation": variation, "messages": []}
        exec(StarterFlag("answer", control, "claude-sonnet-5").snippet("python"), names)  # noqa: S102
    assert calls == [(control, "OpenAI" if control == "gpt-4o" else "Anthropic"), ("claude-sonnet-5", "Anthropic")]


def test_the_printed_code_gives_every_metric_a_value(contract, monkeypatch):
    published = MemoryPublisher()
    monkeypatch.setattr("evidence_client.KafkaPublisher", lambda _: published)
    usage = {"prompt_tokens": 9, "completion_tokens": 9, "cost": 0.042}
    response = {"object": "chat.completion", "model": "gpt-5", "usage": usage, "choices": [{"finish_reason": "stop"}]}
    openai = SimpleNamespace(chat=SimpleNamespace(completions=SimpleNamespace(create=lambda **_: response)))
    options = {}
    sdk = SimpleNamespace(OpenAI=lambda **given: options.update(given) or openai)
    monkeypatch.setitem(sys.modules, "openai", sdk)
    exec(STARTER.snippet("python"), {"unit_id": "u", "variation": "candidate", "messages": []})  # noqa: S102
    assert options == {"timeout": 30, "max_retries": 0}  # with retries, the call would take 92 s
    assert describe(contract, "outcome", *(json.dumps(event).encode() for event in published.outcomes)) == [
        "route: outcome ai_model_call, read by the metrics latency, cost and total_cost.",
        "route: outcome task_done, read by the metrics solved and solved_at_first.",
    ]


def test_the_feedback_of_a_run_without_an_assignment_says_when_it_counts(contract):
    event = {"event": "task_done", "unitId": "u", "solved": True, "attributes": {"evidence.unassigned": "true"}}
    counts = "counts only if an exposure has its request ID"
    assert describe(contract, "outcome", json.dumps(event).encode()) == [
        f"Without a flag: outcome task_done of a run without an assignment, which {counts}."
    ]


def test_a_wrong_event_field_or_model_is_named_once(contract):
    misnamed = outcome("u", 0)
    assert describe(contract, "outcome", misnamed, misnamed, misnamed.replace(b"done", b"task_done")) == [
        "route: outcome done, read by no metric. Metrics read task_done and ai_model_call.",
        "route: outcome task_done, read by no metric. It lacks the field solved.",
    ]
    assert describe(contract, "exposure", exposure("u", 0)) == [
        f"route: exposures of control, answered by a. The flag file expects gpt-4.1. {model_name_fix('a')}"
    ]


def test_repeated_refusals_are_counted_and_name_their_fix(contract):
    first, tenth = describe(contract, "exposure", *[exposure("u", 0, flagKey="rout")] * 99)
    assert first.startswith("Rejected 1 exposure (unknown_flag)")
    assert tenth.startswith("Rejected 10 exposures")
    assert "Correct flagKey" in tenth


def test_the_sample_outage_ends_when_its_flag_is_rolled_back(contract, tmp_path):
    release = SampleRelease(contract, tmp_path / "flagd.json")

    def failures():
        exposures = [json.loads(next(release.request(f"u{n}", NOON, is_outage=True)).value) for n in range(30)]
        return {(event["variation"], event["failed"]) for event in exposures}

    assert failures() == {("control", False), ("candidate", True)}
    signal = SIGNAL.model_copy(update={"time": Clock().now() + 1})
    FlagdFile(tmp_path / "flagd.json").roll_back(RollbackRequest(signal, "control", apply=True, contract=contract))
    assert failures() == {("control", False)}


def test_the_sample_service_reads_the_seeded_split_of_a_later_release(contract, tmp_path):
    release = SampleRelease(contract, tmp_path / "flagd.json")
    split = {"fractional": [{"cat": ["release-1", {"var": "targetingKey"}]}, ["candidate", 100]]}
    release.flagd_file.write_text(json.dumps({"flags": {contract.flag_key: {"targeting": split}}}))
    assert json.loads(next(release.request("ada", NOON, is_outage=False)).value)["variation"] == "candidate"


def test_a_broker_port_that_is_in_use_is_refused(contract, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        options = DevOptions(tmp_path, other.getsockname()[1], 0, traffic=False, responder_options=())
        with pytest.raises(SettingsError, match="choose another --broker-port"):
            DevSession(options, print, threading.Event()).run()


def test_an_exposure_that_is_older_than_its_window_is_named(contract):
    [line] = describe(contract, "exposure", exposure("u", 0, timestamp="2026-01-01T00:00:00Z"))
    assert line.startswith("route: exposures of control, dated 2026-01-01. Their fact window has ended")


@pytest.mark.slow
def test_init_takes_names_and_a_goal(tmp_path):
    options = ["init", "answer", "--control", "a", "--candidate", "b", "--canary", "5%", "--flags", str(tmp_path)]
    assert "two different names" in run({}, *options, "--names", "v1").stderr
    assert '"v2": "b"' in run({}, *options, "--names", "v1, v2", "--goal", "as_good", "--language", "python").stdout
    written = load_contract((tmp_path / "answer.yaml").read_text(), "answer.yaml")
    assert (written.control, written.plan.goal, str(written.metric("solved").margin)) == ("v1", "as_good", "0.03")
    assert "0 errors, 0 warnings" in run({}, "contracts", "check", str(tmp_path)).stdout


@pytest.mark.slow_variations
@pytest.mark.parametrize(
    ("options", "guardrail", "field"),
    [
        (["--candidate", "deepseek-r1:1.5b"], "tokens", "outputTokens"),
        (["--candidate", "ours", "--guardrail", "tokens"], "tokens", "outputTokens"),
        (["--candidate", "qwen3:8b", "--guardrail", "cost"], "cost", "estimatedCost"),
        (["--candidate", "gpt-5"], "cost", "estimatedCost"),
    ],
)
def test_init_guards_tokens_if_a_model_has_no_price(tmp_path, options, guardrail, field):
    run({}, "init", "answer", "--control", "gpt-4.1", "--flags", str(tmp_path), *options)
    written = load_contract((tmp_path / "answer.yaml").read_text(), "answer.yaml", is_new=True)
    assert written.metric(guardrail).role == "guardrail"
    assert {metric.field for metric in written.plain_metrics} == {"solved", "latencyMs", field}


def test_init_prints_the_brokers_of_the_environment(tmp_path):
    options = "init", "answer", "--control", "a", "--candidate", "b", "--language", "python", "--flags", str(tmp_path)
    printed = run({"EVIDENCE_BOOTSTRAP_SERVERS": "kafka.invalid:9093"}, *options).stdout
    assert '{"bootstrap.servers": "kafka.invalid:9093"}' in printed
    assert "evidence dev" not in printed
