"""Checks that the offsets of the relays' group still say what the event topics have.

The offsets belong to the group, and not to the topics that it fills. With new topics, a relay would skip the history.
"""

from collections.abc import Iterable, Mapping
from hashlib import sha256

from contracts.errors import WrongLake
from contracts.records import TopicOffsets
from runtime.kafka.group_offsets import CommittedOffset
from runtime.kafka.relay_progress import read_mark, relay_group
from runtime.settings import Settings


def destination_of(topics: Mapping[str, TopicOffsets]) -> str:
    """Return a hash of the event topics. It changes if a topic is replaced, even under the same name."""
    identities = sorted(f"{name} {topic.topic_id}" for name, topic in topics.items())
    return sha256(" ".join(identities).encode()).hexdigest()[:16]


def check_destination(settings: Settings, commits: Iterable[CommittedOffset], destination: str) -> None:
    """Raise WrongLake if these offsets have filled other topics than `destination`."""
    if {read_mark(commit.metadata).destination for commit in commits} - {"", destination}:
        raise other_topics_error(settings)


def other_topics_error(settings: Settings) -> WrongLake:
    return WrongLake(
        f"the group {relay_group(settings)} has filled other topics than today's {', '.join(settings.topics)}, so it "
        "would skip earlier records; for a new lake, set EVIDENCE_GROUP to a new group; "
        "if the lake has these records, run: evidence relay --adopt"
    )
