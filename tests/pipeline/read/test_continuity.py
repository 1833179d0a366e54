"""Whether a partition can continue from its manifest, and whether the consumer group belongs to the lake."""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.structs import OffsetAndMetadata, TopicPartition

from contracts.errors import EvidenceError, KafkaUnavailable, OffsetsLost, TopicsUnfit, WrongLake
from contracts.records import TopicOffsets
from pipeline.read.continuity import (
    adopt_topic_ids,
    check_continuity,
    check_group,
    commit_metadata,
    initial_topic_state,
    lost_offsets_error,
    partition_count,
)
from pipeline.write.checkpoint import first_manifest
from runtime.kafka import topics
from runtime.settings import Settings
from sinks.committing.manifest import NO_TOPIC_ID, Manifest
from tests.support.kafka.brokers import ApacheKafka
from tests.support.pipeline.lab import contract


def state(topic_id: str = "a", partitions: int = 2, first: int = 5) -> TopicOffsets:
    """Return a topic whose partition 1 holds offsets from `first` to 9."""
    return TopicOffsets(topic_id, partitions, {0: 0, 1: first}, {0: 9, 1: 9})


STATES = {name: state() for name in ("exposures", "outcomes", "guardrails")}


def manifest(next_offset: int = 7) -> Manifest:
    """Return the manifest of partition 1 of topics that were read to an offset."""
    marks = {name: initial_topic_state(name, each, 1) for name, each in STATES.items()}
    topics = {name: mark.model_copy(update={"next_offset": next_offset}) for name, mark in marks.items()}
    return first_manifest(partition=1, lake_id="lake", group="g", version="1", topics=topics)


def test_a_new_partition_starts_at_the_earliest_available_offset() -> None:
    mark = initial_topic_state("exposures", state(), 1)
    assert (mark.first_offset, mark.next_offset, mark.closed_offset) == (5, 5, 5)
    assert (mark.name, mark.topic_id, mark.partitions) == ("exposures", "a", 2)


@pytest.mark.parametrize("next_offset", [5, 7, 9])
def test_a_partition_continues_at_an_offset_that_still_exists(next_offset: int) -> None:
    check_continuity(manifest(next_offset), STATES, "lake")


@pytest.mark.parametrize(
    ("lineage", "changed", "lake", "error", "expected"),
    [
        pytest.param(manifest(), {}, "other", WrongLake, "restore manifests/ from a backup", id="another lake"),
        pytest.param(
            manifest(),
            {"topic_id": "b"},
            "lake",
            TopicsUnfit,
            "topic outcomes was deleted and recreated",
            id="again",
        ),
        pytest.param(
            manifest(),
            {"partitions": 3},
            "lake",
            TopicsUnfit,
            r"partition counts differ \(exposures 2, outcomes 3, guardrails 2\)",
            id="one grew",
        ),
        pytest.param(
            manifest(), {"first": 8}, "lake", OffsetsLost, "the records between were deleted unread", id="retention"
        ),
    ],
)
def test_a_lake_that_does_not_match_the_topics_is_an_error(
    lineage: Manifest, changed: dict[str, Any], lake: str, error: type[EvidenceError], expected: str
) -> None:
    with pytest.raises(error, match=expected):
        check_continuity(lineage, STATES | {"outcomes": state(**changed)}, lake)


def test_a_topic_that_gains_an_id_is_not_treated_as_recreated() -> None:
    """An upgrade of Kafka gives topics IDs that had none. After that, another ID is another topic."""
    without = {name: state(NO_TOPIC_ID) for name in STATES}
    marks = {name: initial_topic_state(name, each, 1) for name, each in without.items()}
    before = first_manifest(partition=1, lake_id="lake", group="g", version="1", topics=marks)
    check_continuity(before, STATES, "lake")
    after = adopt_topic_ids(before, STATES)
    check_continuity(after, without, "lake")
    with pytest.raises(TopicsUnfit, match="was deleted and recreated"):
        check_continuity(after, dict.fromkeys(STATES, state("b")), "lake")


def test_partitions_added_to_all_topics_are_an_error() -> None:
    """Keys move to other partitions, so the events of a unit with an open window would be separated."""
    with pytest.raises(TopicsUnfit, match="has 3 partitions, the lake knows 2"):
        check_continuity(manifest(), dict.fromkeys(STATES, state(partitions=3)), "lake")


def test_topics_that_differ_from_the_lake_are_an_error() -> None:
    renamed = {"exposures-v2" if name == "exposures" else name: each for name, each in STATES.items()}
    with pytest.raises(TopicsUnfit, match="filled from topic exposures, which is not among"):
        check_continuity(manifest(), renamed, "lake")


def test_the_error_for_deleted_records_names_the_fix() -> None:
    assert str(lost_offsets_error("outcomes", 1, 7, 8, 9)) == (
        "outcomes [1] holds offsets 8 to 9, but 7 is next: the records between were deleted unread (retention, or "
        "delete-records); continue this lake with: evidence topics adopt"
    )


def test_the_error_for_a_truncated_topic_says_how_many_records_are_gone() -> None:
    assert "the topic was truncated by 2 records" in str(lost_offsets_error("outcomes", 1, 7, 0, 5))


def test_equal_partition_counts_are_accepted() -> None:
    assert partition_count(STATES) == 2


# the consumer group


def commit(settings: Settings, metadata: str) -> None:
    """Commit an offset of each topic's partition 1 with the metadata, as the worker's client does."""

    async def committing() -> None:
        consumer = AIOKafkaConsumer(
            bootstrap_servers=settings.bootstrap_servers, group_id=settings.group, enable_auto_commit=False
        )
        await consumer.start()
        try:
            places = [TopicPartition(topic, 1) for topic in settings.topics]
            consumer.assign(places)
            await consumer.commit({place: OffsetAndMetadata(5, metadata) for place in places})
        finally:
            await consumer.stop()

    asyncio.run(committing())


@pytest.fixture
def settings(apache: ApacheKafka, settings_for: Callable[..., Settings]) -> Settings:
    made = settings_for(apache.bootstrap)
    topics.create_topics(made, [contract()], 2, 1)
    return made


def test_a_new_group_is_accepted(bootstrap: str, settings_for: Callable[..., Settings]) -> None:
    settings = settings_for(bootstrap)
    topics.create_topics(settings, [contract()], 2, 1)
    check_group(settings, "a" * 32, 2)


def test_the_group_of_the_lake_is_accepted(settings: Settings) -> None:
    commit(settings, commit_metadata("a" * 32))
    check_group(settings, "a" * 32, 2)


def test_a_group_of_another_lake_is_an_error_that_names_both_fixes(settings: Settings) -> None:
    commit(settings, commit_metadata("b" * 32))
    with pytest.raises(WrongLake, match=f"belongs to lake {'b' * 32}, but .*EVIDENCE_LAKE .*EVIDENCE_GROUP"):
        check_group(settings, "a" * 32, 2)


@pytest.mark.parametrize("metadata", [pytest.param("", id="none"), pytest.param("wörk ✓", id="somebody else's")])
def test_commit_metadata_that_names_no_lake_is_ignored(settings: Settings, metadata: str) -> None:
    commit(settings, metadata)
    check_group(settings, "a" * 32, 2)


def test_an_unreachable_broker_is_an_error(settings_for: Callable[..., Settings]) -> None:
    began = monotonic()
    with pytest.raises(KafkaUnavailable, match="check that the brokers are up"):
        check_group(settings_for("127.0.0.1:1"), "a" * 32, 2)
    assert monotonic() - began < 10
