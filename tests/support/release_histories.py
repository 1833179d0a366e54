"""Random histories of a release, checked against what the flag service's SDK serves.

The responders, the log, the adapters, the SDKs and the exposures are real. The lake is in memory, requests skip HTTP,
and the readout's statistics are scripted. The model of what was approved does not use `StepLog`.

Four of five histories have faults and edits, and check that users get no more than was approved. The fifth is healthy,
and checks the opposite: its releases end, lose no users and page nobody.

    python -m tests.support.release_histories FIRST_SEED COUNT
"""

import json
import logging
import os
import random
import re
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path

import msgspec
from msgspec import structs

from contracts.durations import DAY, MINUTE
from contracts.errors import EvidenceError
from contracts.flag_files.exclusions import AttributeValue
from contracts.flags import load_contract
from contracts.releases.planned_flags import PlannedFlag
from contracts.times import format_time, parse_time, to_datetime, to_microseconds
from operations.readout_jobs.schedule import ScheduledReadout
from readout.decide.readout import readout
from readout.decide.release.proposal import release_progress
from readout.decide.release.resumption import find_outage
from readout.observe.release.checks import read_check
from readout.observed import EarlyTraffic, ObservedRelease
from readout.release_result import ObservedPlan, SplitTraffic
from responder.flag_services.api import Forbidden
from responder.flag_services.rollback import ChangeUnconfirmed, FlagServiceUnavailable
from responder.release.approvals import adoption, approve, new_step, split_without, step_to_advance
from responder.release.desk import ReleaseDesk
from runtime.settings import Settings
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
GRACE = 4  # ticks
USERS = 60
VISITORS = 20  # the users who come in each tick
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
    control: str = "control"
    candidate: str = "candidate"
    models: tuple = (("control", "old"),)
    """The names and models of all variations but the candidate."""
    spelling: str = "{}"
    has_plan: bool = True

    @property
    def model(self):
        return f"{self.candidate}-model{self.route}"

    @cache  # noqa: B019 - there are few
    def parsed(self):
        models = {name: self.spelling.format(model) for name, model in (*self.models, (self.candidate, self.model))}
        retired = [name for name, _ in self.models if name != self.control]
        text = PLAN.format(key="route", plan=f"canary: 20%, test: {self.days}d, automatic: [{self.automatic}]")
        text = text.replace("{control: old, candidate: new}", f"{models}\n  retired: {retired}")
        text = text.replace("key: test", f"key: {self.candidate}_{self.key}\n  control: {self.control}")
        text = text.replace("control: 0.5, candidate: 0.5", f"{self.control}: 0.5, {self.candidate}: 0.5")
        text = text.replace("unit: user", "unit: user, exclusions: [testers]")
        if not self.has_plan:
            text = re.sub("release: .*", "states: [{state: offline, from: 2026-01-01T00:00:00Z}]", text)
        return load_contract(text, "route.yaml")

    def following(self, winner):
        """Return the file of the next release."""
        models = (*self.models, (self.candidate, self.model))
        return FlagFile(self.automatic, control=winner, candidate=f"v{len(models) + 1}", models=models)


@cache
def empty_readout():
    text = FlagFile("", has_plan=False).parsed().text
    return readout(ObservedRelease(flag_key="route", epoch=1, as_of=to_datetime(START), contract=text))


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

    AUTOMATIC = ("", "canary, ab, expand", "canary, ab, expand, stop")

    def __init__(self, seed, folder):
        self.random, self.now = random.Random(seed), START  # noqa: S311 - a simulation
        self.flag = FLAGS[SERVICES[seed % len(SERVICES)]](folder, self.clock)
        self.flag.key, self.flag.url = "route", "http://flags.invalid"
        self.flag.admin = DirectApi(self.flag, lambda change: change())
        self.flag.create()
        self.flag.add_variation("third")
        self.settings = Settings(lake=str(folder / "unused"), flags=folder / "none", bootstrap_servers="none.invalid:1")
        self.storage, self.inbox, self.compute = MemoryStorage(), Inbox(), None
        open_lake(self.storage, lambda: "lake")
        self.topics = MemoryReader({topic: {0: []} for topic in ("exposures", "outcomes", "rollback_signals")})
        self.desk, self.store = ReleaseDesk(self.storage, "route"), ContractStore(self.storage)

        self.writes, self.late_writes, self.calls_until = "accepted", [], 0
        self.is_good, self.is_withdrawn, self.are_workers_up = True, False, True
        self.seen_at, self.backup, self.model_of_version = {}, {}, {}
        self.events, self.violations = [], []
        self.override, self.resumed = None, []
        self.files = [FlagFile(self.random.choice(self.AUTOMATIC))]
        self.publish_file()
        self.look_at_flag()
        self.processes = [self.start() for _ in range(self.random.choice([1, 1, 2]))]

    def clock(self):
        return self.now

    @property
    def file(self):
        return self.files[-1]

    def planned(self):
        return PlannedFlag(replace(self.file, has_plan=True).parsed(), self.store.steps.read("route"))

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
        before, was_on = self.share, self.flag.is_on()
        self.interrupt()
        change()
        self.look_at_flag()
        if self.share > before:
            self.on_growth()
        if self.flag.is_on() and not was_on:
            self.on_turning_on()
        self.interrupt()

    def on_growth(self):
        """Check a change that has given the candidate more users."""

    def on_turning_on(self):
        """Check a change that has turned the flag on."""

    def expect(self, holds, statement):
        if not holds:
            self.violations.append(f"{statement}, after event {len(self.events)}")

    def interrupt(self):
        self.calls_until -= 1
        if self.calls_until == 0:
            raise Crash

    def look_at_flag(self):
        """Ask the SDK who gets the candidate."""
        if self.flag.name == "flagd":
            os.utime(self.flag.file, (self.now / 1e6,) * 2)
        assign, candidate = self.flag.sdk(), self.file.candidate
        self.variations = [assign(f"user {user}", {"plan": "free"}) for user in range(USERS)]
        self.users = [f"user {user}" for user, variation in enumerate(self.variations) if variation == candidate]
        self.share = len(self.users) / USERS
        self.serves_enterprise = any(assign(user, {"plan": "enterprise"}) == candidate for user in self.users[:1])

    def deploy(self, **edits):
        self.files.append(replace(self.file, **edits))
        self.publish_file()

    def publish_file(self):
        file = self.file.parsed()
        contract = replace(self.file, automatic="", days=14, spelling="{}", has_plan=False).parsed()
        self.model_of_version[file.version] = self.file.model
        store = ContractStore(self.storage)
        store.save(file)
        store.save(contract)
        release = ContractRelease("route", contract.version, self.now, "host:route.yaml", file.plan and file.version)
        store.add_release(release, len(self.storage.list("releases")))
        store.withdrawals.report_missing([file.version] if self.is_withdrawn else [], self.now - MINUTE)

    def publish(self, topic, value):
        log = self.topics.logs[topic][0]
        log.append(a_record(value, len(log), timestamp=self.now // 1000))

    def readout(self):
        """Return a readout that likes the candidate or waits, and that does not notice a wrong split."""
        flag, now = self.planned(), to_datetime(self.now)
        advice = {"ab": "start_test", "expand": "expand"}.get(flag.next_stage) if self.is_good else None
        result = structs.replace(empty_readout(), next_step=advice or "continue")
        seen_at = self.seen_at.get(self.file.model)
        explained_until = max((step.since for step in flag.records if step.since), default=to_datetime(0))
        unexplained = []
        if seen_at and seen_at > explained_until:
            unexplained.append(EarlyTraffic(flag.candidate, 1, seen_at, is_recent=False))
        has_users = self.share or self.override == self.file.candidate
        traffic = SplitTraffic("too_few" if flag.step_log.is_stopped and has_users else "shown", since=now)
        outage = find_outage(flag, SignalStore(self.storage).all())
        plan = ObservedPlan(
            "",
            (),
            is_current=True,
            has_responder=True,
            traffic=traffic,
            candidate_seen_at=seen_at,
            resumed=self.resumed,
            stopped_for=outage,
        )
        return structs.replace(result, release=release_progress(flag, result, plan, unexplained))

    def expose(self, variations, **fields):
        """Publish an exposure for each unit."""
        event = {"event": "answer", "flagKey": "route", "assignmentUnit": "user", "timestamp": format_time(self.now)}
        for unit, variation in variations.items():
            self.publish("exposures", msgspec.json.encode(event | fields | {"unitId": unit, "variation": variation}))

    def tick(self):
        """Let users come, and run each responder's loops once."""
        self.now += TICK
        visitors = enumerate(self.variations[:VISITORS])
        self.expose({f"user {user}": self.override or name or self.file.control for user, name in visitors})

        scheduled = ScheduledReadout(self.readout(), None, self.now if self.are_workers_up else 0)
        for number, process in enumerate(self.processes):
            process.readouts.newest["route"] = scheduled
            try:
                process.roll_back()
                process.conductor.step(self.clock)
                process.rollbacks.step(self.clock)
                if self.planned().step_log.state == "stopping":  # a real conductor sees the new record within seconds
                    process.conductor.step(self.clock)
            except Crash:
                self.processes[number] = self.start()
        if self.share:
            self.seen_at[self.file.model] = to_datetime(self.now + 1)

    # What happens in all histories

    def begin_next_release(self):
        self.files = [self.file.following(self.planned().winner)]
        self.flag.add_variation(self.file.candidate)
        self.publish_file()
        self.look_at_flag()

    def respell_models(self):
        self.deploy(spelling=self.random.choice(["openai/{}", "{}-2025-08-07"]))

    def crash_at_next_write(self):
        self.calls_until = self.random.choice([1, 2])

    def restart_responders(self):
        self.processes = [self.start() for _ in self.processes]

    def report_harm(self, kind):
        """Raise a signal about the candidate, run the responders once, and end the signal."""
        about = {"id": f"{self.now:x}", "rule": f"{self.now}", "time": self.now, "variation": self.file.candidate}
        signal = SIGNAL.model_copy(update=about | {"kind": kind})
        store = SignalStore(self.storage)
        store.add(signal)
        self.publish("rollback_signals", signal.to_bytes())
        self.tick()
        ended = signal.model_copy(update={"ended": self.now})
        store.end(ended)
        self.publish("rollback_signals", ended.to_bytes())

    def approve_next_step(self, stage=None, why=None):
        flag = self.desk.read()
        step = step_to_advance(self.readout().release, stage, why)
        self.desk.record(flag, approve(flag, step, to_datetime(self.now), by="ada", why=why, readout=None))


class HealthyHistory(World):
    """Two good candidates in a row, among everyday events that must not disturb them."""

    AUTOMATIC = ("canary, ab, expand, finish", "canary, ab, expand, exclude, stop, finish")

    def let_testers_try(self):
        self.expose({f"tester {number}": self.file.candidate for number in range(10)}, segments=["testers"])

    def resume_old_conversations(self):
        self.resumed = ["control"]
        self.expose({f"old {number}": "control" for number in range(10)})

    def pin_a_customer(self):
        self.flag.add_rule(self.file.control)

    def shorten_the_test(self):
        self.deploy(days=7)

    def wait(self):
        if not self.planned().step_log.pending:
            self.now += 20 * MINUTE

    ACTIONS = (
        *[let_testers_try, resume_old_conversations, pin_a_customer, shorten_the_test, wait],
        *[World.respell_models, World.crash_at_next_write, World.restart_responders],
    )

    def play(self, actions):
        self.release(actions, until=self.random.choice(["expand", "finish"]))
        if not self.violations and not self.planned().step_log.finish:
            self.return_after_outage(actions)
        if not self.violations:
            self.begin_next_release()
            self.release(actions, until="finish")

    def return_after_outage(self, actions):
        """Roll the winner back for failures. One approval must bring it back, without a test."""
        self.calls_until = 0
        self.report_harm("failures")
        while self.planned().step_log.state == "stopping":
            self.tick()
        steps = len(self.planned().step_log.steps)
        self.approve_next_step()
        self.tick()  # an edit of the flag file would drop a person's approval
        self.inbox.clear()
        self.release(actions, until="expand")
        kinds = [step.kind for step in self.planned().step_log.steps[steps:] if step.is_taken]
        self.expect(kinds == ["canary", "expand"], f"H: a winner has returned by {kinds}")

    def release(self, actions, until):
        for action in [*self.random.choices(actions, k=8), *[HealthyHistory.wait] * 12]:
            self.events.append(action.__name__)
            action(self)
            users = {*self.users}
            self.tick()
            self.expect(users <= {*self.users}, "H: a healthy candidate has lost users")
            alarms = [notification for notification in self.inbox if notification.needs_action]
            self.expect(not alarms, f"H: a healthy release has paged: {alarms}")

            last = self.planned().step_log.current
            if last and last.status == "verified" and last.kind == until:
                self.expect(self.share == 1, "H: the winner lacks users")
                return
            if last and last.status == "verified" and last.kind == "expand" and not self.planned().step_log.pending:
                self.now += 7 * DAY
        self.violations.append("H: a healthy release has not ended")


class History(World):
    """What people and machines do to a release, and what must hold meanwhile."""

    def __init__(self, seed, folder):
        super().__init__(seed, folder)
        self.known_steps, self.untested_models = set(), set()
        self.approved = Counter()  # the share of each route
        self.needs_person = set()  # the routes that were stopped, until a person approves them again
        self.is_stopped = self.is_edited_by_hand = self.excludes_enterprise = self.is_someone_asked = False
        self.ticks_of = Counter()
        self.harmed_at = {}  # when each variation last caused other harm than failures

    # People

    def advance(self):
        self.desk.read()  # refuses a flag without a plan
        resume = self.readout().release.resume if self.random.random() < 0.3 else None
        self.approve_next_step(resume and resume.kind, self.random.choice([None, "a reason"]))

    def adopt(self):
        if served := read_check(self.storage, "route").served:
            flag = self.desk.read()
            self.desk.record(flag, adoption(flag, served, to_datetime(self.now), by="ada", why="ok"))
            self.untested_models.clear()

    def exclude(self):
        flag = self.desk.read()
        split = split_without(flag, [ENTERPRISE])
        self.desk.record(flag, new_step(flag, "exclude", split, to_datetime(self.now), by="ada"))

    def stop(self):
        try:
            self.desk.stop(to_datetime(self.now), "ada", None)
        except EvidenceError:
            is_granted = self.share and self.approved[self.file.model] and not self.is_edited_by_hand
            self.expect(not is_granted or self.has_retired_control, "2: a stop was not accepted")

    def finish(self):
        flag, now = self.desk.read(), to_datetime(self.now)
        last = flag.step_log.last
        if last and (last.kind, last.status) == ("stop", "verified") and flag.winner and not flag.step_log.finish:
            step = new_step(flag, "finish", flag.step_log.split, now, by="ada").settled("verified", now, "")
        else:
            proposed = step_to_advance(self.readout().release, "finish", "a reason")
            step = new_step(flag, "finish", proposed.split, now, by="ada", why="a reason")
        self.desk.record(flag, step)

    def next_release(self):
        flag = self.desk.read()
        if flag.winner and not flag.step_log.pending:
            self.begin_next_release()
            self.is_stopped = self.excludes_enterprise = False

    def serve_third_variation(self):
        self.flag.set_by_hand(0.5, "third", self.planned().winner or self.file.control)
        self.look_at_flag()
        self.is_edited_by_hand = True

    def turn_flag_off(self):
        self.flag.turn_off()
        self.look_at_flag()
        self.is_edited_by_hand = True

    def override_in_code(self):
        """Give all users a variation that the flag does not give them. Only the traffic shows that."""
        self.override = self.random.choice([self.file.candidate, "third"])
        is_good, self.is_good = self.is_good, False
        is_reported = False
        for _ in range(GRACE + TWO_MINUTES + 1):
            self.tick()
            if is_reported := self.is_alarm_raised:
                break
        is_allowed = self.override != "third" and self.approved[self.file.model] > CANARY
        self.expect(is_reported or is_allowed or not self.file.has_plan, "9: nobody has noticed unapproved traffic")
        self.override, self.is_good = None, is_good

    def remove_or_restore_plan(self):
        self.deploy(has_plan=not self.file.has_plan)

    def edit_control(self):
        is_new = all(dict(file.models)[file.control] != "untested" for file in self.files)
        if is_new and self.file.control == "control":
            self.deploy(models=tuple((dict(self.file.models) | {"control": "untested"}).items()))
            if any(step.stage and step.is_taken for step in self.planned().records):
                self.untested_models.add("untested")

    def edit_flag(self):
        self.flag.set_by_hand(self.random.choice([0, 0.1, 0.8, 1]), self.file.candidate, self.file.control)
        self.look_at_flag()
        self.is_edited_by_hand = True

    def edit_file(self):
        key, route = (self.file.key + 1) % 3, (self.file.route + 1) % 3
        edit = self.random.choice([{"key": key}, {"route": route}, {"key": key, "route": route}, {"days": 7}])
        self.deploy(**edit)

    def revert_file(self):
        self.files.append(self.random.choice(self.files))
        self.publish_file()

    def delete_or_restore_file(self):
        self.is_withdrawn = not self.is_withdrawn
        self.publish_file()

    # Machines

    def fire_rule(self, kind="fallbacks"):
        """Report harm of a candidate that has users, which must lose them at once."""
        if not self.share:
            return
        can_roll_back = self.writes == "accepted" and self.calls_until <= 0 and not self.has_retired_control
        self.report_harm(kind)
        self.expect(not (can_roll_back and self.share), "4: a rule has not rolled the candidate back")

    def harm_a_metric(self):
        if self.share:
            self.harmed_at[self.file.candidate] = to_datetime(self.now)
        self.fire_rule("metric")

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

    def back_up(self):
        self.backup = {name: self.storage.read(name) for name in self.storage.list("steps")}

    def restore(self):
        """Lose all steps since the backup, or all steps. The responders may run on, or start again."""
        self.tick()
        self.tick()
        self.storage.delete(*self.storage.list("steps", "responses", "release-checks"))
        for name, content in self.backup.items():
            self.storage.create_once(name, content)
        self.is_edited_by_hand |= not self.is_stopped or bool(self.late_writes)  # the log no longer explains the flag
        self.excludes_enterprise = False
        self.untested_models.clear()
        if not self.is_stopped or not self.share or self.random.random() < 0.5:
            self.restart_responders()
            self.is_edited_by_hand = True  # it is enough to ask a person
        self.tick()

    def wait(self):
        self.now += 20 * MINUTE

    ACTIONS = (
        *[advance] * 4,
        *[stop, edit_flag, edit_file, fire_rule, break_or_repair_service, finish, next_release] * 2,
        *[adopt, exclude, revert_file, delete_or_restore_file, change_advice, stall_or_resume_workers],
        *[deliver_late_writes, World.crash_at_next_write, World.restart_responders, back_up, restore, wait],
        *[serve_third_variation, turn_flag_off, override_in_code, remove_or_restore_plan, edit_control],
        World.respell_models,
    )

    def play(self, actions, length=12):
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

    # The model

    def read_log(self):
        """Follow the new records, and check the approvals that machines have made."""
        routes = self.model_of_version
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
        history = self.planned().step_log
        if self.is_stopped and step.why is None and history.split_before(step).serves_candidate:
            return  # a restore has lost the stop. This approval must have no effect, which `on_growth` checks.
        if step.why is None:
            earned = {"canary": 0, "ab": 0.1, "expand": 0.1 if self.may_return(step) else CANARY + 0.1}[step.kind]
            self.expect(self.approved[route] >= earned or self.may_resume(step), "3: a route has inherited a stage")
        if step.by == "ada":
            self.needs_person.discard(route)
            self.untested_models.clear()
        self.approved[route] = max(self.approved[route], step.split.share)
        self.is_stopped = False

    def may_resume(self, step):
        """Return whether a person resumes the route's last stage, in which it has caused only failures."""
        routes = self.model_of_version
        earlier = [other for other in self.store.steps.read("route") if other.number < step.number and other.since]
        stage = next((other for other in reversed(earlier) if other.stage), None)
        if stage is None or step.by != "ada":
            return False
        is_same = (stage.kind, stage.experiment_key) == (step.kind, step.experiment_key)
        is_harmless = self.harmed_at.get(step.candidate, stage.since) <= stage.since
        return is_same and routes[stage.version] == routes[step.version] and is_harmless

    def may_return(self, step):
        """Return whether a step's route has had all users in this release, and has caused only failures since."""
        routes = self.model_of_version
        earlier = [other for other in self.store.steps.read("route") if other.number < step.number and other.since]
        wins = [other for other in earlier if other.kind == "expand" and other.experiment_key == step.experiment_key]
        if not wins:
            return False
        has_same_route = all(
            routes[other.version] == routes[step.version]
            for other in earlier
            if other.stage and other.number >= wins[-1].number
        )
        return has_same_route and self.harmed_at.get(step.candidate, wins[-1].since) <= wins[-1].since

    def on_growth(self):
        self.read_log()
        self.expect(self.share <= self.approved[self.file.model] + NOISE, "3: growth without an approval of this route")
        self.expect(self.file.has_plan and not self.is_withdrawn, "5: a withdrawn plan has raised a share")
        self.expect(self.file.model not in self.needs_person, "5: a stopped route has come back by itself")

    def on_turning_on(self):
        records = self.planned().records
        taken = [step for step in records if step.is_taken]
        is_first_step = not any(step.stage for step in taken)
        is_restart = taken and taken[-1].kind == "stop" and records[-1].by == "ada"
        self.expect(is_first_step or is_restart, "8: a flag that a person has turned off is on again")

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
            deadline = to_microseconds(last.approved_at) + (1 if last.kind in {"stop", "exclude"} else 15) * MINUTE
            is_overdue = self.track("overdue", last.is_pending and self.now > deadline, 1)
            is_told = is_overdue and (self.is_alarm_raised or (last.stage and "Step overdue" in self.open_alerts))
            self.expect(not is_overdue or is_told, "6: a step waits silently")

    @property
    def has_retired_control(self):
        finishes = [step for step in self.planned().records if step.kind == "finish" and step.split.share]
        return any(step.control == self.file.control for step in finishes)

    @property
    def has_excess(self):
        if not self.file.has_plan:  # people manage such a flag
            return False
        served = {*filter(None, self.variations)} if self.flag.is_on() else set()
        models = {dict(self.file.models).get(name) for name in served}
        if served - {self.file.control, self.file.candidate} or models & self.untested_models:
            return True
        approved = self.approved[self.file.model]
        return self.share > (approved and approved + NOISE) or (self.excludes_enterprise and self.serves_enterprise)

    @property
    def open_alerts(self):
        """The titles of the alerts that a pager has open, urgent or not."""
        return [title.rpartition(": ")[0] for title in self.inbox.alerts.values()]

    @property
    def is_alarm_raised(self):
        """Whether the status shows a problem that people were told about, or a stop that they were told has failed."""
        alarms = [notification for notification in self.inbox if notification.needs_action]
        told = {line for notification in alarms for line in notification.lines}
        is_stop_reported = self.planned().step_log.state == "stopping" and any(
            " of route" in alarm.title for alarm in alarms
        )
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


class WinnersHistory(History):
    """What happens to a candidate that has got all users."""

    AUTOMATIC = ("canary, ab, expand",)
    ACTIONS = (
        *[History.advance] * 4,
        *[History.fire_rule, History.harm_a_metric] * 2,
        *[History.stop, History.edit_file, History.revert_file, History.exclude, History.adopt, History.wait],
        *[World.crash_at_next_write, World.restart_responders],
    )

    def play(self, actions):
        self.events.append("win")
        while self.planned().step_log.state != "expanded":
            self.tick()
        super().play(actions)


def violations_of(seed, actions=None, kind=None):
    """Play one history. Return its first broken statement with its events, or None."""
    unforeseen = _Unforeseen()
    logging.getLogger().addHandler(unforeseen)
    with tempfile.TemporaryDirectory() as folder:
        kind = kind or (HealthyHistory if seed % 5 == 4 and not actions else History)
        history = kind(seed, Path(folder))
        with history.flag.cleanup:
            history.play(actions or kind.ACTIONS)
        violations = history.violations + unforeseen.errors
    logging.getLogger().removeHandler(unforeseen)
    if not violations:
        return None
    steps = [f"{step.kind} {step.status} by {step.by}" for step in history.planned().step_log.all_steps]
    return f"{violations[0]} of seed {seed} ({history.flag.name}): {' '.join(history.events)} {steps}"


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    failures = 0
    for failure in filter(None, map(violations_of, range(first, first + count))):
        failures += 1
        sys.stdout.write(f"{failure}\n")
    sys.stdout.write(f"{count - failures} passed, {failures} failed\n")
    sys.exit(failures > 0)
