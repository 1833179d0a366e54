"""Notes the records that Kafka's compaction deleted before a worker read them, so that readouts know of the loss."""

from operator import attrgetter

from contracts.durations import Instant
from contracts.times import MIN_TIME
from pipeline.write.partition_buffer import PartitionBuffer
from sinks.committing.manifest import Gap, Manifest


def with_compacted_records(base: Manifest, unsaved: PartitionBuffer, now: Instant) -> tuple[Gap, ...]:
    """Return the gaps of the next manifest. A loss that continues from the last checkpoint extends its gap.

    The lost events are taken to be between the last watermark and the newest event of their topic.
    """
    gaps = [*base.gaps]
    for kind, topic in base.topics.items():
        if not unsaved.compacted[topic.name]:
            continue
        gap = Gap(
            **base.log(topic.name)._asdict(),
            kind=kind,
            reason="compacted",
            first_offset=topic.next_offset,
            next_offset=unsaved.next_offsets[topic.name],
            records=unsaved.compacted[topic.name],
            since=base.watermark or MIN_TIME,
            until=max(unsaved.newest_times.get(topic.name) or now, base.watermark or 0),
            recorded_at=now,
        )
        if earlier := next((other for other in gaps if _is_continued(other, gap)), None):
            gaps.remove(earlier)
            records = (earlier.records or 0) + unsaved.compacted[topic.name]
            gap = gap.model_copy(
                update={"first_offset": earlier.first_offset, "since": earlier.since, "records": records}
            )
        gaps.append(gap)
    return tuple(gaps)


def _is_continued(earlier: Gap, later: Gap) -> bool:
    place_and_reason = attrgetter("generation", "topic", "partition", "reason")
    return place_and_reason(earlier) == place_and_reason(later) and earlier.next_offset == later.first_offset
