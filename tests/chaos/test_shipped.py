"""Two workers, a relay, the responder and the pages run together on Apache Kafka and MinIO, through planted faults."""

import json
import os
import re
import shutil
import signal
import time
from contextlib import suppress
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from signals.store import SignalStore
from sinks.storage import open_storage
from tests.support.chaos.forms import IS_LONG
from tests.support.chaos.shipped import Processes, Product, flag_file
from tests.support.commands import environment, running
from tests.support.deployment.deployment import Deployment
from tests.support.flag_services.apis import webhook
from tests.support.http_requests import get
from tests.support.lake.object_stores import MINIO_MISSING, minio_server
from tests.support.lake.searching import files_with, plain
from tests.support.ports import free_port
from tests.support.requirements import missing
from tests.support.waiting import until

pytestmark = pytest.mark.nightly

if IS_LONG:
    SECONDS, PARTITIONS, RATE, WINDOW = 60 * min(float(os.environ["CHAOS_MINUTES"]), 30), 48, 50, "3m"
    FLAGS = ["unsafe", "falling", "healthy", "healthy2", "healthy3"]
    INTERVALS = {"checkpoint_interval": "60s", "close_interval": "5m", "compact_interval": "5m"}
else:
    SECONDS, PARTITIONS, RATE, WINDOW = 60, 4, 30, "10s"
    FLAGS = ["unsafe", "falling", "healthy"]
    INTERVALS = {"checkpoint_interval": "3s", "close_interval": "15s", "compact_interval": "15s"}

PATIENCE_S = 900 if IS_LONG else 300
SOURCE = "events: [{kind: outcome, set: {event: ticket}, fields: {unitId: user, timestamp: at}}]"
FORGOTTEN = "user_who_left"
TROUBLE = re.compile(" ERROR |Traceback|damaged|is not known|cannot (evaluate|record|be rolled)|checked again")


class Scene:
    """The deployment, and what people do with it."""

    def __init__(self, deployment, chat, chat_url):
        self.deployment = deployment
        self.chat = chat
        self.product = Product(deployment, FLAGS, WINDOW, users=20_000)
        self.product.tickets_topic = topic = f"tickets-{deployment.settings.group}"
        admin = AdminClient(deployment.settings.librdkafka())
        admin.create_topics([NewTopic(topic, 2)])[topic].result()
        until(lambda: topic in admin.list_topics(timeout=60).topics, PATIENCE_S, "the broker's new partitions")
        deployment.settings.sources.mkdir()
        (deployment.settings.sources / "tickets.yaml").write_text(f"topic: {topic}\n{SOURCE}")

        self.port = free_port()
        respond = ["respond", "--apply", "--json", "--service", "flagd", "--url", str(self.product.flagd)]
        self.commands = {
            "worker1": ["worker"],
            "worker2": ["worker"],
            "relay": ["relay"],
            "respond": [*respond, "--verify-for", "5s", "--notify", chat_url.replace("http", "json")],
            "serve": ["serve", "--port", str(self.port)],
        }
        self.processes = Processes(deployment, self.commands)
        self.began = time.monotonic()
        self._viewed_at = self.began

    def until(self, predicate, what):
        """Wait while someone keeps the overview open."""

        def has_happened():
            self.processes.check()
            self.product.check()
            if time.monotonic() - self._viewed_at > 20:
                self._viewed_at = time.monotonic()
                self.overview()
            return predicate() or time.sleep(0.5)

        until(has_happened, PATIENCE_S, what)

    def run_to(self, share):
        self.until(lambda: time.monotonic() - self.began >= share * SECONDS, "the time")

    def overview(self):
        """Return the status of each flag; nothing while the server starts."""
        with suppress(OSError, KeyError):
            rows = json.loads(get(f"http://127.0.0.1:{self.port}/api/overview").text)["flags"]
            assert not TROUBLE.search(str(rows)), rows
            assert "was replaced" not in str(rows), rows
            return [row["status"] for row in rows]
        return []

    def rollbacks(self):
        """Return the flags for which a rollback notification was sent."""
        titles = [message["title"] for _, _, message in self.chat.changes]
        return sorted(title.split()[-1] for title in titles if title.startswith("Rolled back"))

    def logs(self):
        return [line for name in self.commands for line in self.processes.log(name).splitlines()]

    def cached_with(self, text):
        """Return the files in the processes' temporary directories that have a text."""
        found = []
        for folder, _, names in os.walk(self.deployment.home / "temporary"):
            for file in (Path(folder, name) for name in names):
                with suppress(FileNotFoundError):
                    found += [file] * (text.encode() in plain(file.name, file.read_bytes()))
        return found

    def complete(self, *command):
        """Run a command, which must succeed."""
        log = self.deployment.home / f"once-{command[0]}.log"
        with running(environment(self.deployment.settings), *command, log=log) as process:
            self.until(lambda: process.poll() is not None, command[0])
            assert process.returncode == 0, log.read_text()

    def restart(self, name, how):
        self.processes.stop(name, how)
        self.processes.start(name)


@pytest.fixture
def minio(tmp_path, monkeypatch):
    if shutil.which("minio") is None:
        missing(MINIO_MISSING)
    with minio_server(tmp_path / "minio") as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield server


@pytest.fixture
def scene(apache, minio, tmp_path):
    settings = INTERVALS | {"session_timeout": "15s", "allowed_lateness": "5s", "out_of_orderness": "5s"}
    settings |= {"lake": minio.lake, "sources": tmp_path / "sources"}
    flag = flag_file("any", WINDOW)
    deployment = Deployment.make(apache.bootstrap, tmp_path / "home", partitions=PARTITIONS, flag=flag, **settings)
    chat = webhook()
    with chat.serving() as url:
        scene = Scene(deployment, chat, url)
        with scene.processes:
            yield scene


@pytest.mark.timeout(SECONDS + 1_200)
def test_the_shipped_deployment_rolls_back_planted_harm_once_through_restarts_and_an_outage(scene, minio):
    product, storage = scene.product, open_storage(minio.lake)
    for name in scene.commands:
        scene.processes.start(name)
    product.answer("healthy", FORGOTTEN, "control", time.time())

    with product.serving(RATE):
        scene.run_to(0.2)
        scene.until(lambda: scene.cached_with(FORGOTTEN), "the first checkpoints")
        product.falling_back = "falling"
        scene.complete("forget", FORGOTTEN)
        scene.run_to(0.35)

        before_outage = set(scene.logs())
        with minio.paused():
            product.confirm_unsafe_answer("unsafe")
            scene.until(lambda: "unsafe" in scene.rollbacks(), "a rollback without the lake")
            scene.run_to(0.42)
        scene.until(lambda: count_closed(storage) == len(scene.rollbacks()) == 2, "both rollbacks and their records")
        scene.until(lambda: SignalStore(storage).all("unsafe"), "its signal in the lake")
        planted = {line for line in scene.logs() if minio.lake in line and "damaged" not in line} - before_outage

        for step, name in enumerate(["respond", "worker1", "relay", "serve", "worker2"]):
            scene.run_to(0.43 + step / 10)
            scene.restart(name, signal.SIGKILL if name in {"worker1", "serve"} else signal.SIGTERM)
        for work in ("closed through", "files became"):
            scene.until(lambda work=work: any(work in line for line in scene.logs()), work)
        scene.run_to(1)
        scene.until(lambda: scene.overview() == ["ready"] * len(FLAGS), "all readouts")
        assert scene.cached_with(FORGOTTEN) == []

    for name in scene.commands:
        scene.processes.stop(name)
    assert [line for line in scene.logs() if TROUBLE.search(line) and line not in planted] == []
    assert_rolled_back_once(scene, storage, ["falling", "unsafe"])
    assert_complete(scene, storage)


def count_closed(storage):
    return sum(name.endswith(".closed") for name in storage.list("responses"))


def assert_rolled_back_once(scene, storage, harmed):
    assert sorted(scene.product.rolled_back()) == scene.rollbacks() == harmed
    assert len([*scene.deployment.home.glob("flagd.json.*.bak")]) == len(harmed), "each change keeps one copy"
    recorded = SignalStore(storage).all()
    assert sorted(each.flag_key for each in recorded) == harmed
    assert {each.id for each in scene.deployment.signals()} == {each.id for each in recorded}


def assert_complete(scene, storage):
    deployment = scene.deployment
    for command in ("relay", "--stop-at-end"), ("worker", "--stop-at-end"), ("verify",):
        scene.complete(*command)
    assert len({row["event_id"] for row in deployment.rows("unit_events")}) == scene.product.tickets
    assert deployment.rows("facts")
    assert files_with(storage, FORGOTTEN) == []
