"""Plays the outages: services, model servers, workers, the responder, flagd's file and a chat channel.

Each flag is a copy of that in examples/rollback_loop, with its rules. Times are seconds since the epoch.
"""

import asyncio
import json
import time
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from itertools import count, cycle

from openfeature.contrib.tools.flagd.core import FlagdCore
from openfeature.evaluation_context import EvaluationContext

from benchmarks.speed.outages.services import SERVICES
from contracts.times import record_time
from contracts.wire.columns import KINDS
from examples.rollback_loop.model_server import model_server
from runtime.kafka.topic_reader import KafkaReader, TopicTail
from tests.support import ROOT
from tests.support.chaos.shipped import Processes
from tests.support.deployment.deployment import Deployment
from tests.support.flag_services.apis import webhook

EXAMPLE = ROOT / "examples/rollback_loop"
EXAMPLE_KEY = "answer_model"
CANDIDATE_MODEL = "gpt-4.1"
OUTAGES = {
    "flaky": "40% of its calls get errors",
    "drop": "its connections drop mid-answer",
    "429": "every call fails",
    "hang": "it hangs until the timeout",
    "stall": "it stalls after two words",
    "healthy": "it is healthy",
}
"""Descriptions, by the model server's fault."""

_SHORTENED_IN_TESTS = ("session_timeout", "checkpoint_interval", "close_interval")
_GIVE_UP_S = 420


@dataclass(frozen=True)
class Plan:
    """The traffic, and what differs from the default settings."""

    rate: float = 2
    healthy_s: float = 60
    timeout_s: float = 10
    faults: tuple = tuple(OUTAGES)
    workers: int = 2
    afterwards_s: float = 30
    """How long traffic continues after the last notification, to catch a second one."""
    settings: dict = field(default_factory=dict)
    respond_options: tuple = ()


@dataclass
class Trial:
    """One fault with one client, and what came of it."""

    client: str
    fault: str
    model_url: str = ""
    model_faults: dict = field(default_factory=dict)
    began_at: float = 0
    first_failure_at: float = 0
    changed_at: float = 0
    notified_at: float = 0
    last_candidate_at: float = 0
    rollbacks: int = 0
    notifications: list = field(default_factory=list)

    @property
    def flag_key(self):
        return f"{self.client.lower()}_{self.fault}"

    def problems(self):
        """Yield each way in which the result is wrong."""
        expected = [] if self.fault == "healthy" else [f"Rolled back: candidate of {self.flag_key}"]
        titles = [notification["title"] for notification in self.notifications]
        if titles != expected:
            yield f"{self.flag_key} had the notifications {titles}"
        if self.rollbacks != len(expected) or bool(self.changed_at) != bool(expected):
            yield f"{self.flag_key} was rolled back {self.rollbacks} times"
        if 0 < self.changed_at < self.last_candidate_at:
            yield f"{self.flag_key} served the candidate after its rollback"


def play(bootstrap, home, plan):
    """Return the trials, once each outage has had its notification."""
    trials = [Trial(client, fault) for fault in plan.faults for client in SERVICES]
    deployment = _deploy(bootstrap, home, plan, trials)
    chat = webhook()
    with ExitStack() as stack:
        for trial in trials:
            trial.model_url = stack.enter_context(model_server(trial.model_faults))

        chat_url = stack.enter_context(chat.serving()).replace("http", "json")
        respond = ["respond", "--apply", "--json", "--no-readouts", "--notify", chat_url, *plan.respond_options]
        commands = {f"worker{number}": ["worker"] for number in range(plan.workers)}
        commands["respond"] = [*respond, "--service", "flagd", "--url", str(home / "flagd.json")]
        processes = stack.enter_context(Processes(deployment, commands))
        for name in commands:
            processes.start(name)

        asyncio.run(_serve(deployment, plan, trials, chat))
        processes.check()
        _count_rollbacks(trials, processes.log("respond"))
    _find_first_failures(trials, deployment)
    return trials


def _deploy(bootstrap, home, plan, trials):
    flag_file = (EXAMPLE / f"{EXAMPLE_KEY}.yaml").read_text()
    deployment = Deployment.make(bootstrap, home, flag=flag_file, partitions=2 * plan.workers)
    (home / "flags/route.yaml").unlink()
    for trial in trials:
        (home / f"flags/{trial.flag_key}.yaml").write_text(flag_file.replace(EXAMPLE_KEY, trial.flag_key))

    flag = json.loads((EXAMPLE / "flagd.json").read_text())["flags"][EXAMPLE_KEY]
    (home / "flagd.json").write_text(json.dumps({"flags": {trial.flag_key: flag for trial in trials}}))
    fields = {name: value for name, value in deployment.fields.items() if name not in _SHORTENED_IN_TESTS}
    return Deployment(fields | plan.settings, home, deployment.partitions)


async def _serve(deployment, plan, trials, chat):
    """Send requests to the flags in turn, each for a new conversation."""
    topics = {kind: deployment.topic(kind) for kind in KINDS}
    flagd = _Flagd(deployment.home / "flagd.json")
    async with AsyncExitStack() as stack:
        services = {
            client: await stack.enter_async_context(
                service(deployment.fields["bootstrap_servers"], topics, plan.timeout_s)
            )
            for client, service in SERVICES.items()
        }
        started_at = time.time()
        give_up_at = started_at + plan.healthy_s + _GIVE_UP_S
        for number, trial in zip(count(), cycle(trials)):
            await asyncio.sleep(max(started_at + number / plan.rate / len(trials) - time.time(), 0.002))
            now = time.time()
            if not trial.began_at and now >= started_at + plan.healthy_s:
                trial.began_at = now
                trial.model_faults[CANDIDATE_MODEL] = trial.fault

            unit = f"conversation{number}"
            services[trial.client](trial.flag_key, unit, flagd.evaluate(trial, unit, now), trial.model_url)

            trial.notifications = [body for _, _, body in chat.changes if body["title"].endswith(trial.flag_key)]
            if trial.notifications and not trial.notified_at:
                trial.notified_at = now
            done_at = max(other.notified_at or give_up_at for other in trials if other.fault != "healthy")
            if now > done_at + plan.afterwards_s:
                return


class _Flagd:
    """flagd's own evaluator, on the file that the responder changes."""

    def __init__(self, file):
        self._file = file
        self._text = ""
        self._original = self._flags = json.loads(file.read_text())["flags"]
        self._core = FlagdCore()

    def evaluate(self, trial, unit, now):
        """Return the evaluation for a unit, and note in the trial what it shows."""
        if (text := self._file.read_text()) != self._text:
            self._text = text
            self._flags = json.loads(text)["flags"]
            self._core.set_flags(json.loads(text))
        if not trial.changed_at and self._flags[trial.flag_key] != self._original[trial.flag_key]:
            trial.changed_at = now

        details = self._core.resolve_string_value(trial.flag_key, "", EvaluationContext(unit))
        if details.variant == "candidate":
            trial.last_candidate_at = now
        return details


def _count_rollbacks(trials, log):
    updates = [json.loads(line) for line in log.splitlines() if line.startswith("{")]
    changed = [update["signal"]["flagKey"] for update in updates if update.get("status") == "changed"]
    for trial in trials:
        trial.rollbacks = changed.count(trial.flag_key)


def _find_first_failures(trials, deployment):
    failures = {trial.flag_key: [] for trial in trials}
    for _, records in TopicTail(KafkaReader(deployment.settings), deployment.topic("exposure"), 10**9).read():
        for record in records:
            exposure = json.loads(record.value)
            if exposure["variation"] == "candidate" and (exposure.get("failed") or exposure.get("cancelled")):
                failures[exposure["flagKey"]].append(record_time(record.timestamp) / 1e6)
    for trial in trials:
        trial.first_failure_at = min((at for at in failures[trial.flag_key] if at > trial.began_at), default=0)
