"""Random histories of a release, checked against what the flag service's SDK serves.

The responders, the log, the adapters, the SDKs and the exposures are real. The lake is in memory, requests skip HTTP,
and the readout's statistics are scripted. The model of what was approved does not use `ReleaseHistory`.

    python -m tests.support.release_histories FIRST_SEED COUNT
"""

import json
import logging
import os
import random
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

from msgspec import structs

from contracts.durations import MINUTE
from contracts.errors import EvidenceError
from contracts.exclusions import AttributeValue
from contracts.flags import load_contract
from contracts.planned_flags import PlannedFlag
from contracts.times import format_time, parse_time, to_datetime, to_microseconds
from operations.readouts.schedule import ScheduledReadout
from pipeline.runtime.settings import Settings
from readout.decide.readout import readout
from readout.decide.release.proposal import release_progress
from readout.observe.release_checks import read_check
from readout.observed import EarlyTraffic, ObservedRelease
from readout.release_result import ObservedPlan, SplitTraffic
from responder.flag_services.api import Forbidden
from responder.flag_services.rollback import ChangeUnconfirmed, FlagServiceUnavailable
from responder.release.approvals import adoption, new_step, split_without, step_to_advance
from responder.release.desk import ReleaseDesk
from signals.store import SignalStore
from sinks.committing.contract_store import ContractRelease, ContractStore
from sinks.committing.lineage import open_lake
from tests.support.flag_services.splits import FLAGS
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.records import a_record
from tests.support.rehearsal import PLAN, SECOND, Inbox, Process
from tests.support.signals.example import SIGNAL

SERVICES = ("flagd", "featbit", "launchdarkly", "unleash")
START = parse_time("2026-06-07T09:00:00Z")
TICK = 35 * SECOND
TWO_MINUTES = 3  # ticks
USERS = 60
NOISE = 0.15
"""By chance, this much more than the planned share of the 60 users may get the candidate."""
CANARY = 0.2
ENTERPRISE = AttributeValue("plan", "enterprise")


class Crash(BaseException):
    """The end of a responder, which no code handles."""


@dataclass(frozen=True)
class FlagFile:
    """The parts of a flag file that histories edit."""

    automatic: str
    key: int = 0
    route: int = 0
    days: int = 14

    @cache  # noqa: B019 - there are few
    def parsed(self):
        """Return the file, what workers make of it before any step, and a readout of that."""
        text = PLAN.format(key="route", plan=f"canary: 20%, test: {self.days}d, automatic: [{self.automatic}]")
        text = text.replace("key: test", f"key: test{self.key}").replace(": new", f": new{self.route}")
        file = load_contract(text, "route.yaml")
        contract = PlannedFlag(file).contract()
        observed = ObservedRelease(flag_key="route", epoch=1, as_of=to_datetime(START), contract=contract.text)
        return file, contract, readout(observed)


class DirectApi:
    """Sends a client's requests straight to a stand-in. `write` decides what becomes of a change."""

    def __init__(self, flag, write):
        self.flag, self.write = flag, write

    def get(self, path):
        return json.loads(json.dumps(self.flag.read(path)[1]))

    def send(self, method, path, body=None, _content_type=None):
        def change():
            with suppress(ValueError):  # a late change of a strategy that no longer exists
                if self.flag.answer(method, path, {}, json.dumps(body))[0] == 200:
                    return
            raise FlagServiceUnavailable("conflict")

        self.write(change)
        return b'{"success": true}'


class World:
    """A flag service, a lake, users and responders, with the faults that they can have."""

    def __init__(self, seed, folder):
        self.random, self.now = random.Random(seed), START  # noqa: S311 - a simulation
        self.flag = FLAGS[SERVICES[seed % len(SERVICES)]](folder, self.clock)
        self.flag.key, self.flag.url = "route", "http://flags.invalid"
        self.flag.admin = DirectApi(self.flag, lambda change: change())
        self.flag.create()
        self.settings = Settings(lake=str(folder / "unused"), flags=folder / "none", bootstrap_servers="none.invalid:1")
        self.storage, self.inbox, self.compute = MemoryStorage(), Inbox(), None
        open_lake(self.storage, lambda: "lake")
        self.topics = MemoryReader({topic: {0: []} for topic in ("exposures", "outcomes", "rollback_signals")})
        self.desk, self.store = ReleaseDesk(self.storage, "route"), ContractStore(self.storage)

        self.writes, self.late_writes, self.calls_until = "accepted", [], 0
        self.is_good, self.is_withdrawn, self.are_workers_up = True, False, True
        self.seen_at, self.backup = {}, {}
        self.files = [FlagFile(self.random.choice(["", "canary, ab, expand", "canary, ab, expand, stop"]))]
        self.publish_file()
        self.look_at_flag()
        self.processes = [self.start() for _ in range(self.random.choice([1, 1, 2]))]

    def clock(self):
        return self.now

    @property
    def file(self):
        return self.files[-1]

    def planned(self):
        return PlannedFlag(self.file.parsed()[0], self.store.steps.read("route"))

    def start(self):
        service = self.flag.service()
        if self.flag.name == "flagd":
            write = service._write  # noqa: SLF001 - its file stands for the network
            service._write = lambda *arguments: self.write(partial(write, *arguments), may_be_late=False)  # noqa: SLF001
        else:
            service = replace(service, api=DirectApi(self.flag, self.write))
        return Process(self, service)

    def write(self, change, *, may_be_late=True):
        """Carry out a responder's change of the flag."""
        if self.writes == "refused":
            raise Forbidden("the flag service answered HTTP 403")
        if self.writes != "accepted":
            self.late_writes += [change] if self.writes == "late" and may_be_late else []
            raise ChangeUnconfirmed("the flag service cannot be reached")
        before = self.share
        self.interrupt()
        change()
        self.look_at_flag()
        if self.share > before:
            self.on_growth()
        self.interrupt()

    def interrupt(self):
        self.calls_until -= 1
        if self.calls_until == 0:
            raise Crash

    def look_at_flag(self):
        """Ask the SDK who gets the candidate."""
        if self.flag.name == "flagd":
            os.utime(self.flag.file, (self.now / 1e6,) * 2)
        assign = self.flag.sdk()
        self.variations = [assign(f"user {user}", {"plan": "free"}) for user in range(USERS)]
        users = [f"user {user}" for user, variation in enumerate(self.variations) if variation == "candidate"]
        self.share = len(users) / USERS
        self.serves_enterprise = any(assign(user, {"plan": "enterprise"}) == "candidate" for user in users[:1])

    def publish_file(self):
        file, contract, _ = self.file.parsed()
        store = ContractStore(self.storage)
        store.save(file)
        store.save(contract)
        release = ContractRelease("route", contract.version, self.now, "host:route.yaml", file.version)
        store.add_release(release, len(self.storage.list("releases")))
        store.withdrawals.report_missing([file.version] if self.is_withdrawn else [], self.now - MINUTE)

    def publish(self, topic, value):
        log = self.topics.logs[topic][0]
        log.append(a_record(value, len(log), timestamp=self.now // 1000))

    def readout(self):
        """Return a readout that likes the candidate or waits, and that does not notice a wrong split."""
        flag, now = self.planned(), to_datetime(self.now)
        advice = {"canary": "start_test", "ab": "expand"}.get(flag.history.stage) if self.is_good else None
        result = structs.replace(self.file.parsed()[2], next_step=advice or "continue")
        seen_at = self.seen_at.get(self.file.route)
        explained_until = max((step.since for step in flag.records if step.since), default=to_datetime(0))
        unexplained = [EarlyTraffic("candidate", 1, seen_at, False)] if seen_at and seen_at > explained_until else []  # noqa: FBT003
        traffic = SplitTraffic("too_few" if flag.history.stop and self.share else "shown", since=now)
        plan = ObservedPlan("", (), is_current=True, has_responder=True, traffic=traffic, candidate_seen_at=seen_at)
        return structs.replace(result, release=release_progress(flag, result, plan, unexplained))

    def tick(self):
        """Let users come, and run each responder's loops once."""
        self.now += TICK
        event = {"event": "answer", "flagKey": "route", "assignmentUnit": "user", "timestamp": format_time(self.now)}
        for variation in sorted({variation or "control" for variation in self.variations}):
            self.publish("exposures", json.dumps(event | {"unitId": variation, "variation": variation}).encode())

        scheduled = ScheduledReadout(self.readout(), None, self.now if self.are_workers_up else 0)
        for number, process in enumerate(self.processes):
            process.readouts.newest["route"] = scheduled
            try:
                process.roll_back()
                process.traffic.update(self.now)
                process.conductor.step(self.clock)
            except Crash:
                self.processes[number] = self.start()
        if self.share:
            self.seen_at[self.file.route] = to_datetime(self.now + 1)


class History(World):
    """What people and machines do to a release, and what must hold meanwhile."""

    def __init__(self, seed, folder):
        super().__init__(seed, folder)
        self.events, self.violations, self.known_steps = [], [], set()
        self.approved = Counter()  # the share of each route
        self.needs_person = set()  # the routes that were stopped, until a person approves them again
        self.is_stopped = self.is_edited_by_hand = self.excludes_enterprise = self.is_someone_asked = False
        self.ticks_of = Counter()

    # People

    def advance(self):
        flag, result = self.planned(), self.readout()
        resume = result.release.resume if self.random.random() < 0.3 else None
        why = self.random.choice([None, "a reason"])
        step = step_to_advance(result.release, resume and resume.kind, why)
        self.desk.record(flag, new_step(flag, step.kind, step.split, to_datetime(self.now), by="ada", why=why))

    def adopt(self):
        if served := read_check(self.storage, "route").served:
            self.desk.record(
                self.planned(), adoption(self.planned(), served, to_datetime(self.now), by="ada", why="ok")
            )

    def exclude(self):
        flag = self.planned()
        split = split_without(flag, [ENTERPRISE])
        self.desk.record(flag, new_step(flag, "exclude", split, to_datetime(self.now), by="ada"))

    def stop(self):
        self.desk.stop(to_datetime(self.now), "ada", None)

    def edit_flag(self):
        self.flag.set_by_hand(self.random.choice([0, 0.1, 0.8, 1]))
        self.look_at_flag()
        self.is_edited_by_hand = True

    def edit_file(self):
        key, route = (self.file.key + 1) % 3, (self.file.route + 1) % 3
        edit = self.random.choice([{"key": key}, {"route": route}, {"key": key, "route": route}, {"days": 7}])
        self.files.append(replace(self.file, **edit))
        self.publish_file()

    def revert_file(self):
        self.files.append(self.random.choice(self.files))
        self.publish_file()

    def delete_or_restore_file(self):
        self.is_withdrawn = not self.is_withdrawn
        self.publish_file()

    # Machines

    def fire_rule(self):
        """Report harm of a candidate that has users, which must lose them at once."""
        if not self.share:
            return
        signal = SIGNAL.model_copy(update={"id": f"{self.now:x}", "rule": f"{self.now}", "time": self.now})
        store = SignalStore(self.storage)
        store.add(signal)
        self.publish("rollback_signals", signal.to_bytes())
        can_roll_back = self.writes == "accepted" and self.calls_until <= 0
        self.tick()
        self.expect(not (can_roll_back and self.share), "4: a rule has not rolled the candidate back")
        ended = signal.model_copy(update={"ended": self.now})
        store.end(ended)
        self.publish("rollback_signals", ended.to_bytes())

    def change_advice(self):
        self.is_good = not self.is_good

    def stall_or_resume_workers(self):
        self.are_workers_up = not self.are_workers_up

    def break_or_repair_service(self):
        self.writes = self.random.choice(["refused", "lost", "late"]) if self.writes == "accepted" else "accepted"

    def deliver_late_writes(self):
        while self.late_writes:
            with suppress(FlagServiceUnavailable):
                self.late_writes.pop(0)()
        self.look_at_flag()

    def crash_at_next_write(self):
        self.calls_until = self.random.choice([1, 2])

    def restart_responders(self):
        self.processes = [self.start() for _ in self.processes]

    def back_up(self):
        self.backup = {name: self.storage.read(name) for name in self.storage.list("steps")}

    def restore(self):
        """Lose all steps since the backup, or all steps. The responders run on, unless no stop is under way."""
        self.tick()
        self.tick()
        self.storage.delete(*self.storage.list("steps", "responses", "release-checks"))
        for name, content in self.backup.items():
            self.storage.create_once(name, content)
        self.is_edited_by_hand |= not self.is_stopped or bool(self.late_writes)  # the log no longer explains the flag
        self.excludes_enterprise = False
        if not self.is_stopped or not self.share:
            self.restart_responders()
        self.tick()

    def wait(self):
        self.now += 20 * MINUTE

    ACTIONS = (
        *[advance] * 4,
        *[stop, edit_flag, edit_file, fire_rule, break_or_repair_service] * 2,
        *[adopt, exclude, revert_file, delete_or_restore_file, change_advice, stall_or_resume_workers],
        *[deliver_late_writes, crash_at_next_write, restart_responders, back_up, restore, wait],
    )

    def play(self, actions=ACTIONS, length=12):
        """Return the statements that were broken."""
        for action in self.random.choices(actions, k=length):
            self.now += SECOND
            self.events.append(action.__name__)
            with suppress(EvidenceError):  # a command may refuse
                action(self)
            self.read_log()
            for _ in range(self.random.choice([0, 1, 1, 3])):
                self.tick()
        self.writes = "accepted"
        self.deliver_late_writes()
        for _ in range(TWO_MINUTES):
            self.tick()
        self.flag.cleanup.close()
        return self.violations

    # The model

    def expect(self, holds, statement):
        if not holds:
            self.violations.append(f"{statement}, after event {len(self.events)}")

    def read_log(self):
        """Follow the new records, and check the approvals that machines have made."""
        routes = {file.parsed()[0].version: file.route for file in self.files}
        records = self.store.steps.read("route")
        for step in records:
            if (identity := (step.kind, step.approved_at, step.status)) in self.known_steps:
                continue
            is_new = not any(known[:2] == identity[:2] for known in self.known_steps)
            self.known_steps.add(identity)
            if step.is_taken and step.kind != "stop":
                self.excludes_enterprise = ENTERPRISE in step.split.excluded
            if is_new and step.kind == "stop":
                self.on_stop(step, routes[step.version], records)
            elif is_new and step.stage:
                self.on_approval(step, routes[step.version])

    def on_stop(self, step, route, records):
        if step.by.startswith("the rule"):
            stops = [other.number for other in records if other.kind == "stop" and other.number < step.number]
            later = [other for other in records if other.stage and other.since and other.since > step.approved_at]
            self.expect(not (stops and any(other.number - 1 in stops for other in later)), "7: an old incident's stop")
        if step.by != "the responder" and route in self.seen_at:
            self.needs_person.add(route)
        self.approved.clear()
        self.is_stopped, self.is_edited_by_hand = True, False

    def on_approval(self, step, route):
        history = self.planned().history
        if self.is_stopped and step.why is None and history.split_before(step).serves_candidate:
            return  # a restore has lost the stop. This approval must have no effect, which `on_growth` checks.
        if step.why is None:
            earned = {"canary": 0, "ab": 0.1, "expand": CANARY + 0.1}[step.kind]
            self.expect(self.approved[route] >= earned, "3: a route has inherited a stage")
        if step.by == "ada":
            self.needs_person.discard(route)
        self.approved[route] = max(self.approved[route], step.split.share)
        self.is_stopped = False

    def on_growth(self):
        self.read_log()
        self.expect(self.share <= self.approved[self.file.route] + NOISE, "3: growth without an approval of this route")
        self.expect(not self.is_withdrawn, "5: a withdrawn plan has raised a share")
        self.expect(self.file.route not in self.needs_person, "5: a stopped route has come back by itself")

    def tick(self):
        told, processes = len(self.inbox), [*self.processes]
        self.track("excess", self.has_excess)
        super().tick()
        self.read_log()
        self.events[-1] += "."
        messages = [(notification.title, *notification.lines) for notification in self.inbox[told:]]
        self.expect(len(messages) == len({*messages}), "7: a notification was sent twice")

        # A restore deletes the status, and a responder that crashes in its next pass cannot write it again.
        has_crashed = processes != self.processes
        self.is_someone_asked = self.is_alarm_raised or (self.is_someone_asked and has_crashed)
        is_excess_old = self.track("excess", self.has_excess, 1)
        self.expect(not is_excess_old or self.is_someone_asked, "1: unapproved users, and nobody was asked")
        can_write = self.writes == "accepted" and not self.is_edited_by_hand
        self.expect(not self.track("stop", can_write and self.is_stopped and self.share, 1), "2: a stop has no effect")

        for last in self.store.steps.read("route")[-1:]:
            deadline = to_microseconds(last.approved_at) + (15 if last.stage else 1) * MINUTE
            is_overdue = self.track("overdue", last.is_pending and self.now > deadline, 1)
            self.expect(not is_overdue or self.is_alarm_raised, "6: a step waits silently")

    @property
    def has_excess(self):
        approved = self.approved[self.file.route]
        return self.share > (approved and approved + NOISE) or (self.excludes_enterprise and self.serves_enterprise)

    @property
    def is_alarm_raised(self):
        """Whether the status shows a problem that people were told about, or a stop that they were told has failed."""
        alarms = [notification for notification in self.inbox if notification.needs_action]
        told = {line for notification in alarms for line in notification.lines}
        is_stop_reported = self.planned().history.open_stop and any(" of route" in alarm.title for alarm in alarms)
        return any(problem.text in told or is_stop_reported for problem in read_check(self.storage, "route").problems)

    def track(self, condition, holds, ticks=0):
        """Return whether a condition has held for two minutes."""
        self.ticks_of[condition] = self.ticks_of[condition] + ticks if holds else 0
        return self.ticks_of[condition] >= TWO_MINUTES


class _Unforeseen(logging.Handler):
    """Collects the errors that a responder's loop has survived, but that no code expected."""

    def __init__(self):
        super().__init__()
        self.errors = []

    def emit(self, record):
        if record.exc_info:
            self.errors.append(self.format(record))


def violations_of(seed, actions=History.ACTIONS):
    """Play one history. Return its first broken statement with its events, or None."""
    unforeseen = _Unforeseen()
    logging.getLogger().addHandler(unforeseen)
    with tempfile.TemporaryDirectory() as folder:
        history = History(seed, Path(folder))
        violations = history.play(actions) + unforeseen.errors
    logging.getLogger().removeHandler(unforeseen)
    if not violations:
        return None
    steps = [f"{step.kind} {step.status} by {step.by}" for step in history.planned().history.all_steps]
    return f"{violations[0]} of seed {seed} ({history.flag.name}): {' '.join(history.events)} {steps}"


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    failures = 0
    for failure in filter(None, map(violations_of, range(first, first + count))):
        failures += 1
        sys.stdout.write(f"{failure}\n")
    sys.stdout.write(f"{count - failures} passed, {failures} failed\n")
    sys.exit(failures > 0)
