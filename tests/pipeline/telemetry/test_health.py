"""When a worker is ready, and the reasons why it is not."""

from typing import Final

import pytest

from pipeline.telemetry.health import MAX_FETCH_SILENCE, MAX_TAKEOVER_TIME, overdue_after, why_not_ready
from pipeline.write.partition_buffer import PartitionBuffer
from runtime.kafka.fetch import PartitionFetch
from tests.support.pipeline.worker_states import MINUTE, MONO, SECOND, partition, worker

INTERVAL: Final = MINUTE  # between the checkpoints of `worker`


def reasons_of(*partitions: object, **changes: object) -> list[tuple[str, int | None]]:
    return [(reason.kind, reason.partition) for reason in why_not_ready(worker(*partitions, **changes))]  # type: ignore[arg-type]


def test_a_worker_with_healthy_partitions_is_ready() -> None:
    assert reasons_of(partition(0), partition(1)) == []


def test_a_worker_without_partitions_is_ready() -> None:
    """There may be more workers than partitions."""
    assert reasons_of() == []


def test_a_worker_that_was_never_assigned_anything_is_not_ready() -> None:
    assert reasons_of(assigned=False) == [("unassigned", None)]


def test_readiness_reports_a_lake_that_does_not_respond() -> None:
    [reason] = why_not_ready(worker(assigned=False, taking_over_for=MAX_TAKEOVER_TIME + 1))
    assert reason.message == "still taking over partitions after 30 s; check that the lake's disk or bucket answers"
    assert reasons_of(partition(0), taking_over_for=MAX_TAKEOVER_TIME) == []


@pytest.mark.parametrize(
    ("waiting", "ready"),
    [
        pytest.param(5 * INTERVAL, True, id="five intervals"),
        pytest.param(5 * INTERVAL + 1, False, id="more"),
    ],
)
def test_a_worker_whose_checkpoint_is_overdue_is_not_ready(waiting: int, ready: bool) -> None:  # noqa: FBT001
    assert reasons_of(partition(2, PartitionBuffer(since=MONO - waiting))) == ([] if ready else [("not_durable", 2)])


def test_the_not_ready_message_includes_the_checkpoint_error() -> None:
    overdue = worker(partition(2, PartitionBuffer(since=MONO - 412 * SECOND), "the disk is full"))
    [reason] = why_not_ready(overdue)
    assert reason.message == "partition 2: nothing was written to the lake for 412 s: the disk is full"


def test_a_checkpoint_is_overdue_after_five_intervals_but_at_least_ten_seconds() -> None:
    assert overdue_after(SECOND) == 10 * SECOND
    assert overdue_after(MINUTE) == 5 * MINUTE


def test_a_worker_that_gets_no_answer_for_a_topic_is_not_ready() -> None:
    silent = partition(1)
    silent.fetches["outcomes"].fetched_at = MONO - MAX_FETCH_SILENCE - 1
    [reason] = why_not_ready(worker(silent))
    assert (reason.kind, reason.partition) == ("unheard", 1)
    assert reason.message.startswith("partition 1: Kafka has sent no answer for outcomes for 60 s; ")


def test_a_known_cause_replaces_the_guess_that_a_leader_is_down() -> None:
    silent = partition(1)
    silent.fetches["outcomes"].fetched_at = MONO - MAX_FETCH_SILENCE - 1
    [reason] = why_not_ready(worker(silent, connection_problem="the TLS handshake failed"))
    assert reason.message.endswith("for 60 s; the TLS handshake failed")


def test_a_transaction_that_holds_records_back_for_over_a_minute_is_a_reason() -> None:
    held = partition(1)
    outcomes = held.fetches["outcomes"]
    for mono in (MONO - MAX_FETCH_SILENCE, MONO):
        outcomes.note(PartitionFetch(("outcomes", 1), 7, 7, (), 7, at_end=False, held=300), mono)
    assert reasons_of(held) == []
    outcomes.held_since -= 1
    [reason] = why_not_ready(worker(held))
    assert "an open transaction has held back 300 records of outcomes for 60 s" in reason.message

    outcomes.note(PartitionFetch(("outcomes", 1), 7, 9, (), 9, at_end=False, held=300), MONO)  # its successor
    assert reasons_of(held) == []


def test_a_worker_that_pauses_reading_for_memory_is_ready() -> None:
    silent = partition()
    silent.fetches["outcomes"].fetched_at = 0
    assert reasons_of(silent, full=True) == []
