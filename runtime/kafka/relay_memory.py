"""Remembers the relays' offsets, retries and dismissals, since Kafka deletes a group's offsets after an idle week.

Relays do not use the lake. So they and their commands write a `RelayNote` to their dead-letter topic, where it outlasts
the dead letters before it. A worker adds the notes, the dead letters and the group's offsets to the lake's
`RelayMemory`. For example:

1. A relay stops at offset 100 of a source partition, and the lake remembers that.
2. A week later, Kafka deletes the group's offsets. The partition now starts at offset 340.
3. The next relay notes that it has skipped to 340. By the lake, 240 records have expired unread.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final

import msgspec
from msgspec.structs import replace

from contracts.durations import HOUR
from contracts.records import TopicOffsets
from runtime.kafka.group_offsets import CommittedOffset, committed_offsets
from runtime.kafka.ranges import read_ranges
from runtime.kafka.relay_progress import read_mark, relay_dead_letter_topic, relay_group, retry_group
from runtime.kafka.topics import await_brokers, offsets_of
from runtime.settings import Settings
from sinks.relay_losses import LostEvent, RelayLetter, RelayMemory, SourcePosition, merge_letters, read_relay_memory
from sinks.storage import Storage

NOTE_KEY: Final = "note"
"""The Kafka key of all notes. It keeps them in order."""

EXPIRED_WITH_OFFSETS: Final = "records expired before they were relayed, and so did the relay's offsets"
"""The reason of a loss that only the lake knows of. It has no dead letter in Kafka."""


class Skipped(msgspec.Struct, frozen=True, tag=True):
    """A relay had no offset in a source partition, and started at its oldest record, which is not the first."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    """When the relay started, in ms."""
    lost: tuple[LostEvent, ...]
    """The events that a skipped record may have become."""


class Stopped(msgspec.Struct, frozen=True, tag=True):
    """A relay has given up a source partition. No worker may run before its last offset expires."""

    position: SourcePosition


class Retried(msgspec.Struct, frozen=True, tag=True):
    """The dead letters before these offsets, by partition, were retried."""

    ends: dict[int, int]


class Dismissed(msgspec.Struct, frozen=True, tag=True):
    """The dead letters before these offsets, by partition, were dismissed."""

    ends: dict[int, int]


class Retired(msgspec.Struct, frozen=True, tag=True):
    """A person has deleted the relays' offsets, so the next relay is a new one."""


type RelayNote = Skipped | Stopped | Retried | Dismissed | Retired


def recall_relay(settings: Settings, storage: Storage) -> RelayMemory:
    """Return the present state of the relays, and store nothing. Raises KafkaError or DamagedFile."""
    return catch_up(settings, read_relay_memory(storage))


def catch_up(settings: Settings, stored: RelayMemory) -> RelayMemory:
    """Return the lake's memory with all that Kafka has learnt since. Raises KafkaError."""
    # The offsets come first. A relay notes a skip before it commits, so no offset hides a skip that is still unread.
    commits = committed_offsets(settings, relay_group(settings))
    topic = letter_topic(settings)
    if topic is None:
        return stored

    memory = stored
    if stored.topic_id not in {"", topic.topic_id} or any(topic.end.get(n, 0) < end for n, end in stored.ends.items()):
        memory = RelayMemory(sources=stored.sources)  # as after a move to another cluster
    notes = [*read_notes(settings, memory.ends, topic.end)]
    if Retired() in notes:
        commits = []  # they may be from before the retirement

    positions, expired = follow_notes(memory, notes)
    retried, dismissed = settled_offsets(settings, notes, memory)
    letters = _count_letters(settings, memory, retried, dismissed, topic.end)
    positions = _with_commits(positions, commits)
    return RelayMemory(
        letters=merge_letters([*letters, *expired], _group_of),
        retried=retried,
        ends=dict(topic.end),
        sources=memory.sources | {position.topic for position in positions},
        dismissed=dismissed,
        topic_id=topic.topic_id,
        positions=positions,
    )


def follow_notes(memory: RelayMemory, notes: Iterable[RelayNote]) -> tuple[list[SourcePosition], list[RelayLetter]]:
    """Return the relays' positions after these notes, and all losses that lie between a position and a skip. Pure."""
    positions = {(position.topic, position.partition): position for position in memory.positions}
    expired = [letter for letter in memory.letters if letter.reason == EXPIRED_WITH_OFFSETS]
    for note in notes:
        match note:
            case Skipped(topic, partition, offset, timestamp, lost):
                known = positions.get((topic, partition))
                if known and known.offset < offset:
                    records = offset - known.offset
                    expired.append(
                        RelayLetter(topic, partition, known.offset, timestamp, EXPIRED_WITH_OFFSETS, lost, records)
                    )
                positions[topic, partition] = SourcePosition(topic, partition, offset)
            case Stopped(position):
                positions[position.topic, position.partition] = position
            case Dismissed():
                expired = [replace(letter, is_dismissed=True) for letter in expired]
            case Retired():
                positions.clear()
            case Retried():
                pass  # no retry finds expired records
    return [*positions.values()], expired


def settled_offsets(
    settings: Settings, notes: Sequence[RelayNote], memory: RelayMemory
) -> tuple[dict[int, int], dict[int, int]]:
    """Return the offsets up to which the dead letters are retried, and dismissed, by partition of their topic.

    Versions up to 0.16.0 wrote no notes. They committed the first to the retry group, and the second as its metadata.
    """
    commits = committed_offsets(settings, retry_group(settings))
    retried = [memory.retried, {commit.partition: commit.offset for commit in commits}]
    retried += [note.ends for note in notes if isinstance(note, Retried)]
    dismissed = [memory.dismissed]
    dismissed += [{commit.partition: int(commit.metadata)} for commit in commits if commit.metadata.isdecimal()]
    dismissed += [note.ends for note in notes if isinstance(note, Dismissed)]
    return _highest(*retried), _highest(*dismissed)


def letter_topic(settings: Settings) -> TopicOffsets | None:
    """Return the offsets of the relay's dead-letter topic; None if no relay has created it."""
    name = relay_dead_letter_topic(settings)
    return offsets_of(await_brokers(settings.librdkafka()), [name]).get(name)


def read_letters(settings: Settings, starts: Mapping[int, int], ends: Mapping[int, int]) -> Iterator[RelayLetter]:
    return _read(settings, starts, ends, msgspec.json.Decoder(RelayLetter))


def read_notes(settings: Settings, starts: Mapping[int, int], ends: Mapping[int, int]) -> Iterator[RelayNote]:
    return _read(settings, starts, ends, msgspec.json.Decoder(RelayNote))


def _read[T](
    settings: Settings, starts: Mapping[int, int], ends: Mapping[int, int], decoder: msgspec.json.Decoder[T]
) -> Iterator[T]:
    """Yield the records of one type between these offsets of the dead-letter topic."""
    name = relay_dead_letter_topic(settings)
    ranges = {(name, number): range(starts.get(number, 0), end) for number, end in ends.items()}
    for message in read_ranges(settings, ranges):
        with suppress(ValueError):
            yield decoder.decode(message.value() or b"")


def _count_letters(
    settings: Settings,
    memory: RelayMemory,
    retried: dict[int, int],
    dismissed: dict[int, int],
    ends: Mapping[int, int],
) -> Iterable[RelayLetter]:
    """Return the dead letters that await a retry. Only those that the memory has not counted are read."""
    letters: Iterable[RelayLetter] = [letter for letter in memory.letters if letter.reason != EXPIRED_WITH_OFFSETS]
    counted = memory.ends
    if retried != memory.retried:  # the retry has published a new letter for each record that failed again
        letters, counted = [], retried
    if dismissed != memory.dismissed:
        letters = chain(letters, read_letters(settings, counted, dismissed))
        letters = (replace(letter, is_dismissed=True) for letter in letters)
        counted = _highest(counted, dismissed)
    return merge_letters(chain(letters, read_letters(settings, counted, ends)), _group_of)


def _with_commits(positions: Iterable[SourcePosition], commits: Sequence[CommittedOffset]) -> list[SourcePosition]:
    """Replace positions by the group's offsets. While the group has offsets, workers wait for no other position."""
    newest = {
        (position.topic, position.partition): replace(position, through=None) if commits else position
        for position in positions
    }
    for topic, partition, offset, metadata in commits:
        through = read_mark(metadata).through if metadata else None
        newest[topic, partition] = SourcePosition(topic, partition, offset, through)
    return [*newest.values()]


def _highest(*offsets: Mapping[int, int]) -> dict[int, int]:
    """Return the highest offset of each partition, unless it is 0."""
    numbers = {number for by_partition in offsets for number, offset in by_partition.items() if offset}
    return {number: max(by_partition.get(number, 0) for by_partition in offsets) for number in numbers}


def _group_of(letter: RelayLetter) -> object:
    return letter.topic, letter.reason, letter.lost, letter.is_dismissed, letter.timestamp * 1000 // HOUR
