"""Up to which time all partitions have been read, and which partitions have stopped."""

from contracts.records import TopicOffsets
from signals.evaluation.progress import ReadProgress
from sinks.committing.manifest import Manifest
from tests.support.pipeline.lab import TOPICS, new_partition

SECOND = 1_000_000


def topics(*ends: int) -> dict[str, TopicOffsets]:
    """Return topics; the partitions of the first have these ends, the others are empty."""
    quiet = dict.fromkeys(range(len(ends)), 0)
    return {
        topic: TopicOffsets(topic, len(ends), quiet, quiet if number else dict(enumerate(ends)))
        for number, topic in enumerate(TOPICS)
    }


def read(number: int, next_offset: int, at: int, watermark: int | None = None) -> Manifest:
    """Return the checkpoint of a partition whose first topic is read up to an offset."""
    base = new_partition(number, 2)
    exposures = base.topics["exposure"].model_copy(update={"next_offset": next_offset})
    return base.successor("a", at, (), topics={**base.topics, "exposure": exposures}, watermark=watermark)


def test_an_empty_partition_does_not_hold_back_the_others() -> None:
    progress = ReadProgress(out_of_orderness=0)
    progress.record_offsets(100 * SECOND, topics(5, 0))
    assert progress.read_through({0: read(0, 5, 90 * SECOND)}) == 100 * SECOND


def test_a_partition_counts_as_read_up_to_the_last_offset_snapshot_that_its_checkpoint_includes() -> None:
    progress = ReadProgress(out_of_orderness=0)
    progress.record_offsets(100 * SECOND, topics(5, 0))
    progress.record_offsets(120 * SECOND, topics(9, 0))
    assert progress.read_through({0: read(0, 7, 110 * SECOND)}) == 100 * SECOND


def test_a_partition_far_behind_is_read_up_to_its_newest_events() -> None:
    progress = ReadProgress(out_of_orderness=60 * SECOND)
    progress.record_offsets(10_000 * SECOND, topics(500, 0))
    assert progress.read_through({0: read(0, 7, 9_000 * SECOND, watermark=40 * SECOND)}) == 100 * SECOND


def test_a_partition_without_a_worker_holds_back_the_others_and_is_reported() -> None:
    progress = ReadProgress(out_of_orderness=0)
    for at in range(0, 700, 20):
        progress.record_offsets(at * SECOND, topics(5, 8))
    manifests = {0: read(0, 5, 600 * SECOND)}
    assert progress.read_through(manifests) is None
    assert progress.stalled_partitions(manifests, 80 * SECOND) == {1: 8}
    assert progress.stalled_partitions({**manifests, 1: read(1, 6, 100 * SECOND)}, 80 * SECOND) == {}, (
        "slow, but not stopped"
    )
