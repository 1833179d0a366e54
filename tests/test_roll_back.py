"""examples/roll_back*.py roll back flags of a local stand-in service."""

import importlib.util
import json
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import pytest
from confluent_kafka import Producer

from signals.signal import SIGNALS_TOPIC
from tests.mock_brokers import mock_brokers
from tests.operations.respond.doubles import DOUBLES
from tests.signals.test_signal import SIGNAL

ROOT: Final = Path(__file__).parents[1]
SCRIPT: Final = ROOT / "examples" / "roll_back.py"
FLAG_PATH: Final = f"/api/v1/envs/staging/feature-flags/{SIGNAL.flag_key}"
DEADLINE_S: Final = 60
LONG_AGO: Final = "2026-01-01T00:00:00.000Z"


@dataclass
class FlagService:
    """Answers GET with what `answers` has for the path, and keeps all other requests."""

    answers: dict[str, Any]
    away: int = 0
    """How many requests to answer with 503 first."""
    changes: list[tuple[str, str, Any]] = field(default_factory=list)
    """Method, path and JSON."""
    tokens: set[str | None] = field(default_factory=set)
    url: str = ""

    @contextmanager
    def serving(self) -> Iterator["FlagService"]:
        service = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self._answer(service.answers.get(self.path))

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"] or 0))
                if not service.away:
                    service.changes.append((self.command, self.path, json.loads(body or "null")))
                self._answer({"success": True})

            do_PATCH = do_POST  # noqa: N815 - the server calls it

            def _answer(self, body: object) -> None:
                service.tokens.add(self.headers["Authorization"])
                if service.away:
                    service.away -= 1
                    body, status = "Service Unavailable", 503
                else:
                    status = 404 if body is None else 200
                self.send_response(status)
                self.send_header("Content-Type", "application/json")
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            def log_message(self, *_: object) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            self.url = f"http://127.0.0.1:{server.server_port}"
            try:
                yield self
            finally:
                server.shutdown()


def featbit(changed: str = LONG_AGO, away: int = 0) -> FlagService:
    flag = {"updatedAt": changed, "variations": [{"id": "f1", "name": "fallback", "value": "{}"}]}
    return FlagService({FLAG_PATH: {"success": True, "data": flag}}, away)


def test_a_severe_signal_rolls_back_once_and_only_with_apply() -> None:
    """The flag service is away at first; the program does not end, and tries again."""
    now = time.time_ns() // 1_000
    severe = SIGNAL.model_copy(update={"time": now - 30_000_000})
    others: dict[str, dict[str, Any]] = {
        "warning": {"severity": "warning"},
        "segment": {"segment": "plan=enterprise"},
        "old": {"time": now - 2 * 3_600_000_000},
        "fallback": {"variation": "fallback"},
        "deleted": {"flag_key": "deleted"},
    }
    signals = [severe.model_copy(update={"id": name} | each).to_bytes() for name, each in others.items()]
    over = json.loads(severe.model_copy(update={"id": "over"}).to_bytes())
    signals += [json.dumps(each).encode() for each in (over, over | {"ended": over["time"]})]
    signals += [severe.to_bytes()] * 2
    with (
        mock_brokers([SIGNALS_TOPIC], [], 0) as bootstrap,
        featbit().serving() as untouched,
        featbit(away=3).serving() as service,
    ):
        producer = Producer({"bootstrap.servers": bootstrap})
        for signal in signals:
            producer.produce(SIGNALS_TOPIC, signal, severe.flag_key)
        assert producer.flush(DEADLINE_S) == 0
        with started(bootstrap, untouched) as dry_run, started(bootstrap, service, "--apply") as real:
            said, done = ({}, {})
            for output, answers in ((dry_run, said), (real, done)):
                while len(answers) < len(others) + 1:
                    _, name, answer = next(output).strip().split(" ", 2)
                    if not answer.startswith("is tried again"):
                        answers[name] = answer
    skipped = dict.fromkeys(["warning", "segment", "old"], "left to people") | {
        "fallback": "left to people: fallback itself does harm; switch the feature off",
        "deleted": "left to people: the flag service answers 404 Not Found",
    }
    assert said.pop(severe.id).startswith(
        f"left to people: run with --apply to send: PATCH {untouched.url}{FLAG_PATH} ["
    )
    assert done.pop(severe.id) == "rolled back"
    assert said == done == skipped
    served = [{"id": "f1", "rollout": [0, 1], "exptRollout": 1}]
    assert service.changes == [
        ("PATCH", FLAG_PATH, [{"op": "replace", "path": "/fallthrough/variations", "value": served}])
    ]
    assert (untouched.changes, service.tokens) == ([], {"token"})


@contextmanager
def started(bootstrap: str, service: FlagService, *options: str) -> Iterator[Iterator[str]]:
    """Run the example; give the lines that it prints."""
    own = {"EVIDENCE_BOOTSTRAP_SERVERS": bootstrap, "FEATBIT_URL": service.url, "FEATBIT_ENVIRONMENT": "staging"}
    command = [sys.executable, str(SCRIPT), *options]
    environment = os.environ | own | {"FEATBIT_TOKEN": "token"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        try:
            yield iter(process.stdout)
        finally:
            process.kill()


@pytest.fixture
def example(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Give the example as a module that was started with --apply."""
    monkeypatch.setattr(sys, "argv", ["roll_back.py", "--apply"])
    for name, value in {"FLAGS_TOKEN": "token", "FLAGSMITH_ENVIRONMENT": "e", "FEATBIT_TOKEN": "token"}.items():
        monkeypatch.setenv(name, value)
    spec = importlib.util.spec_from_file_location("roll_back", SCRIPT)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    monkeypatch.setitem(sys.modules, "roll_back", module)
    return module


def signal(**changes: Any) -> dict[str, Any]:
    """Return a signal of this minute, as JSON values."""
    now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
    return json.loads(SIGNAL.to_bytes()) | {"time": now, **changes}


def test_a_restart_is_not_undone(example: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FEATBIT_ENVIRONMENT", "staging")
    with featbit(changed="2999-01-01T00:00:00.1234567Z").serving() as service:
        monkeypatch.setenv("FEATBIT_URL", service.url)
        assert example.handle(signal(), example.featbit) == "left to people: the flag was changed after the signal"
    assert service.changes == []


def test_a_webhook_gets_the_signal(example: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    sent = signal()
    with FlagService({}).serving() as service:
        monkeypatch.setenv("ROLLBACK_WEBHOOK", f"{service.url}/hook")
        assert example.handle(sent, example.webhook) == "rolled back"
    assert service.changes == [("POST", "/hook", sent)]


@pytest.mark.parametrize("name", ["launchdarkly", "growthbook", "unleash", "flagsmith"])
def test_the_programs_for_other_services_switch_the_flag_off(example, monkeypatch, name) -> None:
    double = DOUBLES[name](LONG_AGO)
    assert run_program(example, monkeypatch, name, double) == "rolled back"
    assert double.changes == [double.expected]


@pytest.mark.parametrize("name", ["launchdarkly", "growthbook"])
def test_the_programs_for_other_services_undo_no_restart(example, monkeypatch, name) -> None:
    double = DOUBLES[name]("2999-01-01T00:00:00Z")
    assert run_program(example, monkeypatch, name, double) == "left to people: the flag was changed after the signal"
    assert double.changes == []


def run_program(example, monkeypatch, name, double):
    programs = []
    monkeypatch.setenv("FLAGSMITH_ENVIRONMENT", "production")
    monkeypatch.setattr(example, "run", programs.append)
    with double.serving() as url:
        program = SCRIPT.with_name(f"roll_back_{name}.py").read_text()
        exec(re.sub(r"https://[\w.]+", url, program), {})  # noqa: S102
        return example.handle(signal(flagKey="a/b"), programs[0])
