"""A relay, a worker, a responder and the pages as real processes. Each has its own way to Kafka and to the bucket."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from itertools import count

from confluent_kafka.admin import AdminClient, NewTopic

from contracts.times import format_time
from operations.dev.starter import StarterFlag
from tests.support.commands import PYTHONPATH, STOP_S, environment
from tests.support.deployment.deployment import Deployment
from tests.support.flag_services.apis import webhook
from tests.support.http_requests import get
from tests.support.lake.faulty_store import faulty_store
from tests.support.ports import free_port

FLAG = "answer"
CLIENTS = ("relay", "worker", "responder")

_SOURCE = """\
topic: {topic}
events:
  - kind: exposure
    set: {{event: answer, flagKey: answer, assignmentUnit: user}}
    fields: {{unitId: user, variation: variation, modelRoute: model, failed: failed, timestamp: at}}
  - kind: outcome
    set: {{event: task_done, flagKey: answer}}
    fields: {{unitId: user, variation: variation, solved: solved, timestamp: at}}
  - kind: outcome
    set: {{event: ai_model_call, flagKey: answer}}
    fields: {{unitId: user, variation: variation, latencyMs: ms, estimatedCost: cost, timestamp: at}}
"""


class GuardedProcesses(ExitStack):
    """An A/B test with the flag file of `evidence init`. All events pass the relay."""

    def __init__(self, broker, gates, minio, home, checkpoint_interval):
        super().__init__()
        self.gates, self.home, self._minio = gates, home, minio
        self.requests_per_second, self.candidate_fails = 4, False
        self.is_candidate_silent = False
        self.processes, self.stores = {}, {}

        StarterFlag(FLAG, "old", "new").save(home / "starter", datetime.now(UTC) - timedelta(hours=1))
        intervals = {"checkpoint_interval": checkpoint_interval, "close_interval": "1h", "session_timeout": "15s"}
        self.deployment = Deployment.make(
            broker.bootstrap,
            home,
            flag=(home / "starter" / f"{FLAG}.yaml").read_text(),
            lake=f"{minio.lake}-{home.name}",
            sources=home / "sources",
            **intervals,
        )
        self._source_topic = f"calls-{self.deployment.settings.group}"
        admin = AdminClient(self.deployment.settings.librdkafka())
        admin.create_topics([NewTopic(self._source_topic, 1)])[self._source_topic].result()
        (home / "sources").mkdir()
        (home / "sources" / "calls.yaml").write_text(_SOURCE.format(topic=self._source_topic))

        self._flagd = home / "flagd.json"
        split = {"fractional": [["control", 50], ["candidate", 50]]}
        variants = {"control": "old", "candidate": "new"}
        flag = {"state": "ENABLED", "variants": variants, "defaultVariant": "control", "targeting": split}
        self._flagd.write_text(json.dumps({"flags": {FLAG: flag}}))
        self._chat = webhook()
        self.port = free_port()

    def __enter__(self):
        chat_url = self.enter_context(self._chat.serving()).replace("http", "json")
        respond = ["respond", "--apply", "--service", "flagd", "--url", str(self._flagd), "--notify", chat_url]
        self._commands = {"worker": ["worker"], "relay": ["relay"], "responder": respond}
        self._commands |= {"second worker": ["worker"], "pages": ["serve", "--port", str(self.port)]}
        for name in self._commands:
            self.stores[name] = self.enter_context(faulty_store(self._minio.endpoint))
        self.callback(self._end)
        for name in (*CLIENTS, "pages"):
            self.start(name)

        stop = threading.Event()
        traffic = threading.Thread(target=self._serve, args=(stop,))
        traffic.start()
        self.callback(traffic.join)
        self.callback(stop.set)
        return self

    def start(self, name):
        settings = self.deployment.settings
        variables = environment(settings) | {"PYTHONPATH": PYTHONPATH, "TMPDIR": str(self.home / f"{name}.tmp")}
        variables |= {"AWS_ENDPOINT_URL": self.stores[name].endpoint, "CHAOS_RULES": str(self.home / "rule-fault")}
        if name in self.gates:
            variables["EVIDENCE_BOOTSTRAP_SERVERS"] = self.gates[name].address
        (self.home / f"{name}.tmp").mkdir(exist_ok=True)

        program = ["tests.support.chaos.child"] if name == "worker" else ["evidence_pipeline"]
        with (self.home / f"{name}.log").open("ab") as log:
            command = [sys.executable, "-m", *program, *self._commands[name]]
            self.processes[name] = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)

    def stop(self, name, how=signal.SIGTERM):
        self.processes[name].send_signal(how)
        self.processes.pop(name).wait(2 * STOP_S)

    # faults

    def break_part(self, part, fault):
        if part == "rules":
            (self.home / "rule-fault").write_text(fault)
        elif fault in {"killed", "hung"}:
            self.processes[part].send_signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        elif fault == "without Kafka":
            self.gates[part].is_closed = True
        else:
            self.stores[part].denies = lambda _method, _path: True

    def deny(self, denies):
        """Deny requests of all processes, by their method and path."""
        for store in self.stores.values():
            store.denies = denies

    def repair(self):
        """End all faults, and start the processes that have ended, as Kubernetes would."""
        (self.home / "rule-fault").unlink(missing_ok=True)
        self.deny(lambda _method, _path: False)
        for gate in self.gates.values():
            gate.is_closed = False
        for name, process in [*self.processes.items()]:
            process.send_signal(signal.SIGCONT)
            if process.poll() is not None:
                self.start(name)

    # what people see

    def is_rolled_back(self):
        return "candidate" not in json.dumps(json.loads(self._flagd.read_text())["flags"][FLAG].get("targeting"))

    @property
    def pages(self):
        """The titles of the notifications about the pipeline. A readout may also tell of the harm, but need not."""
        return [message["title"] for _, _, message in self._chat.changes if message["message"].endswith("/pipeline/")]

    def page(self, path):
        return get(f"http://127.0.0.1:{self.port}/{path}").text

    def health(self):
        """Return the health as the pages have it; nothing while they start."""
        with suppress(OSError, KeyError):
            return json.loads(self.page("api/pipeline"))["health"]
        return {}

    def is_guarded(self):
        health = self.health()
        has_all_links = len(health.get("links", ())) == 4
        return has_all_links and health["status"] == "healthy" and bool(health["flags"][FLAG]["guarded_through"])

    def _serve(self, stop):
        producer, users = self.deployment.producer(), count()
        while not stop.wait(1):
            is_rolled_back = self.is_rolled_back()
            for _ in range(self.requests_per_second):
                user = next(users)
                variation = "candidate" if user % 2 and not is_rolled_back else "control"
                if self.is_candidate_silent and variation == "candidate":
                    continue
                failed = self.candidate_fails and variation == "candidate"
                call = {"user": f"user_{user}", "variation": variation, "at": format_time(time.time_ns() // 1000)}
                call |= {"model": "old" if variation == "control" else "new", "failed": failed, "solved": not failed}
                producer.produce(self._source_topic, json.dumps(call | {"ms": 900, "cost": 0.01}))
            producer.flush(STOP_S)

    def _end(self):
        for name in [*self.processes]:
            self.stop(name, signal.SIGKILL)
        for gate in self.gates.values():
            gate.is_closed = False
