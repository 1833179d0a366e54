"""How far a partition may close while others may have its misplaced records. Times are in hours here."""

import pytest

from contracts.records import TopicOffsets
from pipeline.join.copy_barrier import COPY_MEMORY, CopyBarrier, ReadProgress
from tests.support.pipeline.lab import HOUR, TOPICS, new_partition

PATIENCE = 300


def read(number, offset, hour, **changes):
    """Return the progress of a partition that has read all three topics up to `offset`."""
    return ReadProgress(dict.fromkeys(TOPICS, offset), hour * HOUR, new_partition(number, 2).model_copy(update=changes))


def topics(*ends, held=0):
    end = dict(enumerate(ends))
    written = {1: end[1] + held}
    return {name: TopicOffsets(name, len(ends), dict.fromkeys(end, 0), end, written) for name in TOPICS}


def observed(*observations, reroute=True):
    barrier = CopyBarrier(reroute=reroute, patience=PATIENCE)
    for mono, progress, ends in observations:
        barrier.observe({source.manifest.partition: source for source in progress}, ends, mono)
    return barrier


def permit(*observations, reroute=True):
    """Return the hour and the slowest partition of the permit of partition 0."""
    base = observations[-1][1][0].manifest
    granted = observed(*observations, reroute=reroute).permit(base)
    return granted.through // HOUR, granted.slowest


def test_a_partition_closes_only_as_far_as_the_slowest_partition_is_read():
    assert permit((0, [read(0, 9, 90), read(1, 3, 30)], topics(9, 9))) == (30, 1)


def test_a_partition_without_a_checkpoint_may_have_records_of_any_time():
    assert permit((0, [read(0, 9, 90)], topics(9, 9))) == (0, 1)


def test_an_empty_or_idle_partition_delays_nothing():
    assert permit((0, [read(0, 9, 90)], topics(9, 0))) == (90, None)
    assert permit((0, [read(0, 9, 90), read(1, 3, 30)], topics(9, 3))) == (90, None)


def test_records_in_an_open_transaction_are_unread():
    assert permit((0, [read(0, 9, 90), read(1, 3, 30)], topics(9, 3, held=1))) == (30, 1)


def test_a_partition_with_only_invalid_records_passes_by_its_offsets():
    first = (0, [read(0, 9, 90), read(1, 3, 0)], topics(9, 5))
    assert permit(first, (1, [read(0, 10, 91), read(1, 5, 0)], topics(10, 7))) == (90, 1)


def test_nothing_waits_if_workers_do_not_copy():
    assert permit((0, [read(0, 9, 90), read(1, 3, 30)], topics(9, 9)), reroute=False) == (90, None)


def test_records_from_before_a_repartitioning_are_copied_in_any_case():
    unread = {kind: topic.model_copy(update={"backlog_end": 9}) for kind, topic in new_partition(1, 2).topics.items()}
    assert permit((0, [read(0, 9, 90), read(1, 3, 30, topics=unread)], topics(9, 9)), reroute=False) == (30, 1)


@pytest.mark.parametrize(
    ("last_copy_time", "closed_through", "must_read"),
    [
        (None, None, False),
        (HOUR, None, True),
        (HOUR, HOUR + COPY_MEMORY - 1, True),
        (HOUR, HOUR + COPY_MEMORY, False),
    ],
)
def test_a_partition_first_reads_to_its_end_if_copies_may_be_there(last_copy_time, closed_through, must_read):
    own = read(0, 5, 90, closed_through=closed_through)
    barrier = observed((0, [own, read(1, 9, 90, last_copy_time=last_copy_time)], topics(12, 9)))
    assert barrier.permit(own.manifest).copy_ends == (dict.fromkeys(TOPICS, 12) if must_read else {})


@pytest.mark.parametrize(
    ("stuck", "waited", "expected"),
    [
        pytest.param({"totals": {"facts": 1}}, PATIENCE, (90, None), id="nothing was ever copied"),
        pytest.param({"totals": {"facts": 1}}, PATIENCE - 1, (60, 1), id="it may only be slow"),
        pytest.param({"totals": {"facts": 1}, "last_copy_time": HOUR}, PATIENCE, (90, None), id="an old copy"),
        pytest.param({"totals": {"facts": 1}, "last_copy_time": 50 * HOUR}, PATIENCE, (60, 1), id="a recent copy"),
        pytest.param({}, PATIENCE, (60, 1), id="a new lake"),
    ],
)
def test_a_stuck_partition_is_ignored_only_if_it_is_unlikely_to_have_misplaced_records(stuck, waited, expected):
    progress = [read(0, 9, 90, closed_through=60 * HOUR), read(1, 3, 60, **stuck)]
    assert permit((0, progress, topics(9, 9)), (waited, progress, topics(9, 9))) == expected


def test_a_partition_that_advances_is_not_stuck():
    observations = [
        (step * PATIENCE, [read(0, 9, 90), read(1, step, 60 + step, totals={"facts": 1})], topics(9, 9))
        for step in range(3)
    ]
    assert permit(*observations) == (62, 1)
