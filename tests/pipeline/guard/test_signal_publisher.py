"""Severe issues are signalled whatever the lake does, and recorded once."""

import asyncio
import threading

import pytest

from contracts.durations import MINUTE
from contracts.errors import StorageUnavailable
from contracts.flags import ContractBook, load_contract
from pipeline.guard.guardrail_watch import STALL_TIMEOUT, GuardrailWatch
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.validate.decoder import BatchDecoder
from runtime.settings import Settings
from signals.signal import Signal
from signals.store import SignalStore
from tests.support.deployment.deployment import guardrail
from tests.support.kafka.memory_reader import MemoryReader
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import FLAG, NOON
from tests.support.pipeline.records import a_record
from tests.support.threads import race
from tests.support.waiting import until

BOOK = ContractBook([load_contract(FLAG + "  rollbackWhen:\n    toxic: {guardrails: [toxicity]}\n", "route.yaml")])


class Fleet:
    """Two workers with their clock, lake and topic of signals."""

    def __init__(self):
        self.time = NOON
        self.storage = MemoryStorage()
        self.published = []
        self.workers = [SignalPublisher(Settings(), SignalStore(self.storage), self) for _ in range(2)]
        for worker in self.workers:
            worker.set_contracts(BOOK)

    def now(self):
        return self.time

    mono = now

    def deliver(self, _settings, records, _timeout):
        self.published += [Signal.model_validate_json(record.value) for record in records]
        return records, ""

    def run_until(self, is_done):
        def step():
            self.time += 1_000_000
            for worker in self.workers:
                worker.start_due()
            return is_done()

        until(step)

    def finish(self):
        """Return the signals in the lake, all of which must be marked as published."""
        for worker in self.workers:
            asyncio.run(worker.finish())
        assert SignalStore(self.storage).unsent() == []
        return SignalStore(self.storage).all()


@pytest.fixture
def fleet(monkeypatch):
    fleet = Fleet()
    monkeypatch.setattr("pipeline.guard.signal_publisher.deliver", fleet.deliver)
    return fleet


@pytest.fixture(params=["hangs", "fails"])
def recover(request, fleet):
    is_back = threading.Event()

    def outage(*_):
        if not is_back.wait(60 if request.param == "hangs" else 0):
            raise StorageUnavailable("the bucket is down")

    fleet.storage.on_call = outage
    yield is_back.set
    is_back.set()


def report(minute):
    return a_record(guardrail("a", 12 + minute / 60).value, minute, timestamp=(NOON + minute * MINUTE) // 1000)


def reported(minute):
    return BatchDecoder(BOOK, 2**20, 10**15).decode("guardrail", "guardrails", [report(minute)], NOON).events


def test_an_issue_is_published_once_during_an_outage_and_recorded_afterwards(fleet, recover):
    worker = fleet.workers[0]
    for minute in (0, 5):
        worker.detect_severe_issues(reported(minute), minute)
    fleet.run_until(lambda: fleet.published)
    recover()
    worker.record_severe_issues([reported(5)], 5)  # the checkpoint of the later report comes first
    assert fleet.finish() == fleet.published
    assert len(fleet.published) == 1


def test_a_signal_is_ended_if_it_duplicates_a_signal_in_the_lake(fleet, recover):
    for minute, worker in enumerate(fleet.workers):
        worker.detect_severe_issues(reported(minute), minute)
    fleet.run_until(lambda: len(fleet.published) == 2)
    recover()
    recorded = fleet.finish()
    latest = {signal.id: signal for signal in fleet.published}
    assert [signal for signal in latest.values() if signal.ended is None] == recorded
    assert len(recorded) == 1


@pytest.mark.slow
def test_threads_that_report_the_same_harm_raise_one_signal(fleet):
    def work(thread):
        worker = fleet.workers[thread % 2]
        for minute in range(thread, 24, 8):
            worker.detect_severe_issues(reported(minute), thread)
            worker.record_severe_issues([reported(minute)], thread)

    race(work)
    assert fleet.finish() == fleet.published
    assert len(fleet.published) == 1


def test_a_stalled_worker_still_detects_a_severe_issue(fleet, recover):
    topics = MemoryReader({"guardrails": {7: [report(0)]}})
    watch = GuardrailWatch(Settings(), lambda: topics, fleet.workers[0].detect_severe_issues, fleet)
    watch.start_due(BOOK, read_at=fleet.time - STALL_TIMEOUT)
    fleet.run_until(lambda: fleet.published)
    assert fleet.published[0].evidence.offsets[0].partition == 7
