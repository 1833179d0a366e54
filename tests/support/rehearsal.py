"""A release plan on a simulated clock, with a real lake, responder and flag service SDK."""

import json
import os

import msgspec
import numpy as np

from contracts.durations import HOUR, MINUTE
from contracts.errors import EvidenceError
from contracts.times import format_time, parse_time, to_datetime
from operations.readout_jobs.compute import ComputedReadout
from pipeline.flag_files.in_use import FlagsInUse
from readout.decide.readout import readout
from readout.decide.release.proposal import with_release
from readout.decide.release.resumption import find_outage
from readout.observe.lake import observe
from readout.observe.release.checks import read_check
from readout.observed import ObservedRelease, ObservedSignal
from readout.release_result import ObservedPlan, SplitTraffic
from responder.notifications.notifier import Notifier
from responder.policy import ResponsePolicy
from responder.release.approvals import approve, new_step, split_without, step_to_advance
from responder.release.desk import ReleaseDesk
from responder.respond.metrics import ResponderHealth
from responder.respond.process import ResponderConnections, ResponderProcess
from runtime.settings import Settings
from signals.store import SignalStore
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.committing.withdrawals import PlanWithdrawals
from sinks.storage import LocalStorage
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline.lab import TOPICS, Lab
from tests.support.pipeline.records import a_record
from tests.support.signals.example import SIGNAL

SECOND = 1_000_000
START = parse_time("2060-01-05T09:10:30.000123Z")
"""Where a simulated clock starts. It is ahead of the real clock, which files and real services use.

It is fixed, because periods, slots and deadlines begin at whole minutes, hours and days.
"""

PLAN = """\
flag:
  key: {key}
  type: string
  variations: {{control: old, candidate: new}}
  assignment: {{unit: user}}
experiment:
  key: test
  owner: ai_platform
  # The plan
  release: {{{plan}}}
  allocation: {{control: 0.5, candidate: 0.5}}
  metrics:
    solved: {{event: done, field: solved, kind: proportion, aggregate: last, window: 1h, goal: increase}}
  primaryMetric: solved
"""


class Inbox(list, Notifier):
    """A notifier that keeps what a chat would get, and the alerts that a pager would have open."""

    def __init__(self, *notifications):
        super().__init__(*notifications)
        Notifier.__init__(self, ())
        self.alerts = {}

    def send(self, notification, on_finished=lambda: None):
        if notification.effect.startswith("resolve"):
            self.alerts.pop(notification.alert, None)
        elif notification.subject:
            self.alerts.setdefault(notification.alert, notification.title)
        if notification.effect != "resolve_silently":
            self.append(notification)
        on_finished()

    @property
    def titles(self):
        return [notification.title.rpartition(": ")[0] for notification in self]

    @property
    def alarms(self):
        return Inbox(notification for notification in self if notification.needs_action).titles


class Process(ResponderProcess):
    """One `evidence respond`, whose loops the test runs."""

    def __init__(self, release, service, storage=None, *, announces_readouts=False):
        self.lines = []
        world = ResponderConnections(
            storage=storage or release.storage,
            open_reader=lambda: release.topics,
            release_service=service,
            publish=lambda signal: release.publish("rollback_signals", signal.to_bytes()),
            compute=release.compute,
            refresh=getattr(release, "refresh", None),
            notifier=release.inbox,
            show=self.lines.append,
            clock=release.clock,
        )
        policy = ResponsePolicy(service, service is not None, MINUTE, 2 * MINUTE, "")
        super().__init__(release.settings, policy, world, announces_readouts=announces_readouts)

    def roll_back(self):
        self.tracker.refresh()
        self.signals.read(self.clock())
        self.update_traffic()
        self.rollbacks.step(self.clock)
        self.copy_stops()

    def conduct(self):
        self.tracker.refresh()
        self.update_traffic()
        self.update_readouts()
        self.conductor.step(self.clock)
        self.rollbacks.step(self.clock)

    def metric(self, name, *labels):
        samples = ResponderHealth(self, 0).samples()
        return {(key, *values): value for key, values, value in samples}.get((f"evidence_responder_{name}", *labels))


class Rehearsal:
    """One flag, its users, a worker and a responder."""

    def __init__(self, folder, flag, plan="canary: 5%, test: 14d", now=START):
        self.now = now
        self.flag, flag.clock = flag, self.clock
        (folder / "flags").mkdir()
        self.file = self.write_file(folder / "flags", plan)
        self.settings = Settings(lake=str(folder / "lake"), flags=self.file.parent)
        self.storage = LocalStorage(folder / "lake")
        open_lake(self.storage, lambda: "lake")
        self.files = FlagsInUse(self.file.parent, ContractStore(self.storage), self.clock)
        self.lab = Lab(lateness=0, contracts=tuple(self.files.read()))
        self.topics = MemoryReader({topic: {0: []} for topic in (*TOPICS, "rollback_signals")})
        self.desk, self.inbox, self.random = ReleaseDesk(self.storage, flag.key), Inbox(), np.random.default_rng(1)
        self.users, self.models = 0, {"control": "old", "candidate": "new"}
        self._last_readout = None, None
        self.process = Process(self, flag.service())

    def write_file(self, directory, plan):
        file = directory / "flag.yaml"
        file.write_text(PLAN.format(key=self.flag.key, plan=plan))
        return file

    def clock(self):
        return self.now

    @property
    def steps(self):
        return [(step.kind, step.status) for step in self.desk.read().step_log.steps]

    def publish(self, topic, value):
        log = self.topics.logs[topic][0]
        log.append(a_record(value, len(log), timestamp=self.now // 1000))
        if topic in TOPICS:
            self.lab.publish(topic, value)

    def serve(
        self, hours, users, solves=lambda variation, _: 0.8 if variation == "candidate" else 0.6, comes=lambda _: True
    ):
        """Answer new users. One in ten is an employee, and one in five has the plan `enterprise`."""
        assign = self.flag.sdk()
        for _ in range(users):
            self.now += round(hours * HOUR / users)
            self.users += 1
            user = f"user {self.users}"
            attributes = {"role": "employee" if self.users % 10 == 3 else "customer"}
            attributes["plan"] = "free" if self.users % 5 else "enterprise"
            variation = assign(user, attributes) or "control"
            if not comes(variation):
                continue
            event = {"flagKey": self.flag.key, "unitId": user, "variation": variation}
            event["timestamp"] = format_time(self.now)
            route = {"modelRoute": self.models[variation], "assignmentUnit": "user"}
            solved = self.random.random() < solves(variation, attributes)
            self.publish(
                "exposures", json.dumps({"event": "answer", "attributes": attributes, **event, **route}).encode()
            )
            self.publish("outcomes", json.dumps({"event": "done", "solved": solved, **event}).encode())
        self.work()

    def expose(self, users, variation, **fields):
        """Answer these users with a variation, whatever the flag says."""
        self.now += SECOND
        event = {"event": "answer", "flagKey": self.flag.key, "variation": variation, "assignmentUnit": "user"}
        event |= {"timestamp": format_time(self.now), "modelRoute": self.models.get(variation, variation), **fields}
        for user in users:
            self.publish("exposures", json.dumps(event | {"unitId": f"user {user}"}).encode())

    def edit(self, old, new):
        """Change the flag file, and let the worker publish it."""
        assert old in self.file.read_text()
        self.file.write_text(self.file.read_text().replace(old, new))
        self.now += SECOND
        os.utime(self.file, (self.now / 1e6,) * 2)
        self.files.read()

    def work(self):
        self.lab.contracts, self.lab.now = tuple(self.files.read()), self.now
        writer = self.lab.writer(self.storage)
        for topic, log in self.lab.logs.items():
            self.lab.read(writer, topic, most=len(log) + 1, at_end=True)
        self.lab.checkpoint(writer, close=False)

    def respond(self, rounds=3, *others):
        """Run the responder for some minutes, while workers apply its steps."""
        for _ in range(rounds):
            self.now += MINUTE + SECOND
            for process in (self.process, *others):
                process.roll_back()
                process.conduct()
            self.files.read()

    def raise_signal(self, **fields):
        about = {"id": f"{self.now:x}", "flag_key": self.flag.key, "time": self.now}
        signal = SIGNAL.model_copy(update=about | fields)
        SignalStore(self.storage).add(signal)
        self.publish("rollback_signals", signal.to_bytes())
        return signal

    def end_signal(self, signal):
        store, ended = SignalStore(self.storage), signal.model_copy(update={"ended": self.now})
        store.all()
        store.end(ended)
        self.publish("rollback_signals", ended.to_bytes())

    def readout(self):
        """Return the readout. It takes a second, so it is computed again only if the lake has changed."""
        lake = self.storage.list("manifests", "releases", "signals", "steps", "gates", "responders")
        lake += [self.storage.versions("release-checks"), PlanWithdrawals(self.storage).withdrawn(self.now)]
        if lake != self._last_readout[0]:
            self.observed = observe(self.settings.lake, self.flag.key, to_datetime(self.now))
            self._last_readout = lake, readout(self.observed)
        return self._last_readout[1]

    def compute(self, _flag_key):
        try:
            return ComputedReadout(self.readout(), 0)
        except EvidenceError:
            return ComputedReadout(None, 0)

    def advance(self, to=None, why=None):
        result = self.readout()
        step = step_to_advance(result.release, to, why)
        flag = self.desk.read()
        self.desk.record(flag, approve(flag, step, to_datetime(self.now), by="ada", why=why, readout=result.next_step))

    def exclude(self, *segments):
        flag = self.desk.read()
        self.desk.record(
            flag, new_step(flag, "exclude", split_without(flag, segments), to_datetime(self.now), by="ada")
        )

    def stop(self):
        self.desk.stop(to_datetime(self.now), "ada", None)


class ScriptedRehearsal(Rehearsal):
    """Its readout says what the test has set, so it needs no users."""

    next_step = "continue"
    traffic = "shown"
    pending_traffic = "too_few"

    def readout(self):
        flag, now = self.desk.read(), to_datetime(self.now)
        signals = [
            ObservedSignal(
                id=signal.id,
                time=to_datetime(signal.time),
                variation=signal.variation,
                severity=signal.severity,
                summary=signal.summary,
                ended=signal.ended and to_datetime(signal.ended),
                holds=signal.ended is None,
            )
            for signal in SignalStore(self.storage).all()
        ]
        outline = readout(
            ObservedRelease(flag_key=self.flag.key, epoch=1, as_of=now, contract=flag.contract().text, signals=signals)
        )
        result = msgspec.structs.replace(outline, next_step=self.next_step, why_no_comparison="Scripted.")
        traffic, pending = (SplitTraffic(status, since=now) for status in (self.traffic, self.pending_traffic))
        plan = ObservedPlan(flag.file.text, flag.records, True, True, None, traffic, pending)  # noqa: FBT003
        outage = find_outage(flag, SignalStore(self.storage).all())
        check = read_check(self.storage, self.flag.key)
        return with_release(result, msgspec.structs.replace(plan, check=check, stopped_for=outage))

    def says(self, next_step):
        """Change the readout, which takes an hour without new records."""
        self.next_step = next_step
        self.now += HOUR

    def begin_canary(self):
        self.advance()
        self.respond()
        assert self.steps == [("canary", "verified")]
        self.inbox.clear()
