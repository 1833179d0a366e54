"""The ledger of `evidence correct`: which stored records it has corrected, and how.

Each batch is recorded before it is sent (`replays/corrections/<n>.planned.json`) and once the brokers have acknowledged
it (`<n>.sent.json`). It lists positions, and so names no unit. The ledger of replays skips these files.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

import msgspec

from contracts.durations import Instant
from contracts.errors import DamagedFile, EvidenceError
from contracts.wire.positions import PositionBlock, PositionSet
from sinks.folders import Folder
from sinks.storage import Storage, parallel_map

_DIRECTORY: Final = f"{Folder.REPLAYS}/corrections"
_PLANNED: Final = ".planned.json"
_SENT: Final = ".sent.json"

Rates = tuple[tuple[str, float], ...]
"""Dollars per million tokens, by names such as `input`."""


class NumberChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """A change of one field of outcomes."""

    action: Literal["scale", "set", "rename", "price"]
    field: str
    number: float | None
    """The factor, or the new value. None removes the field."""
    new_name: str | None = None
    """For `rename`: the field that gets the value."""
    model: str | None = None
    """For `scale` and `price`: only the calls of this model change."""
    rates: Rates = ()
    former_rates: Rates = ()
    """For `price`: the new rates, and the rates of the costs to replace."""

    @property
    def written_field(self) -> str:
        return self.new_name or self.field


class CorrectionCommand(msgspec.Struct, frozen=True):
    """One run of `evidence correct`."""

    id: str
    """It makes the files unique, so that only one of two concurrent commands creates a batch."""
    at: Instant
    why: str
    """`evidence forget` erases IDs in fields of this name."""
    selection: dict[str, Any]
    changes: tuple[NumberChange, ...]
    is_undo: bool = False


class TopicEnds(msgspec.Struct, frozen=True):
    """The next offset in each partition of the topic of outcomes."""

    topic_id: str
    offsets: Mapping[int, int]

    def is_before(self, other: TopicEnds) -> bool:
        """Return whether all records up to here precede the other ends. Those of an earlier topic always do."""
        if self.topic_id != other.topic_id:
            return True
        return all(end <= other.offsets.get(partition, 0) for partition, end in self.offsets.items())


@dataclass(frozen=True, eq=False)
class CorrectionBatch:
    """Corrections that were published together."""

    command: CorrectionCommand
    corrected: Sequence[PositionBlock]
    """The records that they replace."""
    ends: TopicEnds
    """All of the corrections that have reached Kafka are before these offsets."""
    is_complete: bool
    """False if the command was interrupted, so that any of the corrections may be missing."""


class CorrectionEntry(NamedTuple):
    """The summary of one command."""

    command: CorrectionCommand
    outcomes: int
    """Without those of an interrupted batch."""
    is_interrupted: bool

    @property
    def at(self) -> Instant:
        return self.command.at


class _PlannedFile(msgspec.Struct):
    command: CorrectionCommand
    corrected: list[PositionBlock]


class _SentFile(msgspec.Struct):
    ends: TopicEnds
    is_complete: bool = True


class CorrectionLedger:
    """Allows one command at a time. Call `read` before `begin`."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._batch_number = 0

    def read(self, ends: TopicEnds, *, settle: bool = False) -> list[CorrectionBatch]:
        """Return all batches, oldest first. Raises DamagedFile.

        An unfinished batch gets the topic's current `ends`. With `settle`, they are written to the ledger.
        """
        names = {*self._storage.list(_DIRECTORY)}
        stems = sorted(name.removesuffix(_PLANNED) for name in names if name.endswith(_PLANNED))
        unfinished = _SentFile(ends, is_complete=False)

        def read_batch(stem: str) -> CorrectionBatch:
            planned = self._read(stem + _PLANNED, _PlannedFile)
            sent = self._read(stem + _SENT, _SentFile) if stem + _SENT in names else unfinished
            return CorrectionBatch(planned.command, planned.corrected, sent.ends, sent.is_complete)

        if stems:
            self._batch_number = int(stems[-1].rpartition("/")[2])
            if settle and stems[-1] + _SENT not in names:
                self._write(_SENT, unfinished)
        return parallel_map(read_batch, stems)

    def begin(self, command: CorrectionCommand, corrected: PositionSet) -> None:
        """Record that the corrections of these records are about to be sent."""
        self._batch_number += 1
        self._write(_PLANNED, _PlannedFile(command, corrected.blocks()))

    def finish(self, ends: TopicEnds) -> None:
        """Record that Kafka has the current batch."""
        self._write(_SENT, _SentFile(ends))

    def _write(self, suffix: str, content: _PlannedFile | _SentFile) -> None:
        """Create a file of the current batch. Raises EvidenceError if another command was first."""
        name = f"{_DIRECTORY}/{self._batch_number:09d}{suffix}"
        if not self._storage.create_once(name, msgspec.json.encode(content)):
            raise EvidenceError("another correction is running on this lake; run this again when it has ended")

    def _read[File](self, name: str, file_type: type[File]) -> File:
        try:
            return msgspec.json.decode(self._storage.read(name), type=file_type)
        except msgspec.DecodeError, UnicodeDecodeError:
            raise DamagedFile(
                f"{name} was changed after it was written; restore it from a backup of the lake"
            ) from None


def read_corrections(storage: Storage) -> list[CorrectionEntry]:
    """Return the commands that have published corrections, oldest first. Raises DamagedFile."""
    entries: dict[str, CorrectionEntry] = {}
    for batch in CorrectionLedger(storage).read(TopicEnds("", {})):
        earlier = entries.get(batch.command.id)
        outcomes = sum(bits.bit_count() for *_, bits in batch.corrected) if batch.is_complete else 0
        outcomes += earlier.outcomes if earlier else 0
        entries[batch.command.id] = CorrectionEntry(batch.command, outcomes, is_interrupted=not batch.is_complete)
    return [*entries.values()]
