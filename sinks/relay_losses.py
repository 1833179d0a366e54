"""The relay's dead letters, and what a worker keeps in the lake: their counts, and how far the relay has read."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import msgspec

from contracts.durations import Instant
from contracts.errors import DamagedFile
from contracts.wire.kinds import Kind
from sinks.folders import Folder
from sinks.storage import Storage

_FILE: Final = f"{Folder.RELAY}/losses.json"


class LostEvent(NamedTuple):
    """What is known about an event that was lost because its source record could not be mapped.

    A property that is None is unknown. For example, a loss without a flag may concern any flag.
    """

    kind: Kind | None = None
    name: str | None = None
    flag: str | None = None
    """The key of a flag or an experiment."""
    hour: Instant | None = None
    """The start of the hour of its event time."""
    is_published: bool = False
    """Whether the event was published, and only lacks a value."""


class RelayLetter(msgspec.Struct, frozen=True):
    """A dead letter of the relay: where a record is, and why it was not relayed. It names no unit."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    """The record's timestamp, in ms. It distinguishes records at the same offset of a recreated topic."""
    reason: str
    lost: tuple[LostEvent, ...] = (LostEvent(),)
    """The events that the record would have become. Letters of version 0.3.0 lack this, and may concern any flag."""
    records: int = 1
    """How many records the letter represents, such as a range that expired unread."""
    is_dismissed: bool = False
    """Whether a person has given the records up. They still count as lost."""

    @property
    def position(self) -> str:
        return f"{self.topic}/{self.partition}/{self.offset}"


class RelayLosses(msgspec.Struct, frozen=True):
    """The dead letters that wait for a retry."""

    letters: Sequence[RelayLetter] = ()
    """Dead letters, grouped by topic, reason, lost event and hour."""
    retried: dict[int, int] = {}
    """For each partition of the relay's dead-letter topic, the first offset that has not been retried."""
    ends: dict[int, int] = {}
    sources: frozenset[str] = frozenset()
    """All topics that were ever relayed, which `evidence forget` lists."""
    dismissed: dict[int, int] = {}
    """For each partition, the first offset that has not been dismissed."""


class SourcePosition(msgspec.Struct, frozen=True):
    """How far the relays have read a partition of a source topic."""

    topic: str
    partition: int
    offset: int
    """The next offset to read."""
    through: Instant | None = None
    """The event time up to which the partition is relayed; None if workers do not wait for it."""


class RelayMemory(RelayLosses, frozen=True):
    """The whole of the lake's file. Readouts leave these further fields out, since they change every minute."""

    topic_id: str = ""
    """The ID of the dead-letter topic that was counted."""
    positions: Sequence[SourcePosition] = ()

    @property
    def open_records(self) -> int:
        """The number of lost records that are neither retried nor dismissed."""
        return sum(letter.records for letter in self.letters if not letter.is_dismissed)


def merge_letters(letters: Iterable[RelayLetter], key: Callable[[RelayLetter], object]) -> list[RelayLetter]:
    """Group letters by `key`. Return the newest letter of each group, with the group's total number of records."""
    groups: dict[object, RelayLetter] = {}
    for letter in letters:
        group = groups.get(key(letter)) or msgspec.structs.replace(letter, records=0)
        newest = group if group.timestamp > letter.timestamp else letter
        groups[key(letter)] = msgspec.structs.replace(newest, records=group.records + letter.records)
    return [*groups.values()]


def read_relay_losses(storage: Storage) -> RelayLosses | None:
    """Return the lake's counts of the relay's dead letters; None if no worker has seen a relay. Raises DamagedFile."""
    return _read(storage, RelayLosses)


def read_relay_memory(storage: Storage) -> RelayMemory:
    """Return all that the lake knows about the relay. Raises DamagedFile."""
    return _read(storage, RelayMemory) or RelayMemory()


def write_relay_losses(storage: Storage, losses: RelayLosses) -> None:
    storage.replace(_FILE, msgspec.json.encode(losses))


def _read[T](storage: Storage, fields: type[T]) -> T | None:
    try:
        return msgspec.json.decode(storage.read(_FILE), type=fields)
    except FileNotFoundError:
        return None
    except ValueError:
        raise DamagedFile(f"{_FILE} is damaged; delete it, and restart the workers") from None
