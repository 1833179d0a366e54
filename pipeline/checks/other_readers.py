"""Finds other teams' consumer groups on the workers' topics. They see a record twice if a worker reroutes it."""

from collections.abc import Mapping, Sequence

from contracts.errors import KafkaError, SharedTopics
from contracts.records import TopicOffsets
from pipeline.read.continuity import committed_topics
from runtime.kafka.topics import assigned_topics
from runtime.settings import Settings
from sinks.committing.manifest import Manifest


def other_readers(settings: Settings, topics: Mapping[str, TopicOffsets]) -> dict[str, list[str]]:
    """Return by topic the other consumer groups that read it or have committed offsets in it."""
    assigned = assigned_topics(settings)
    if not assigned:
        return {}
    committed = committed_topics(settings, assigned, {name: topic.partitions for name, topic in topics.items()})
    readers: dict[str, list[str]] = {}
    for group in sorted(assigned):
        for name in sorted((assigned[group] | committed[group]) & topics.keys()):
            readers.setdefault(name, []).append(group)
    return readers


def check_other_readers(settings: Settings, manifests: Sequence[Manifest], topics: Mapping[str, TopicOffsets]) -> None:
    """Raise SharedTopics if a new lake would reroute records in topics that others read, and nobody has said so.

    Passes if the groups cannot be described.
    """
    if manifests or "reroute" in settings.model_fields_set:
        return
    try:
        readers = other_readers(settings, topics)
    except KafkaError:
        return

    if readers:
        read = " and ".join(f"topic {name} is also read by {', '.join(groups)}" for name, groups in readers.items())
        raise SharedTopics(
            f"{read}, which would see each misplaced record twice; give the workers topics of their own and fill them "
            "with evidence relay, or set EVIDENCE_REROUTE to false (reject misplaced records) or true (copy them)"
        )
