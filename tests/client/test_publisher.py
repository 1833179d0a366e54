"""The behaviour that `KafkaPublisher` and `MemoryPublisher` have in common."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from evidence_client import Counts, Evidence, KafkaPublisher, Loss, MemoryPublisher, Message, Publisher
from evidence_client.events import Kind
from runtime.settings import Settings
from tests.support.client.assignments import RAN, assigned
from tests.support.client.topics import Topics
from tests.support.waiting import until

Make = Callable[[Callable[[Loss], object] | None], Publisher]


@pytest.fixture(params=["memory", pytest.param("kafka", marks=pytest.mark.embedded)])
def make(request: pytest.FixtureRequest, settings_for: Callable[..., Settings]) -> Iterator[Make]:
    made: list[Publisher] = []

    def make_one(on_loss: Callable[[Loss], object] | None = None) -> Publisher:
        if request.param == "memory":
            made.append(MemoryPublisher(on_loss))
        else:
            topics = Topics(settings_for(request.getfixturevalue("embedded")))
            made.append(topics.publisher(on_loss=on_loss))
        return made[-1]

    yield make_one
    for publisher in made:
        publisher.close(5)


def message(number: int, kind: Kind = "outcome") -> Message:
    return Message(kind, f"unit-{number}".encode(), b'{"number":%d}' % number)


def total(counts: Counts) -> int:
    return counts.acknowledged + counts.queued + sum(counts.dropped.values())


def test_published_events_are_acknowledged(make: Make) -> None:
    publisher = make(None)
    assert [publisher.publish(message(number)) for number in range(50)] == [True] * 50
    assert publisher.flush(20) == 0
    counts = publisher.counts()
    assert (counts.recorded, counts.acknowledged, counts.queued, counts.queued_bytes) == (50, 50, 0, 0)
    assert (counts.dropped, counts.skipped) == ({}, {})


def test_dropped_events_are_counted_and_reported(make: Make) -> None:
    losses: list[Loss] = []
    publisher = make(losses.append)
    publisher.drop("invalid", "unitId should be a string, not int")
    until(lambda: losses, what="the callback")
    assert losses == [Loss("invalid", 1, "unitId should be a string, not int")]
    assert publisher.counts().dropped == {"invalid": 1}
    assert publisher.counts().recorded == 1


def test_skipped_events_are_counted_but_not_reported_as_losses(make: Make) -> None:
    losses: list[Loss] = []
    publisher = make(losses.append)
    publisher.skip("hedged", "")
    publisher.skip("not_executed", "")
    publisher.close(5)
    assert publisher.counts().skipped == {"hedged": 1, "not_executed": 1}
    assert (publisher.counts().recorded, losses) == (0, [])


def test_skips_and_losses_are_logged(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    publisher = make(None)
    publisher.skip("not_executed", "call run.executed()")
    publisher.drop("internal", "RuntimeError")
    publisher.close(5)
    lines = {record.getMessage() for record in caplog.records if record.name == "evidence_client"}
    assert "1 not recorded: not_executed (call run.executed())" in lines
    assert "1 events lost: internal (RuntimeError)" in lines


def test_a_missing_assignment_logs_no_warning(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    """If a flag assigns only one unit in ten, most requests have no assignment."""
    caplog.set_level("INFO", "evidence_client")
    publisher = make(None)
    publisher.skip("no_assignment", "")
    publisher.close(5)
    assert [record.levelname for record in caplog.records if record.name == "evidence_client"] == ["INFO"]


@pytest.mark.parametrize("fault", [RuntimeError, SystemExit])
def test_a_callback_that_raises_does_not_stop_the_publisher(
    make: Make, caplog: pytest.LogCaptureFixture, fault: type[BaseException]
) -> None:
    def fail(_: Loss) -> None:
        raise fault

    publisher = make(fail)
    publisher.drop("invalid", "")
    until(lambda: "the on_loss callback raised" in caplog.text, what="the log line")
    assert publisher.publish(message(1))
    assert publisher.flush(20) == 0
    assert publisher.counts().acknowledged == 1


def test_closing_flushes_and_refuses_later_events(make: Make) -> None:
    losses: list[Loss] = []
    publisher = make(losses.append)
    publisher.publish(message(1))
    assert publisher.close(20) == 0
    assert not publisher.publish(message(2))
    assert publisher.counts().dropped == {"closed": 1}
    assert publisher.counts().acknowledged == 1
    assert [loss.reason for loss in losses] == ["closed"]


def test_a_loss_after_closing_is_reported_at_once(make: Make) -> None:
    losses: list[Loss] = []
    publisher = make(losses.append)
    publisher.drop("invalid", "")
    until(lambda: losses, what="the callback")
    publisher.close(20)
    publisher.drop("invalid", "")
    assert [loss.count for loss in losses] == [1, 1]


def test_closing_again_changes_nothing(make: Make) -> None:
    publisher = make(None)
    publisher.publish(message(1))
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(publisher.close, [20.0] * 4)) == [0] * 4
    assert publisher.close(0) == 0


def test_closing_without_an_event_takes_no_time(make: Make) -> None:
    publisher, began = make(None), time.monotonic()
    assert publisher.close(20) == 0
    assert time.monotonic() - began < 5


@pytest.mark.nightly
@pytest.mark.slow
def test_counts_always_add_up(make: Make) -> None:
    publisher = make(None)
    evidence = Evidence(publisher)
    stop = threading.Event()

    def serve(thread: int) -> int:
        for number in range(300):
            with evidence.run(assigned(f"{thread}-{number}")) as run:
                run.executed(**RAN)
            run.outcome("answered", {"number": number})
            run.outcome("", {})
        return 900

    def watch() -> int:
        seen = 0
        while not stop.is_set():
            counts = publisher.counts()
            assert counts.recorded == total(counts)
            seen += 1
        return seen

    with ThreadPoolExecutor(5) as pool:
        watching = pool.submit(watch)
        assert sum(pool.map(serve, range(4))) == 3_600
        stop.set()
        assert watching.result() > 0
    assert evidence.flush(20) == 0
    counts = publisher.counts()
    assert (counts.recorded, counts.acknowledged, counts.dropped) == (3_600, 2_400, {"invalid": 1_200})


def test_both_implementations_satisfy_the_publisher_protocol() -> None:
    publishers: list[Publisher] = [MemoryPublisher(), KafkaPublisher({"bootstrap.servers": "127.0.0.1:1"})]
    assert [publisher.close(0) for publisher in publishers] == [0, 0]
