"""The parts of a whole deployment: a product's traffic, and the processes that the Kubernetes manifests run."""

import json
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from contracts.times import format_time
from tests.support.commands import STOP_S, environment, running

_FLAG = """\
flag:
  key: {key}
  type: json
  variations:
    control: {{modelRoute: a, promptVersion: p1, retrievalProfile: r1}}
    candidate: {{modelRoute: b, promptVersion: p1, retrievalProfile: r1}}
  assignment: {{unit: user_id}}
  rollback: {{defaultVariation: control}}
experiment:
  key: {key}_test
  allocation: {{control: 0.5, candidate: 0.5}}
  minimumUnits: 1000
  attributes: [plan]
  metrics:
    solved: {{event: answer, field: solved, kind: proportion, aggregate: each, window: {window}, goal: increase}}
    cost: {{event: answer, field: cost, kind: mean, aggregate: each, window: {window}, goal: decrease}}
    latency:
      {{event: answer, field: ms, kind: quantile, quantile: 0.95, aggregate: each, window: {window}, goal: decrease}}
  primaryMetric: solved
  guardrailMetrics: [cost, latency]
  rollbackWhen:
    unsafe: {{guardrails: [unsafe_answer], confirmed: true}}
    fallbacks: {{above: 0.05, window: 15m, minimumUnits: 50}}
    slow: {{metric: latency, above: 6000, window: 15m, minimumUnits: 200}}
    quality: {{metric: solved, worseBy: 0.03}}
    team_plan: {{attribute: plan, segments: [team], metric: solved, worseBy: 0.05, minimumUnits: 200}}
"""


def flag_file(key, window):
    return _FLAG.format(key=key, window=window)


class Product:
    """Serves returning users by the flags in flagd's file. Its events have IDs and traces, as the client's do."""

    def __init__(self, deployment, flags, window, users):
        self.flagd = deployment.home / "flagd.json"
        self.falling_back = None
        """The flag whose candidate falls back in each request."""
        self.tickets_topic = None
        self.tickets = 0
        self._serving = None
        self._flags = flags
        self._users = users
        self._topics = dict(zip(("exposure", "outcome", "guardrail"), deployment.settings.topics, strict=True))
        self._producer = deployment.producer(**{"compression.type": "lz4", "linger.ms": 50})
        self._rng = random.Random(1)  # noqa: S311 - synthetic

        (deployment.settings.flags / "route.yaml").unlink()
        for flag in flags:
            (deployment.settings.flags / f"{flag}.yaml").write_text(flag_file(flag, window))
        split = {"fractional": [["control", 50], ["candidate", 50]]}
        definition = {"state": "ENABLED", "variants": {"control": "a", "candidate": "b"}, "targeting": split}
        self.flagd.write_text(json.dumps({"flags": dict.fromkeys(flags, definition)}))

    def rolled_back(self):
        flags = json.loads(self.flagd.read_text())["flags"]
        return {key for key, flag in flags.items() if "candidate" not in json.dumps(flag.get("targeting"))}

    def serve(self, requests, since, until):
        """Publish requests, evenly between two times in seconds."""
        rolled_back = self.rolled_back()
        for number in range(requests):
            user, flag = int(self._users * self._rng.random() ** 2), self._rng.choice(self._flags)
            variation = "candidate" if user % 2 and flag not in rolled_back else "control"
            at = since + (until - since) * number / requests
            self.answer(flag, f"user_{user}", variation, at, ("free", "team", "enterprise")[user // 2 % 3])
            if self.tickets_topic and self._rng.random() < 0.2:
                self.tickets += 1
                ticket = {"user": f"user_{user}", "at": format_time(round(at * 1e6))}
                self._producer.produce(self.tickets_topic, json.dumps(ticket))
            if len(self._producer) > 50_000:
                self._producer.flush(STOP_S)
        assert self._producer.flush(STOP_S) == 0

    @contextmanager
    def serving(self, rate):
        """Publish so many requests per second during the block."""
        stop = threading.Event()

        def run():
            served_until = time.time()
            while not stop.wait(0.2):
                requests = int((time.time() - served_until) * rate)
                self.serve(requests, served_until, served_until + requests / rate)
                served_until += requests / rate

        with ThreadPoolExecutor(1) as pool:
            self._serving = pool.submit(run)
            try:
                yield
            finally:
                stop.set()
        self.check()

    def check(self):
        """Raise the error that has stopped the traffic, if any."""
        if self._serving is not None and self._serving.done():
            self._serving.result()

    def answer(self, flag, unit, variation, at, plan="free"):
        rng = self._rng
        request = {"flagKey": flag, "unitId": unit, "variation": variation, "traceId": rng.randbytes(16).hex()}
        fell_back = variation == "candidate" and flag == self.falling_back
        model = "b" if variation == "candidate" and not fell_back else "a"
        route = {"modelRoute": model, "promptVersion": "p1", "retrievalProfile": "r1", "fallbackUsed": fell_back}
        self._send("exposure", at, event="ran", assignmentUnit="user", attributes={"plan": plan}, **request, **route)
        values = {"cost": round(rng.lognormvariate(-5, 0.8), 6), "ms": round(rng.lognormvariate(7, 0.5))}
        self._send("outcome", at, event="answer", solved=rng.random() < 0.6, **request, **values)

    def confirm_unsafe_answer(self, flag):
        review = {"guardrail": "unsafe_answer", "value": True, "severity": "severe", "confirmed": True}
        self._send(
            "guardrail", time.time(), event="review", flagKey=flag, unitId="user_1", variation="candidate", **review
        )

    def _send(self, kind, at, **event):
        event |= {"eventId": self._rng.randbytes(16).hex(), "timestamp": format_time(round(at * 1e6))}
        self._producer.produce(self._topics[kind], json.dumps(event), event["unitId"])


class Processes(ExitStack):
    """Commands that run in the background, by name. Each has its own temporary directory, like a pod."""

    def __init__(self, deployment, commands):
        super().__init__()
        self.running = {}
        self._deployment = deployment
        self._commands = commands

    def start(self, name):
        temporary = self._deployment.home / "temporary" / name
        temporary.mkdir(parents=True, exist_ok=True)
        variables = environment(self._deployment.settings) | {"TMPDIR": str(temporary)}
        log = self._deployment.home / f"{name}.log"
        self.running[name] = self.enter_context(running(variables, *self._commands[name], log=log))

    def stop(self, name, how=signal.SIGTERM):
        self.check()
        process = self.running.pop(name)
        process.send_signal(how)
        assert process.wait(STOP_S) == (0 if how == signal.SIGTERM else -how), self.log(name)

    def check(self):
        for name, process in self.running.items():
            assert process.poll() is None, f"{name} has ended:\n{self.log(name)}"

    def log(self, name):
        return (self._deployment.home / f"{name}.log").read_text()
