"""Finds other teams' groups on the workers' topics. They see a record twice if a worker reroutes it."""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from contracts.errors import KafkaError, SharedTopics
from contracts.records import TopicOffsets
from pipeline.read.continuity import is_commit_of_worker
from runtime.kafka.group_offsets import offsets_of_other_groups
from runtime.kafka.topics import assigned_topics
from runtime.settings import Settings
from sinks.committing.manifest import Manifest

log = logging.getLogger(__name__)


class OtherReaders(NamedTuple):
    """The other groups, of any type, that read our topics or have offsets in them."""

    by_topic: dict[str, list[str]]
    unchecked: str
    """Why there may be further such groups; empty if all groups were checked."""


def other_readers(settings: Settings, topics: Mapping[str, TopicOffsets]) -> OtherReaders:
    """Return the groups that were found, even if a request has failed."""
    read = dict[str, set[str]]()
    unchecked = ""
    try:
        read = assigned_topics(settings)
        partitions = {name: topic.partitions for name, topic in topics.items()}
        for group, commits in offsets_of_other_groups(settings, partitions).items():
            if commits is None:
                unchecked = "this user lacks Describe on all groups"
            else:
                committed = {commit.topic for commit in commits if not is_commit_of_worker(commit.metadata)}
                read[group] = read.get(group, set()) | committed
    except KafkaError as error:
        unchecked, _, _ = str(error).partition("; ")

    readers: dict[str, list[str]] = {}
    for group in sorted(read):
        for name in sorted(read[group] & topics.keys()):
            readers.setdefault(name, []).append(group)
    return OtherReaders(readers, unchecked)


def check_other_readers(settings: Settings, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets]) -> None:
    """Raise SharedTopics if a new lake would reroute records in topics that others read, and nobody has said so.

    Only logs a warning if it cannot check all groups.
    """
    if manifests or "reroute" in settings.model_fields_set:
        return

    readers, unchecked = other_readers(settings, topics)
    if readers:
        read = " and ".join(f"topic {name} is also read by {', '.join(groups)}" for name, groups in readers.items())
        raise SharedTopics(
            f"{read}, which would see each misplaced record twice; give the workers topics of their own and fill them "
            "with evidence relay, or set EVIDENCE_REROUTE to false (reject misplaced records) or true (copy them)"
        )
    if unchecked:
        log.warning(
            "cannot tell whether other groups read the topics (%s); if any do, they see each misplaced record twice, "
            "unless you set EVIDENCE_REROUTE=false",
            unchecked,
        )
