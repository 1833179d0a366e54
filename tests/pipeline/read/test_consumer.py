"""The private members of Faust and aiokafka that the consumer uses, and what it reports."""
# ruff: noqa: SLF001 - checks private members

import inspect
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final

import pytest
from aiokafka.consumer.subscription_state import SubscriptionState
from faust.tables.recovery import Recovery
from faust.transport import consumer as faust_consumer
from faust.transport.drivers import aiokafka as driver
from faust.types import TP

from pipeline.read import consumer
from pipeline.read.consumer import END_REPORT_INTERVAL_MS, MESSAGE_BYTES, group_fetches, make_app
from runtime.kafka.fetch import PartitionFetch
from runtime.settings import Settings
from tests.support.kafka.batches import batch_of, values

HERE: Final = TP("exposures", 0)
THERE: Final = TP("exposures", 1)


@pytest.mark.parametrize(
    ("function", "arguments"),
    [
        pytest.param(driver.Consumer._new_consumer_thread, "self", id="_new_consumer_thread"),
        pytest.param(driver.Consumer.getmany, "self timeout", id="getmany"),
        pytest.param(driver.Consumer._wait_next_records, "self timeout", id="_wait_next_records"),
        pytest.param(driver.Consumer.perform_seek, "self", id="perform_seek"),
        pytest.param(driver.Consumer.seek_to_committed, "self", id="seek_to_committed"),
        pytest.param(driver.Consumer.commit, "self topics start_new_transaction", id="commit"),
        pytest.param(driver.Consumer.verify_event_path, "self now tp", id="verify_event_path"),
        pytest.param(
            driver.AIOKafkaConsumerThread._create_worker_consumer, "self transport", id="_create_worker_consumer"
        ),
        pytest.param(
            driver.AIOKafkaConsumerThread._fetch_records,
            "self consumer active_partitions timeout max_records",
            id="_fetch_records",
        ),
        pytest.param(driver.AIOKafkaConsumerThread._ensure_consumer, "self", id="_ensure_consumer"),
        pytest.param(driver.AIOKafkaConsumerThread.call_thread, "self fun args kwargs", id="call_thread"),
    ],
)
def test_private_members_have_the_expected_parameters(function: Callable[..., Any], arguments: str) -> None:
    assert list(inspect.signature(function).parameters) == arguments.split()


def test_faust_drives_our_consumer() -> None:
    assert driver.Transport.Consumer is driver.Consumer
    assert consumer.WholeFetchTransport.Consumer is consumer.WholeFetchConsumer
    assert "_thread" in inspect.getsource(faust_consumer.ThreadDelegateConsumer.__init__)


async def no_offsets(_: set[TP]) -> dict[TP, int]:
    return {}


async def ignore(*_: object) -> None:
    pass


def test_taking_partitions_over_has_no_deadline() -> None:
    """After the time that one request may take, Faust would end its recovery, and read nothing any more."""
    assert "perform_seek(), timeout=self.app.conf.broker_request_timeout" in inspect.getsource(Recovery._resume_streams)
    assert make_app(Settings(), no_offsets, ignore, print).conf.broker_request_timeout >= 86_400


def test_faust_does_not_check_the_fetches() -> None:
    """Five minutes after the start, it would log an error for each partition that was just assigned."""
    assert "self.verify_event_path(" in inspect.getsource(faust_consumer.Consumer.verify_all_partitions_active)
    checked = []
    own = SimpleNamespace(_thread=SimpleNamespace(verify_event_path=lambda _now, tp: checked.append(tp)))
    driver.Consumer.verify_event_path(own, 301, HERE)
    consumer.WholeFetchConsumer.verify_event_path(own, 301, THERE)
    assert checked == [HERE]


def test_faust_drops_messages_of_another_generation_and_earlier_offsets() -> None:
    """The consumer therefore gives each message the current generation and the next offset."""
    assert "offset >= r_offset" in inspect.getsource(faust_consumer.Consumer._drain_messages)
    assert "generation_id" in inspect.getsource(inspect.getmodule(driver.Consumer) or driver)


@pytest.mark.asyncio
async def test_the_app_makes_a_consumer_that_starts_at_offsets_of_the_lake() -> None:
    app = make_app(Settings(bootstrap_servers="127.0.0.1:1"), no_offsets, ignore, print)
    consumer = app.new_consumer()
    assert consumer._subscription.reassignment_in_progress
    assert (consumer._auto_offset_reset, consumer._isolation_level) == ("none", "read_committed")
    await consumer.stop()


@pytest.mark.parametrize(
    ("sizes", "groups"),
    [([], []), ([0, 1, MESSAGE_BYTES - 1, 1], [[0, 1, 2], [3]]), ([MESSAGE_BYTES + 1, 1, 1], [[0], [1, 2]])],
)
def test_small_fetches_share_a_message_of_limited_size(sizes: list[int], groups: list[list[int]]) -> None:
    fetches = [
        PartitionFetch(TP("exposures", number), 0, 9, [memoryview(bytes(size)), range(1, 9)], 9, at_end=False)
        for number, size in enumerate(sizes)
    ]
    assert [[fetch.topic_partition[1] for fetch in group] for group in group_fetches(fetches)] == groups


# reports

A, B, C = (memoryview(batch_of(values(b"{}", base=offset))) for offset in (10, 11, 19))


class Reporter:
    """A thread that never started, with a real subscription whose partition is at offset 10."""

    def __init__(self) -> None:
        self._subscription = SubscriptionState()
        self._subscription.subscribe({HERE.topic})
        self._subscription.assign_from_subscribed([HERE, THERE])
        self._thread = object.__new__(consumer._ConsumerThread)
        self.state = self._subscription.subscription.assignment.state_value(HERE)
        self.state.seek(10)
        self._thread._reported = {HERE: consumer._Report(10, 0, at_end=False, state=self.state)}

    def assign_again(self, position: int) -> None:
        """Assign the partition again, as a rebalance does, at the group's committed offset."""
        self._subscription.assign_from_subscribed([HERE, THERE])
        self.state = self._subscription.subscription.assignment.state_value(HERE)
        self.state.seek(position)

    def respond(self, at: int, *, position: int, highwater: int, stable: int | None = None) -> None:
        """Move the position, as a response at the time `at` (ms) does."""
        self.state.seek(position)
        self.state.timestamp, self.state.highwater, self.state.lso = at, highwater, stable

    def report(self, *batches: memoryview) -> PartitionFetch | None:
        client = SimpleNamespace(_subscription=self._subscription, seek=lambda _, offset: self.state.seek(offset))
        return self._thread._report(client, HERE, batches)


@pytest.mark.asyncio
async def test_records_are_reported_with_the_offsets_that_they_span() -> None:
    reporter = Reporter()
    reporter.respond(1_000, position=13, highwater=20)
    assert reporter.report(A, B) == PartitionFetch(HERE, 10, 13, (A, B), 20, at_end=False)
    reporter.respond(1_100, position=20, highwater=20)
    assert reporter.report(C) == PartitionFetch(HERE, 13, 20, (C,), 20, at_end=False)


@pytest.mark.asyncio
async def test_partitions_may_be_paused_while_a_fetch_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch_nothing(*_):
        return {}

    active = {HERE, THERE}
    monkeypatch.setattr(driver.AIOKafkaConsumerThread, "_fetch_records", fetch_nothing)
    monkeypatch.setattr(consumer._ConsumerThread, "_report", lambda *_: active.clear())  # as the other thread may
    thread = object.__new__(consumer._ConsumerThread)
    thread.consumer = SimpleNamespace(flow_active=True)
    assert await thread._fetch_records(None, active) == {}


@pytest.mark.asyncio
async def test_offsets_without_records_are_reported() -> None:
    """A control record or an aborted batch only moves the position."""
    reporter = Reporter()
    reporter.respond(1_000, position=12, highwater=12)
    assert reporter.report() == PartitionFetch(HERE, 10, 12, (), 12, at_end=True)


@pytest.mark.asyncio
async def test_the_reported_end_offset_excludes_uncommitted_records() -> None:
    reporter = Reporter()
    reporter.respond(1_000, position=12, highwater=20, stable=15)
    assert reporter.report(A) == PartitionFetch(HERE, 10, 12, (A,), 15, at_end=False)


@pytest.mark.asyncio
async def test_an_open_transaction_is_reported_at_intervals_and_never_as_the_end() -> None:
    reporter = Reporter()
    fetches = []
    for at in (END_REPORT_INTERVAL_MS, 2 * END_REPORT_INTERVAL_MS - 1, 2 * END_REPORT_INTERVAL_MS):
        reporter.respond(at, position=10, highwater=20, stable=10)
        fetches.append(reporter.report())
    assert [fetch and (fetch.held, fetch.at_end) for fetch in fetches] == [(10, False), None, (10, False)]


@pytest.mark.asyncio
async def test_a_fetch_without_progress_is_not_reported() -> None:
    reporter = Reporter()
    assert reporter.report() is None
    reporter.respond(1_000, position=10, highwater=11)
    assert reporter.report() is None


@pytest.mark.asyncio
async def test_the_end_is_reported_when_a_response_brings_nothing_more() -> None:
    reporter = Reporter()
    reporter.respond(1_000, position=11, highwater=11)
    assert reporter.report(A) == PartitionFetch(HERE, 10, 11, (A,), 11, at_end=False)
    assert reporter.report() is None, "no response since"
    reporter.respond(1_500, position=11, highwater=11)
    assert reporter.report() == PartitionFetch(HERE, 11, 11, (), 11, at_end=True)


@pytest.mark.asyncio
async def test_a_topic_that_stays_at_its_end_is_reported_at_intervals() -> None:
    reporter = Reporter()
    reporter.respond(1_000, position=10, highwater=10)
    assert reporter.report() == PartitionFetch(HERE, 10, 10, (), 10, at_end=True)
    reporter.respond(1_000 + END_REPORT_INTERVAL_MS - 1, position=10, highwater=10)
    assert reporter.report() is None
    reporter.respond(1_000 + END_REPORT_INTERVAL_MS, position=10, highwater=10)
    assert reporter.report() == PartitionFetch(HERE, 10, 10, (), 10, at_end=True)


@pytest.mark.asyncio
async def test_a_partition_is_not_reported_before_its_position_is_set() -> None:
    """Before that, the position comes from aiokafka, not from the lake."""
    reporter = Reporter()
    reporter._thread._reported.clear()
    reporter.respond(1_000, position=12, highwater=12)
    assert reporter.report(A, B) is None


@pytest.mark.asyncio
@pytest.mark.parametrize("position", [pytest.param(5, id="behind the lake"), pytest.param(15, id="ahead of it")])
async def test_a_partition_that_is_assigned_again_continues_at_its_offset(position: int) -> None:
    """Records fetched from the group's offset are dropped: some were read before, or some would be missing."""
    reporter = Reporter()
    reporter.assign_again(position)
    reporter.respond(1_000, position=20, highwater=20)
    assert reporter.report(C) is None
    assert reporter.state.position == 10
