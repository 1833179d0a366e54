"""One broken rule, flag or write stops no other rule, and the progress records say what was really evaluated."""

import asyncio
from itertools import pairwise

import pytest

from contracts.durations import SECOND
from contracts.errors import StorageUnavailable
from contracts.flags import ContractBook, load_contract
from pipeline.guard.rule_scheduler import RuleScheduler
from pipeline.guard.signal_publisher import SignalPublisher
from runtime.background_job import BackgroundJob
from runtime.settings import Settings
from signals.rule_progress import read_progress
from signals.rules.comparison import WorseByDetector
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.metric_threshold import MetricThresholdDetector
from signals.signal import Signal
from signals.store import SignalStore
from tests.support.signals import outages
from tests.support.signals.lakes import PARTITIONS, Lake
from tests.support.signals.traffic import MINUTE, START, contract_with

pytestmark = pytest.mark.nightly

CONTRACT = contract_with("""\
gross: {unusable: true}
slow: {metric: latency, above: 4000, window: 6h, minimumUnits: 200}
quality: {metric: resolved, worseBy: 0.05}
unanswered: {failed: true, above: 0.05, window: 15m, minimumUnits: 50}""")
FLAG = CONTRACT.flag_key
IDLE = load_contract(CONTRACT.text.replace(FLAG, "idle"), "idle.yaml")
ONSET = START + outages.ONSET * SECOND


class Worker:
    """The rules of a worker with default settings, on a simulated clock and without threads."""

    def __init__(self, monkeypatch, requests, denies=lambda _operation, _name: False):
        self.lake = Lake(requests)
        self.time = ONSET - MINUTE
        self.denies = denies
        self.kafka_problem = ""
        self.published = []
        self.lake.storage.on_call = self._check_access
        monkeypatch.setattr(BackgroundJob, "start", lambda job, work, mono: mono >= job.due_at and work())
        monkeypatch.setattr("pipeline.guard.rule_scheduler.topic_offsets", lambda _: self.lake.topics(self.time))
        monkeypatch.setattr("pipeline.guard.signal_publisher.deliver", self._deliver)
        monkeypatch.setattr("pipeline.guard.rule_scheduler._pause_since", lambda *_: 10 * MINUTE)  # as with many flags
        self.restart()

    def restart(self):
        self.publisher = SignalPublisher(Settings(), SignalStore(self.lake.storage), self)
        self.scheduler = RuleScheduler(Settings(), self.lake.storage, self, self.publisher)
        self.scheduler.set_contracts(ContractBook([CONTRACT, IDLE]))

    def now(self):
        return self.time

    mono = now

    def run(self, seconds):
        for _ in range(seconds // 10):
            if (self.time - ONSET) % MINUTE == 0:
                for partition in range(PARTITIONS):
                    self.lake.checkpoint(partition, self.time)
            self.scheduler.start_due(is_evaluator=True)
            self.publisher.start_due()
            self.time += 10 * SECOND

    def progress(self, flag=FLAG):
        return next(record for record in read_progress(self.lake.storage) if record.flag == flag)

    def messages(self):
        """Return for each message of the rule `unanswered` whether it says that the harm has ended."""
        return [signal.ended is not None for signal in self.published if signal.rule == "unanswered"]

    def _check_access(self, operation, name):
        if self.denies(operation, name):
            raise StorageUnavailable(f"cannot {operation} {name}: access denied; check the permissions")

    def _deliver(self, _settings, records, _timeout):
        if self.kafka_problem:
            return [], self.kafka_problem
        self.published += [Signal.model_validate_json(record.value) for record in records]
        return records, ""


def outage(**options):
    return outages.requests(1, per_second=1, **options)


def crash(*_):
    raise ZeroDivisionError


@pytest.mark.slow_variations
@pytest.mark.parametrize("denied", ["writes", "everything"])
def test_denied_folders_stop_no_signal_and_all_is_saved_after_the_repair(monkeypatch, caplog, denied):
    folders = {"signals", "route-histories", "comparisons", "rule-progress"}
    allowed = {"read", "list"} if denied == "writes" else set()
    worker = Worker(
        monkeypatch, outage(lasts=120), lambda call, name: name.split("/")[0] in folders and call not in allowed
    )
    worker.run(200)
    assert worker.messages() == [False]
    worker.run(180)
    assert worker.messages() == [False, True]
    assert caplog.text.count("cannot save rollback signals") == 1

    worker.denies = lambda *_: False
    worker.run(360)
    store = SignalStore(worker.lake.storage)
    assert {signal.id: signal for signal in store.all()} == {signal.id: signal for signal in worker.published}
    assert (store.unsent(), worker.messages()) == ([], [False, True])
    assert all(map(worker.lake.storage.list, folders))
    assert worker.progress().problem == ""


@pytest.mark.slow
def test_the_next_worker_finds_a_signal_that_was_only_in_memory(monkeypatch):
    worker = Worker(
        monkeypatch, outage(lasts=120), lambda _, name: name.startswith("signals/") and "judged" not in name
    )
    worker.run(600)
    worker.denies = lambda *_: False
    worker.restart()
    worker.run(20)
    assert {signal.id for signal in SignalStore(worker.lake.storage).all()} == {
        signal.id for signal in worker.published
    }


def test_a_damaged_signal_file_stops_no_rule(monkeypatch):
    worker = Worker(monkeypatch, outage())
    worker.lake.storage.create_once("signals/0_damaged-000001.json", b"{")
    worker.run(200)
    assert worker.messages() == [False]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "method", "rule"),
    [
        (GrossHarmDetector, "watch", "gross"),
        (MetricThresholdDetector, "observe", "slow"),
        (WorseByDetector, "observe", "quality"),
    ],
)
def test_a_crashing_rule_holds_back_only_the_progress_of_its_flag(monkeypatch, caplog, kind, method, rule):
    worker = Worker(monkeypatch, outage())
    worker.run(10)
    with monkeypatch.context() as patch:
        patch.setattr(kind, method, crash)
        worker.run(480)
    assert worker.messages() == [False]
    assert worker.progress().evaluated_through < worker.time - 3 * MINUTE
    assert worker.progress().problem.startswith(f"cannot evaluate the rule {rule} of {FLAG}: ZeroDivisionError")
    assert caplog.text.count("cannot evaluate") == 1
    assert worker.progress("idle").evaluated_through > worker.time - 2 * MINUTE
    assert worker.progress("idle").problem == ""

    worker.run(130)
    assert worker.progress().evaluated_through > worker.time - 2 * MINUTE
    assert worker.progress().problem == ""


def test_a_signal_that_kafka_refuses_is_a_problem_of_its_flag(monkeypatch):
    worker = Worker(monkeypatch, outage())
    worker.kafka_problem = "not authorized"
    worker.run(250)
    assert "not authorized; run: evidence topics check" in worker.progress().problem
    assert worker.progress("idle").problem == ""

    worker.kafka_problem = ""
    worker.run(70)
    assert (worker.messages(), worker.progress().problem) == ([False], "")


@pytest.mark.slow_variations
@pytest.mark.parametrize("requests", [3_000, 1], ids=["traffic", "no traffic"])
def test_a_healthy_worker_records_recent_progress_every_minute_even_after_a_restart(monkeypatch, requests):
    worker = Worker(monkeypatch, outages.requests(0, per_second=1).slice(0, requests))
    records = set()
    for step in range(42):
        if step == 21:
            asyncio.run(worker.scheduler.finish(is_evaluator=False))
            worker.restart()
        worker.run(10)
        records |= {*worker.lake.storage.list("rule-progress")}
        for flag in (FLAG, "idle"):
            assert worker.time - worker.progress(flag).evaluated_through <= 150 * SECOND
    times = sorted(int(name.split("/")[1].removesuffix(".json")) for name in records)
    assert max(later - earlier for earlier, later in pairwise(times)) == MINUTE
