"""Checks that the topics and the consumer group still match the offsets and IDs stored in the lake.

To a consumer a topic looks the same after it was recreated or truncated, lost unread records to retention, or got more
partitions. Reading on would silently lose or duplicate records, so each of these is an error that says what to do.
"""

from collections.abc import Mapping
from typing import Final

from contracts.errors import OffsetsLost, TopicsUnfit, WrongLake
from contracts.records import TopicOffsets
from contracts.text.formatting import count_of
from runtime.kafka.group_offsets import committed_offsets
from runtime.settings import Settings
from sinks.committing.manifest import NO_TOPIC_ID, Manifest, TopicState

REMEDY: Final = "continue this lake with: evidence topics adopt"
_LAKE_PREFIX: Final = "evidence-lake="


def initial_topic_state(topic: str, state: TopicOffsets, partition: int) -> TopicState:
    """Return the initial offsets for a partition that has no manifest yet. Reading starts at the oldest record."""
    first = state.first[partition]
    return TopicState(
        name=topic,
        topic_id=state.topic_id,
        partitions=state.partitions,
        first_offset=first,
        next_offset=first,
        closed_offset=first,
    )


def partition_count(states: Mapping[str, TopicOffsets]) -> int:
    """Return the number of partitions of each topic; raises TopicsUnfit if they differ."""
    counts = {topic: state.partitions for topic, state in states.items()}
    if len(set(counts.values())) > 1:
        listing = ", ".join(f"{topic} {count}" for topic, count in counts.items())
        raise TopicsUnfit(f"partition counts differ ({listing}); give all three topics the same count, then {REMEDY}")
    return next(iter(counts.values()))


def check_continuity(manifest: Manifest, states: Mapping[str, TopicOffsets], lake_id: str) -> None:
    """Raise WrongLake, TopicsUnfit or OffsetsLost if reading cannot safely resume at the offsets in `manifest`."""
    if manifest.lake_id != lake_id:
        raise WrongLake(
            f"partition {manifest.partition} has a manifest of lake {manifest.lake_id}, but this is lake {lake_id}; "
            "its files were mixed with another lake's: restore manifests/ from a backup"
        )
    if manifest.sealed:
        raise TopicsUnfit("the lake is sealed for a change of topics that has not finished; run: evidence topics adopt")
    partition_count(states)
    for saved in manifest.topics.values():
        state = states.get(saved.name)
        if state is None:
            raise TopicsUnfit(
                f"the lake was filled from topic {saved.name}, which is not among {', '.join(states)}; "
                f"set EVIDENCE_*_TOPIC to the lake's topics, or {REMEDY}"
            )
        if not saved.is_topic(state.topic_id):
            raise TopicsUnfit(
                f"topic {saved.name} was deleted and recreated, or is on another cluster (ID {state.topic_id}, the "
                f"lake knows {saved.topic_id}); correct EVIDENCE_BOOTSTRAP_SERVERS, or {REMEDY}"
            )
        if state.partitions != saved.partitions:
            raise TopicsUnfit(
                f"topic {saved.name} has {count_of(state.partitions, 'partition')}, the lake knows {saved.partitions}: "
                f"units moved between partitions; {REMEDY}"
            )
        first = state.first[manifest.partition]
        end = state.end[manifest.partition]
        if saved.next_offset < first:  # an offset beyond the end is found only by a fetch
            raise lost_offsets_error(saved.name, manifest.partition, saved.next_offset, first, end)


def adopt_topic_ids(manifest: Manifest, states: Mapping[str, TopicOffsets]) -> Manifest:
    """Return the manifest with missing topic IDs filled in, so that the next manifest stores them."""
    topics = {
        kind: saved.model_copy(update={"topic_id": states[saved.name].topic_id})
        if saved.topic_id == NO_TOPIC_ID
        else saved
        for kind, saved in manifest.topics.items()
    }
    return manifest.model_copy(update={"topics": topics})


def lost_offsets_error(topic: str, partition: int, next_offset: int, first: int, end: int) -> OffsetsLost:
    """Return the error for a next offset that the topic does not have."""
    if next_offset < first:
        cause = "the records between were deleted unread (retention, or delete-records)"
    else:
        cause = f"the topic was truncated by {count_of(next_offset - end, 'record')}"
    return OffsetsLost(
        f"{topic} [{partition}] holds offsets {first} to {end}, but {next_offset} is next: {cause}; {REMEDY}"
    )


def commit_metadata(lake_id: str) -> str:
    """Return the metadata that names the lake in each commit to the group."""
    return _LAKE_PREFIX + lake_id


def check_group(settings: Settings, lake_id: str, partitions: int) -> None:
    """Raise WrongLake if the group's committed offsets name another lake.

    Passes if the brokers do not store commit metadata. Raises KafkaUnavailable if none answers. Runs an event loop of
    its own.
    """
    commits = committed_offsets(settings, settings.group, dict.fromkeys(settings.topics, partitions))
    marks = {commit.metadata for commit in commits}
    other_lakes = {mark.removeprefix(_LAKE_PREFIX) for mark in marks if mark.startswith(_LAKE_PREFIX)} - {lake_id}
    if other_lakes:
        raise WrongLake(
            f"the group {settings.group} belongs to lake {min(other_lakes)}, but {settings.lake} is lake {lake_id}; "
            "mount its volume, set EVIDENCE_LAKE to the lake of this group, or set EVIDENCE_GROUP to a new group"
        )


def is_commit_of_worker(metadata: str) -> bool:
    """Return whether a worker, of any lake, has committed an offset with this metadata."""
    return metadata.startswith(_LAKE_PREFIX)
