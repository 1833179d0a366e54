"""Every process works on one lake during a release. The lake is then restored, and a marked user is forgotten."""

import json
import re
import shlex
import shutil
import time
from contextlib import contextmanager
from urllib.request import urlopen

import pytest

from contracts.durations import DAY
from contracts.times import format_time
from operations.publishing import SyntheticMessage
from sinks.folders import Folder
from tests.support import ROOT
from tests.support.commands import environment, run, run_here, running
from tests.support.deployment.deployment import Deployment
from tests.support.flag_services.splits import FLAGS
from tests.support.lake.folder_rules import FOLDER_RULES
from tests.support.lake.searching import plain
from tests.support.pipeline.lab import TOPICS
from tests.support.rehearsal import Rehearsal
from tests.support.relay.deployment import Relayed
from tests.support.waiting import until

USER = "marked_4711"
GUARDS = """\
  attributes: [invited_by]
  offlineGate: {correct: {goal: increase, margin: 0.5}}
  rollbackWhen: {unsafe: {guardrails: [unsafe_answer]}}
"""
TICKETS = """\
events:
  - kind: outcome
    set: {event: done}
    fields: {unitId: user, timestamp: at, solved: solved}
"""


class ReleaseOnKafka(Rehearsal):
    """A rehearsal whose events reach the lake through Kafka and `evidence worker`."""

    def __init__(self, deployment, flag):
        shutil.rmtree(deployment.settings.flags)
        super().__init__(deployment.home, flag, "canary: 50%, test: 14d", now=time.time_ns() // 1000 - 2 * DAY)
        self.deployment = deployment
        self._unsent = []

    def publish(self, topic, value):
        super().publish(topic, value)
        if topic in TOPICS:
            unit = json.loads(value)["unitId"]
            self._unsent.append(SyntheticMessage(TOPICS[topic], unit.encode(), value, time.time_ns() // 1_000_000))

    def emit(self, topic, unit, **fields):
        event = {"flagKey": self.flag.key, "unitId": unit, "variation": "candidate", "timestamp": format_time(self.now)}
        self.publish(topic, json.dumps(event | fields).encode())

    def work(self):
        self.deployment.publish(self._unsent)
        self._unsent.clear()
        self.run("worker --stop-at-end")

    def respond(self, rounds=3):
        with self.writing_as("respond", "worker"):  # the rehearsal also applies the steps, as workers do
            super().respond(rounds)

    def run(self, command, code=0):
        """Run an `evidence` command, which must write only the folders that are declared for it."""
        arguments = shlex.split(command)
        start = run if arguments[0] == "worker" else run_here
        with self.writing_as(arguments[0]):
            ended = start(environment(self.deployment.settings), *arguments)
        assert ended.returncode == code, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr

    @contextmanager
    def writing_as(self, *writers):
        others = [folder for folder in Folder if {*writers}.isdisjoint(FOLDER_RULES[folder].writers)]
        before = {folder: self.storage.versions(folder) for folder in others}
        yield
        assert [folder for folder in others if self.storage.versions(folder) != before[folder]] == [], writers

    def folders_with(self, text):
        """Search the name and the decoded content of every file, declared or not."""
        files = [file for file in self.storage.root.rglob("*") if file.is_file()]
        found = [file for file in files if text.encode() in bytes(file) + plain(file.name, file.read_bytes())]
        return {file.relative_to(self.storage.root).parts[0] for file in found}


@pytest.mark.nightly
def test_a_restore_keeps_what_only_the_lake_has_and_a_forgotten_user_is_in_no_file(on_apache: Deployment):
    relayed = Relayed(on_apache)
    home = on_apache.home
    with FLAGS["flagd"](home, lambda: 0) as flag:
        release = ReleaseOnKafka(relayed.deployment, flag)
        release.edit("  primaryMetric", GUARDS + "  primaryMetric")
        release.work()
        shutil.copytree(home / "lake", home / "backup")

        begin_the_canary(release)
        serve_the_user(release, relayed)
        roll_back(release)
        read_the_results(release)
        restore(release)

        flag.edit(lambda targeting: {"if": [{"in": [{"var": "targetingKey"}, [USER]]}, "control", targeting]})
        release.respond(1)
        assert release.folders_with(USER) >= {"tables", "segments", "replays", "signals", "release-checks"}

        assert "remove it in the flag service" in release.run(f"forget {USER}", code=4)
        assert release.folders_with(USER) == {"release-checks"}

        flag.edit(lambda targeting: targeting["if"][-1])
        release.respond(1)
        release.run(f"forget {USER}")
        release.work()
        release.respond(1)
    assert release.folders_with(USER) == set()


@pytest.mark.slow
def test_a_step_that_is_taken_while_a_rule_names_the_user_does_not_store_the_id(tmp_path):
    with FLAGS["flagd"](tmp_path, lambda: 0) as flag:
        flag.edit(lambda _: {"if": [{"in": [{"var": "targetingKey"}, [USER]]}, "control", None]})
        release = Rehearsal(tmp_path, flag)
        release.work()
        release.advance()
        release.respond()

    assert "leave out users by targetingKey" in release.desk.read().step_log.current.detail
    fixed_files = release.storage.list(*(folder for folder in Folder if folder.unit_ids == "fixed"))
    assert [name for name in fixed_files if USER.encode() in release.storage.read(name)] == []


def begin_the_canary(release):
    results = release.deployment.home / "results.csv"
    cases = [USER, *range(30)]
    rows = [f"{case},{name},{int(case != USER or name == 'control')}" for case in cases for name in release.models]
    results.write_text("\n".join(["case,variation,correct", *rows]))
    release.run(f"gate {release.flag.key} {results} --record")

    release.advance()
    release.work()
    release.respond()
    assert release.steps == [("canary", "applied")]


def serve_the_user(release, relayed):
    """Publish the user's ID as a unit, as a mention, and in records that the relay and the worker refuse."""
    call = {"event": "answer", "modelRoute": "new", "assignmentUnit": "user"}
    release.emit("exposures", USER, **call, traceId=f"trace-{USER}")
    release.emit("exposures", "friend", **call, attributes={"invited_by": USER})
    release.emit("outcomes", USER, event="done", solved=True, variation="misspelt")
    release.emit("outcomes", "", event="done", solved=True)
    tickets = [{"user": USER, "at": at, "solved": True} for at in (format_time(release.now), USER)]
    relayed.publish(relayed.source("tickets", TICKETS, 1), tickets)
    with release.writing_as("relay"):
        relayed.relay_to_end()
    release.serve(30, 100)
    release.run(f"dlq replay --field unitId --set unitId={USER}")


def roll_back(release):
    release.emit("exposures", USER, event="answer", modelRoute="new", assignmentUnit="user")
    release.emit("guardrails", USER, event="checked", guardrail="unsafe_answer", severity="severe", value=1)
    release.work()
    signal = release.deployment.signals()[0]
    release.publish("rollback_signals", signal.to_bytes())
    release.respond()
    assert release.flag.served() == set()
    release.run(f"signals ack {signal.id} --why 'We have written to {USER}'")


def read_the_results(release):
    home = release.deployment.home
    release.run(f"export tables --to {home / 'results'}")

    log = home / "serve.log"
    with release.writing_as("serve"), running(environment(release.deployment.settings), "serve", "--port=0", log=log):
        until(lambda: "http://" in log.read_text(), 60, "the address")
        address = re.search(r"http://[\d.]+:\d+", log.read_text())[0]
        with urlopen(f"{address}/api/readouts/{release.flag.key}") as answer:  # noqa: S310 - our own server
            assert json.load(answer)["flag_key"] == release.flag.key


def restore(release):
    """Restore the backup as the manual says. Each folder that it copies must have been in use."""
    home = release.deployment.home
    [parts] = re.findall(r'^parts="(.+)"$', (ROOT / "docs/backups.md").read_text(), re.MULTILINE)
    kept = release.storage.list(*parts.split())
    assert {name.partition("/")[0] for name in kept} == {*parts.split()}
    signals = release.run("signals --json")

    (home / "lake").rename(home / "damaged")
    shutil.copytree(home / "backup", home / "lake")
    for part in parts.split():
        shutil.copytree(home / "damaged" / part, home / "lake" / part, dirs_exist_ok=True)
    release.work()

    assert release.run("signals --json") == signals
    assert release.run("dlq ls --field unitId").startswith("no dead letter")
    release.run("verify")
