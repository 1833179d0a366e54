"""The ledger of the dead letters that were replayed or dismissed.

Each batch is recorded before it is sent (`replays/<n>.begun.json`) and once the brokers have acknowledged it
(`replays/<n>.done.json`). If a replay dies in between, the next replay searches the topics for the batch's records,
starting at the end offsets that the batch recorded. Each replayed record names its dead letter in a header.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple

import msgspec

from contracts.durations import Instant
from contracts.errors import DamagedFile, EvidenceError
from contracts.wire.positions import PositionBlock, PositionSet, parse_position
from sinks.committing.manifest import Manifest
from sinks.correction_ledger import CorrectionEntry, read_corrections
from sinks.folders import Folder
from sinks.storage import Storage
from sinks.waivers import Waiver, read_waivers, waived_positions

EndOffsets = Mapping[str, Mapping[int, int]]
"""The next offset of each partition, by topic."""

LedgerAction = Literal["replay", "dismiss", "restore"]

LetterStatus = Literal["replayed", "waived", "dismissed"]
"""What a person has done about a dead letter."""

_BEGUN: Final = ".begun.json"
_DONE: Final = ".done.json"


class _LedgerFile(msgspec.Struct, omit_defaults=True):
    """One ledger file. A completed batch stores only `letters`."""

    letters: list[PositionBlock | str]
    """Lake formats up to 6 have each position as text."""
    ends: dict[str, dict[int, int]] | None = None
    """The topics' end offsets."""
    replay: str = ""
    """The replay's ID. It makes the content unique, so that only one of two concurrent replays creates the file."""
    action: LedgerAction = "replay"
    at: Instant = 0  # 0 if an earlier version wrote it
    changed: dict[str, Any] = {}
    """What the replay corrected; see `RecordCorrection.as_json`."""

    def positions(self) -> PositionSet:
        texts = (letter for letter in self.letters if isinstance(letter, str))
        positions = PositionSet(filter(None, map(parse_position, texts)))
        positions.add_blocks(block for block in self.letters if not isinstance(block, str))
        return positions


class LedgerEntry(NamedTuple):
    """The summary of one command that has replayed, dismissed or restored dead letters."""

    at: Instant
    action: LedgerAction
    letters: int
    changed: Mapping[str, Any]


PastCommand = LedgerEntry | Waiver | CorrectionEntry


class SentBatch(NamedTuple):
    """Dead letters that were replayed together."""

    letters: PositionSet
    ends: EndOffsets
    """The topics' end offsets when the command began."""
    sent_since: int
    """The number of records that the command has sent, up to this batch."""


class ReplayLedger:
    """Records which letters were sent or dismissed, by their record's position. Allows one replay at a time."""

    def __init__(self, storage: Storage, replay: str = "") -> None:
        """`replay` is a unique ID of this replay; a reader needs none. Call `read_sent` to load the ledger."""
        self.dismissed = PositionSet()
        """The letters that nobody will fix. Filled by `read_sent`."""
        self.entries: list[LedgerEntry] = []
        """The commands, oldest first. Filled by `read_sent`."""
        self.batches: list[SentBatch] = []
        """The replayed batches. Filled by `read_sent`."""
        self._storage = storage
        self._replay_id = replay
        self._batch_number = 0

    def read_sent(
        self, find: Callable[[EndOffsets], PositionSet] = lambda _: PositionSet(), *, settle: bool = False
    ) -> PositionSet:
        """Load the ledger, and return the positions of all letters that were ever sent.

        Also fills `entries`, `batches` and `dismissed`. For an unfinished batch, `find` searches the topics from the
        given offsets for replayed records. With `settle`, the result is written to the ledger. Raises DamagedFile if a
        ledger file was changed.
        """
        names = {*self._storage.list(Folder.REPLAYS)}
        batches = sorted(name.removesuffix(_BEGUN) for name in names if name.endswith(_BEGUN))

        sent = PositionSet()
        effects = {
            "replay": sent.add_blocks,
            "dismiss": self.dismissed.add_blocks,
            "restore": self.dismissed.remove_blocks,
        }
        entries: dict[tuple[str, LedgerAction], LedgerEntry] = {}
        self.batches = []
        for batch in batches:
            self._batch_number = int(batch.rpartition("/")[2])
            begun = self._read(batch + _BEGUN)
            if batch + _DONE in names:
                letters = self._read(batch + _DONE).positions()
            else:  # the batch was interrupted, so only the letters whose records are in Kafka count as sent
                in_kafka = find(begun.ends) if begun.ends else ()
                letters = PositionSet(position for position in begun.positions() if position in in_kafka)
                if settle:
                    self.finish(letters)
            effects[begun.action](letters.blocks())

            command = begun.replay, begun.action
            entry = entries.get(command, LedgerEntry(begun.at, begun.action, 0, begun.changed))
            entries[command] = entry._replace(letters=entry.letters + len(letters))
            if begun.action == "replay":
                self.batches.append(SentBatch(letters, begun.ends or {}, entries[command].letters))

        self.entries = [*entries.values()]
        return sent

    def begin(
        self, letters: PositionSet, ends: EndOffsets, at: Instant = 0, changed: Mapping[str, Any] | None = None
    ) -> None:
        """Record that these letters are about to be sent, at a time, and what was changed in them."""
        offsets = {topic: dict(topic_ends) for topic, topic_ends in ends.items()}
        begun = _LedgerFile(
            letters=[*letters.blocks()], ends=offsets, replay=self._replay_id, at=at, changed=dict(changed or {})
        )
        self._batch_number += 1
        self._write(_BEGUN, begun)

    def finish(self, letters: PositionSet) -> None:
        """Record the dead letters of the current batch whose records have reached Kafka."""
        self._write(_DONE, _LedgerFile([*letters.blocks()]))

    def dismiss(self, letters: PositionSet, at: Instant, *, undo: bool = False) -> None:
        """Record that nobody will fix these letters. With `undo`, restore them."""
        action: LedgerAction = "restore" if undo else "dismiss"
        self._record(self._replay_id, action, letters, at)

    def note_sent_back(self, letters: PositionSet, at: Instant) -> None:
        """Record that another tool has sent these letters. The history shows that as a replay of its own."""
        self._record(f"{self._replay_id}-sent-back", "replay", letters, at)

    def _record(self, command: str, action: LedgerAction, letters: PositionSet, at: Instant) -> None:
        self._batch_number += 1
        # Only the `done` file lists the letters, so an interrupted command has no effect.
        self._write(_BEGUN, _LedgerFile(letters=[], ends={}, replay=command, action=action, at=at))
        self.finish(letters)

    def _write(self, suffix: str, content: _LedgerFile) -> None:
        """Create the current batch's `begun` or `done` file. Raises EvidenceError if another replay was first."""
        name = f"{Folder.REPLAYS}/{self._batch_number:09d}{suffix}"
        if not self._storage.create_once(name, msgspec.json.encode(content)):
            raise EvidenceError("another replay is running on this lake; run this again when it has ended")

    def _read(self, name: str) -> _LedgerFile:
        try:
            return msgspec.json.decode(self._storage.read(name), type=_LedgerFile)
        except msgspec.DecodeError:
            raise DamagedFile(
                f"{name} was changed after it was written; restore it from a backup of the lake"
            ) from None


def read_history(storage: Storage) -> list[PastCommand]:
    """Return the commands of the ledger, the waivers and the corrections, oldest first. Raises DamagedFile."""
    ledger = ReplayLedger(storage)
    ledger.read_sent()
    commands: list[PastCommand] = [*ledger.entries]
    return [*heapq.merge(commands, read_waivers(storage), read_corrections(storage), key=lambda command: command.at)]


def read_letter_statuses(storage: Storage) -> dict[LetterStatus, PositionSet]:
    """Return the positions of the replayed, the waived and the dismissed dead letters. All others are open.

    A letter has only the first of these statuses that applies. The result changes only with the names of the files in
    `Folder.REPLAYS`. Raises DamagedFile.
    """
    ledger = ReplayLedger(storage)
    replayed = ledger.read_sent()

    waived = waived_positions(storage)
    waived.remove_blocks(replayed.blocks())

    dismissed = ledger.dismissed
    dismissed.remove_blocks([*replayed.blocks(), *waived.blocks()])
    return {"replayed": replayed, "waived": waived, "dismissed": dismissed}


def settled_positions(storage: Storage) -> PositionSet:
    """Return the positions of the dead letters that a person has replayed, waived or dismissed."""
    settled = PositionSet()
    for positions in read_letter_statuses(storage).values():
        settled.add_blocks(positions.blocks())
    return settled


def replayed_into(storage: Storage, manifests: Iterable[Manifest]) -> PositionSet:
    """Return the positions of the replayed dead letters, except those whose records workers cannot have read yet.

    The ledger lacks the new offsets. So a replay of 800 records counts once 800 records after its start were read.
    """
    next_offsets = Counter[tuple[str, int]]()
    for log in (log for manifest in manifests for log in manifest.logs()):
        next_offsets[log.topic, log.partition] = max(next_offsets[log.topic, log.partition], log.next_offset)

    ledger = ReplayLedger(storage)
    ledger.read_sent()
    replayed = PositionSet()
    for batch in ledger.batches:
        read_since = sum(
            max(next_offsets[topic, partition] - end, 0)
            for topic, ends in batch.ends.items()
            for partition, end in ends.items()
        )
        if read_since >= batch.sent_since or not batch.ends:  # another tool has sent a batch without offsets
            replayed.add_blocks(batch.letters.blocks())
    return replayed
