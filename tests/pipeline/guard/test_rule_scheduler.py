"""Slow or failing segment rules delay neither window rules nor other flags."""

import asyncio
import threading

import pytest

from contracts.durations import SECOND
from contracts.flags import ContractBook, load_contract
from pipeline.guard.rule_scheduler import RuleScheduler
from pipeline.guard.signal_publisher import SignalPublisher
from runtime.settings import Settings
from signals.evaluation.windows import WindowEvaluator
from signals.rule_progress import read_progress
from signals.rules.segment_harm import SegmentHarmDetector
from signals.store import SignalStore
from tests.support.signals.lakes import PARTITIONS, Lake
from tests.support.signals.rules import FALLBACKS, during
from tests.support.signals.traffic import MINUTE, START, contract_with, traffic

CONTRACT = contract_with(f"{FALLBACKS}\nharm: {{attribute: plan, segments: [team], metric: resolved, worseBy: 0.05}}")
IDLE = load_contract(CONTRACT.text.replace(CONTRACT.flag_key, "idle"), "idle.yaml")
FLAG = CONTRACT.flag_key


class Worker:
    """A signaller with its clock and a lake, in which harm begins after 20 minutes."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.lake = Lake(traffic(minutes=30, fallbacks=during((20, 30))), flag_key=FLAG)
        self.published = []
        monkeypatch.setattr("pipeline.guard.rule_scheduler.topic_offsets", lambda _: self.lake.topics(self.time))
        monkeypatch.setattr("pipeline.guard.signal_publisher.deliver", self._deliver)
        self.publisher = SignalPublisher(Settings(), SignalStore(self.lake.storage), self)
        self.signaller = RuleScheduler(Settings(), self.lake.storage, self, self.publisher)
        self.signaller.set_contracts(ContractBook([CONTRACT, IDLE]))

    def now(self) -> int:
        return self.time

    mono = now

    def read_until(self, minute: int) -> None:
        self.time = START + minute * MINUTE
        for partition in range(PARTITIONS):
            self.lake.checkpoint(partition, self.time)

    async def run_until(self, is_done) -> None:
        async with asyncio.timeout(60):
            while not is_done():
                self.signaller.start_due(is_evaluator=True)
                self.publisher.start_due()
                await asyncio.sleep(0.01)

    def _deliver(self, _settings, records, _timeout):
        self.published += records
        return records, ""


@pytest.mark.asyncio
async def test_harm_is_published_while_a_segment_rule_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    started, released = threading.Event(), threading.Event()

    def hang(*_):
        started.set()
        released.wait(120)
        return ()

    monkeypatch.setattr(SegmentHarmDetector, "watch", hang)
    worker = Worker(monkeypatch)
    worker.read_until(10)
    await worker.run_until(started.is_set)
    worker.read_until(30)
    await worker.run_until(lambda: worker.published and worker.signaller.lags()[FLAG, "window"] < MINUTE)
    assert worker.signaller.lags()[FLAG, "segment"] == 20 * MINUTE
    released.set()
    await worker.signaller.finish(is_evaluator=False)


@pytest.mark.asyncio
async def test_a_crashing_rule_reports_no_progress_while_other_rules_and_idle_flags_do(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(_detector, seen, _stretch):
        if len(seen):
            raise ZeroDivisionError
        return ()

    monkeypatch.setattr(SegmentHarmDetector, "watch", fail)
    worker = Worker(monkeypatch)
    worker.read_until(10)
    await worker.signaller.finish(is_evaluator=True)
    progress = {(each.flag, each.rules): each.evaluated_through for each in read_progress(worker.lake.storage)}
    assert progress[FLAG, "window"] > START + 9 * MINUTE
    assert progress[FLAG, "segment"] is None
    assert progress["idle", "segment"] == START


@pytest.mark.asyncio
@pytest.mark.parametrize("is_expedited", [False, True])
async def test_a_suspected_outage_is_evaluated_before_the_rules_are_due(monkeypatch, is_expedited):
    worker = Worker(monkeypatch)
    worker.mono = lambda: seconds * SECOND
    seconds = 1
    worker.read_until(10)
    await worker.run_until(lambda: worker.signaller.lags().get((FLAG, "window")) == 20 * SECOND)
    await worker.signaller.finish(is_evaluator=False)

    worker.read_until(30)
    if is_expedited:
        worker.signaller.expedite(worker.time - 20 * SECOND, [FLAG])
    seconds = 5
    for _ in range(2):
        worker.signaller.start_due(is_evaluator=True)
        await worker.signaller.finish(is_evaluator=False)
    assert bool(worker.publisher.store.all()) == is_expedited


@pytest.mark.asyncio
async def test_an_outage_is_published_while_older_events_are_still_being_read(monkeypatch):
    started, released = threading.Event(), threading.Event()

    def hang(*_):
        started.set()
        released.wait(120)
        return ()

    monkeypatch.setattr(WindowEvaluator, "evaluate_windows", hang)
    worker = Worker(monkeypatch)
    worker.read_until(10)
    await worker.run_until(started.is_set)
    worker.read_until(30)
    await worker.run_until(lambda: worker.published)
    released.set()
    await worker.signaller.finish(is_evaluator=False)
