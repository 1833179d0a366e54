"""Checks that the offsets of the relays' group still say what the event topics have.

The offsets belong to the group, and not to the topics that it fills. With new topics, a relay would skip the history.
"""

from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Final

from contracts.errors import KafkaError, WrongLake
from contracts.records import TopicOffsets
from operations.relay.corrections import SOURCE_HEADER
from runtime.kafka.group_offsets import CommittedOffset
from runtime.kafka.ranges import read_ranges
from runtime.kafka.relay_progress import read_mark, relay_group
from runtime.kafka.topics import topic_offsets
from runtime.settings import Settings

_SAMPLE: Final = 1_000
"""How many of each partition's oldest events are searched for a relay's header."""


def destination_of(topics: Mapping[str, TopicOffsets]) -> str:
    """Return a hash of the event topics. It changes if a topic is replaced, even under the same name."""
    identities = sorted(f"{name} {topic.topic_id}" for name, topic in topics.items())
    return sha256(" ".join(identities).encode()).hexdigest()[:16]


def check_destination(settings: Settings, commits: Iterable[CommittedOffset], destination: str) -> None:
    """Raise WrongLake if these offsets have filled other topics than `destination`."""
    if {read_mark(commit.metadata).destination for commit in commits} - {"", destination}:
        raise other_topics_error(settings)


def finds_relayed_events(settings: Settings) -> bool:
    """Return whether the oldest events prove that a relay has run. False if this user may not read them."""
    try:
        oldest = {
            (name, number): range(first, min(first + _SAMPLE, topic.end[number]))
            for name, topic in topic_offsets(settings).items()
            for number, first in topic.first.items()
        }
        headers = (dict(event.headers() or ()) for event in read_ranges(settings, oldest))
        return any(SOURCE_HEADER in names for names in headers)
    except KafkaError:
        return False


def other_topics_error(settings: Settings) -> WrongLake:
    return WrongLake(
        f"the group {relay_group(settings)} has filled other topics than today's {', '.join(settings.topics)}, so it "
        "would skip earlier records; for a new lake, set EVIDENCE_GROUP to a new group; "
        "if the lake has these records, run: evidence relay --adopt"
    )
