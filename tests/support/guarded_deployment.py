"""A relay, a worker and a responder with default settings, on a simulated clock. Each of them can fail.

The checkpoints, rules, reports and the responder are the real code. Kafka is in memory, and threads run in turn.
"""

import json
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count

from contracts.durations import MINUTE, SECOND
from contracts.errors import KafkaUnavailable, StorageUnavailable
from contracts.records import TopicOffsets
from contracts.times import format_time, to_datetime
from operations import status
from operations.dev.starter import StarterFlag
from operations.local_worker import LocalWorker
from pipeline.flag_files.in_use import FlagsInUse
from pipeline.guard.rule_scheduler import RuleScheduler
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.partitions.owned import OwnedPartition, TopicFetches
from pipeline.telemetry.reports import WorkerReporter
from readout.decide.readout import readout
from readout.observe.lake import observe
from responder.policy import ResponsePolicy
from responder.respond.metrics import ResponderHealth
from responder.respond.process import ResponderConnections, ResponderProcess
from runtime.background_job import BackgroundJob
from runtime.kafka.relay_progress import RelayProgress, SourceProgress
from runtime.settings import Settings
from signals.store import SignalStore
from sinks.committing.contract_store import ContractStore
from sinks.committing.lineage import open_lake
from sinks.storage import LocalStorage
from tests.support.flag_services.splits import FlagdFlag
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.pipeline import worker_states
from tests.support.pipeline.lab import TOPICS, new_partition
from tests.support.pipeline.records import a_record
from tests.support.rehearsal import START, Inbox

STEP = 5 * SECOND
PARTS = ("relay", "worker", "rules", "responder")
FAULTS = ("killed", "hung", "without Kafka", "without the lake")

_WRITES = {"create_once", "replace", "write", "copy", "delete"}


class GatedStorage:
    """The lake as one part sees it. `denies` gets the operation and its first argument."""

    listing_s = 0.0

    def __init__(self, storage, denies):
        self._storage, self._denies = storage, denies

    def __getattr__(self, operation):
        def call(*arguments):
            names = [*arguments[0]] if arguments and isinstance(arguments[0], dict) else arguments[:1]
            for name in names:
                if self._denies(operation, str(getattr(name, "name", name))):
                    raise StorageUnavailable(f"cannot {operation} {name}: AccessDenied; check the permissions")
            return getattr(self._storage, operation)(*arguments)

        return call


class GatedReader:
    """Kafka as one part sees it."""

    def __init__(self, reader, check):
        self._reader, self._check = reader, check

    def __getattr__(self, name):
        self._check()
        return getattr(self._reader, name)


class SimulatedWorker:
    """The owner of the only partition. It makes a checkpoint once a minute."""

    def __init__(self, world, *, reports_rules=True):
        self._world, self._reports_rules = world, reports_rules
        storage, rules_storage = world.storage_of("worker"), world.storage_of("worker", "rules")
        book = world.book
        self._writer = LocalWorker(storage, world.settings, world.now, world.new_id, first=new_partition())
        self._writer.use(book)
        self._writer.partition.resume_idle(self._writer.base, world.time, world.time)
        self._fetches = {topic: TopicFetches(0, world.time) for topic in TOPICS}
        self._unsaved, self._error, self._relay = None, "", None
        self._checkpoint_at = world.time + MINUTE
        self._reporter = WorkerReporter(storage, world.new_id(), 1, world.time)
        self._publisher = SignalPublisher(world.settings, SignalStore(rules_storage), world)
        self._publisher.set_contracts(book)
        self._rules = RuleScheduler(world.settings, rules_storage, world, self._publisher)
        self._rules.set_contracts(book)

    def step(self):
        world = self._world
        with suppress(KafkaUnavailable):
            world.check_kafka("worker")
            self._read()
        if self._unsaved or world.time >= self._checkpoint_at:
            self._checkpoint()
        if world.is_running("rules"):
            for _ in range(2):  # the first thread starts the second
                self._rules.start_due(is_evaluator=True)
        self._publisher.start_due()
        self._report()

    def _read(self):
        world, writer = self._world, self._writer
        writer.mono = world.time
        for topic, kind in TOPICS.items():
            log = world.topics.logs[topic][0]
            writer.read(kind, log[writer.next_offsets[kind] :], at_end=True)
            self._fetches[topic] = TopicFetches(len(log), world.time, first_end=0)
        self._relay = world.relay_progress().report

    def _checkpoint(self):
        self._unsaved = self._unsaved or self._writer.freeze()
        self._checkpoint_at = self._world.time + MINUTE
        try:
            self._writer.commit(self._unsaved)
            self._unsaved, self._error = None, ""
        except StorageUnavailable as error:
            self._error = str(error)

    def close_due_windows(self):
        self._read()
        self._writer.checkpoint("due")

    def close_all_windows(self):
        self._writer.checkpoint("everything")

    def stop_at_end(self):
        self._reporter.publish(self._observe(status="stopped", is_at_end=True))

    def _report(self):
        report = self._observe()
        if self._reporter.is_due(report):
            self._reporter.publish(report)

    def _observe(self, **options):
        writer, now = self._writer, self._world.time
        owned = OwnedPartition(
            writer.partition, writer.base, self._fetches, 0, 0, unsaved=self._unsaved, checkpoint_error=self._error
        )
        links = {"rule_progress": self._rules.progress(), "relay": self._relay} if self._reports_rules else {}
        return self._reporter.observe(worker_states.worker(owned, now=now, mono=now, **links), **options)


class GuardedDeployment:
    """An A/B test with the flag file of `evidence init`. All events pass the relay."""

    def __init__(self, folder, monkeypatch, *, share=0.5, reads_split=True, telemetry_rule="{for: 20m}"):
        self.time = START
        self.faults = {}
        """By part."""
        self.denies = lambda _operation, _name: False
        """The requests that the lake denies to all parts."""
        self.requests_per_step, self.candidate_fails = 6, False
        self.reads_split = reads_split
        self.silent, self.rejected = set(), set()
        """The variations whose events are lost, and those whose events are invalid."""
        self.delay = 0
        """How long the candidate's requests take."""
        self.only_user = None
        self.inbox = Inbox()
        self.topics = MemoryReader({topic: {0: []} for topic in (*TOPICS, "rollback_signals")})
        self._ids, self._source, self._relayed_through = count(1), [], self.time

        self.flag = FlagdFlag(folder, self.now).__enter__()
        self.set_share(share)
        self._credit, self._under_way = 0, []
        self.settings = Settings(bootstrap_servers="127.0.0.1:1", lake=str(folder / "lake"), flags=folder / "flags")
        self.storage = LocalStorage(folder / "lake")
        open_lake(self.storage, lambda: "lake")
        StarterFlag(self.flag.key, "old", "new").save(self.settings.flags, to_datetime(self.time) - timedelta(hours=1))
        [file] = self.settings.flags.glob("*.yaml")
        file.write_text(file.read_text().replace("{for: 20m}", telemetry_rule))
        self._load_flag_file()

        monkeypatch.setattr(BackgroundJob, "start", lambda job, work, mono: mono >= job.due_at and work())
        monkeypatch.setattr("pipeline.guard.rule_scheduler.topic_offsets", lambda _: self._offsets())
        monkeypatch.setattr("pipeline.guard.signal_publisher.deliver", self._deliver)
        monkeypatch.setattr(status, "_read_kafka", lambda *_: status._KafkaState((), relay=self.relay_progress()))  # noqa: SLF001
        self.worker, self.responder = SimulatedWorker(self), self.new_responder()

    def _load_flag_file(self):
        self.book = FlagsInUse(self.settings.flags, ContractStore(self.storage), self.now).read()
        self.contract = self.book.flags[self.flag.key]

    def now(self):
        return self.time

    mono = now

    def new_id(self):
        return f"{next(self._ids):x}"

    def set_share(self, share):
        self.share = share
        self.flag.set_by_hand(share)

    # faults

    def is_running(self, part):
        return self.faults.get(part) not in {"killed", "hung"}

    def check_kafka(self, *parts):
        if "without Kafka" in map(self.faults.get, parts):
            raise KafkaUnavailable("no Kafka broker answers; check the network")

    def storage_of(self, *parts):
        def denies(operation, name):
            return "without the lake" in map(self.faults.get, parts) or self.denies(operation, name)

        return GatedStorage(self.storage, denies)

    def deny_folder(self, folder, *, reads=True):
        self.denies = lambda operation, name: name.partition("/")[0] == folder and (reads or operation in _WRITES)

    def repair(self):
        """End all faults. A process that was killed starts anew."""
        faults, self.faults = self.faults, {}
        self.denies = lambda _operation, _name: False
        self.silent, self.rejected = set(), set()
        if "killed" in {faults.get("worker"), faults.get("rules")}:
            self.worker = SimulatedWorker(self)
        if faults.get("responder") == "killed":
            self.responder = self.new_responder()

    # time

    def run(self, duration, until=lambda: False, step=STEP):
        """Let time pass. Return whether the condition has come true, which ends the run."""
        end = self.time + duration
        while self.time < end and not until():
            self.time += step
            self._serve()
            self._relay()
            if self.is_running("worker"):
                self.worker.step()
            if self.is_running("responder"):
                self._respond()
        return bool(until())

    # what people see

    def is_rolled_back(self):
        flag = json.loads(self.flag.file.read_text())["flags"][self.flag.key]
        return "candidate" not in json.dumps(flag.get("targeting"))

    @property
    def pages(self):
        """The titles of the notifications that ask a person to act."""
        return [notification.title for notification in self.inbox if notification.needs_action]

    def status(self):
        return status.read_status(self.settings, self.time)

    def readout(self, flag_key=None):
        return readout(observe(self.settings.lake, flag_key or self.flag.key, to_datetime(self.time)))

    def late_links(self):
        """Return the links that the responder's metric names."""
        samples = ResponderHealth(self.responder, 0).samples()
        return [labels[0] for name, labels, _ in samples if name == "evidence_responder_late_links"]

    # the parts

    def relay_progress(self):
        through = self._relayed_through if self._source else self.time
        return RelayProgress((SourceProgress("calls", len(self._source), through),), {})

    def new_responder(self):
        connections = ResponderConnections(
            storage=self.storage_of("responder"),
            open_reader=lambda: GatedReader(self.topics, partial(self.check_kafka, "responder")),
            release_service=self.flag.service() if self.reads_split else None,
            publish=lambda _: None,
            compute=lambda _: None,
            notifier=self.inbox,
            show=lambda _: None,
            clock=self.now,
        )
        policy = ResponsePolicy(self.flag.service(), True, MINUTE, 2 * MINUTE, "")  # noqa: FBT003
        return ResponderProcess(self.settings, policy, connections, announces_readouts=False)

    def _respond(self):
        process = self.responder
        process.silences.ask_service(self.time)
        for work in (lambda: process.signals.read(self.time), process.update_traffic):
            with suppress(KafkaUnavailable):  # their threads try again
                work()
        process.rollbacks.step(self.now)
        process.record_presence()
        process.health.refresh(self.time)
        process.pipeline.step(self.time)

    def _serve(self):
        share = 0 if self.is_rolled_back() else self.share
        for number in range(self.requests_per_step):
            self._credit += share
            variation = "candidate" if self._credit >= 1 and not self.only_user else "control"
            self._credit %= 1
            if variation not in self.silent:
                end = self.time + (self.delay if variation == "candidate" else 0)
                events = self._events(variation, self.time - STEP * number // self.requests_per_step)
                self._under_way += [(end, event) for event in events]
        self._source += [event for end, event in self._under_way if end <= self.time]
        self._under_way = [(end, event) for end, event in self._under_way if end > self.time]

    def _events(self, variation, began_at):
        failed = self.candidate_fails and variation == "candidate"
        event = {"flagKey": self.flag.key, "unitId": self.only_user or self.new_id(), "variation": variation}
        event["timestamp"] = "just now" if variation in self.rejected else format_time(began_at)
        route = {"modelRoute": "old" if variation == "control" else "new", "assignmentUnit": "user"}
        yield "exposures", {"event": "answer", "failed": failed, **event, **route}
        yield "outcomes", {"event": "task_done", "solved": not failed, **event}
        yield "outcomes", {"event": "ai_model_call", "latencyMs": 900, "estimatedCost": 1, **event}

    def _relay(self):
        """Relay all that waits. A relay does not use the lake."""
        if self.faults.get("relay") in {None, "without the lake"}:
            for topic, event in self._source:
                self._append(topic, json.dumps(event).encode())
            self._source, self._relayed_through = [], self.time

    def _append(self, topic, value, time=None):
        log = self.topics.logs[topic][0]
        log.append(a_record(value, len(log), timestamp=(time or self.time) // 1000))

    def _offsets(self):
        self.check_kafka("worker", "rules")
        return {topic: TopicOffsets(topic, 1, {0: 0}, {0: len(self.topics.logs[topic][0])}) for topic in TOPICS}

    def _deliver(self, _configuration, records, _timeout_s):
        try:
            self.check_kafka("worker", "rules")
        except KafkaUnavailable as error:
            return [], str(error)
        for record in records:
            self._append("rollback_signals", record.value)
        return records, ""
