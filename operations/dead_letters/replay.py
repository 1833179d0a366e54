"""Republishes the record of each dead letter exactly once, and keeps a ledger of that in the lake.

Each batch is recorded before it is sent (`replays/<n>.begun.json`) and once the brokers have acknowledged it
(`replays/<n>.done.json`). If a replay dies in between, the next replay searches the topics for the batch's records,
starting at the end offsets that the batch recorded. Each replayed record names its dead letter in a header.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any, Final, Literal, NamedTuple

import msgspec
from rich.table import Table
from rich.text import Text

from contracts.dead_letters import REPLAYED_HEADER, DeadLetter
from contracts.errors import DamagedFile, EvidenceError
from contracts.text import safe_text, shorten
from operations.dead_letters.decisions import (
    DECISION_MEANINGS,
    RESOLVED_CODES,
    DecisionCode,
    ReplayDecision,
    replay_headers,
)
from pipeline.runtime.kafka.producer import OutgoingRecord, RetryingProducer
from pipeline.runtime.kafka.topic_reader import OffsetSpan, TopicReader
from sinks.storage import Storage

EndOffsets = Mapping[str, Mapping[int, int]]
"""The next offset of each partition, by topic."""

_MAX_BATCH_LETTERS: Final = 10_000  # each batch takes one query of the lake
_MAX_BATCH_BYTES: Final = 64 << 20
_ACK_TIMEOUT_S: Final = 30.0  # for the brokers to acknowledge a batch
_MAX_GROUPS: Final = 100  # limits the summary: error messages quote records, so they can all differ
_MAX_PROBLEM_LENGTH: Final = 200  # characters

_BEGUN: Final = ".begun.json"
_DONE: Final = ".done.json"

LedgerAction = Literal["replay", "dismiss", "restore"]


class _LedgerFile(msgspec.Struct, omit_defaults=True):
    """One ledger file. A completed batch stores only `letters`."""

    letters: list[str]
    ends: dict[str, dict[int, int]] | None = None
    """The topics' end offsets. Earlier versions require this field in a `begun` file, even if it is empty."""
    replay: str = ""
    """The replay's ID. It makes the content unique, so that only one of two concurrent replays creates the file."""
    action: LedgerAction = "replay"
    at: int = 0  # µs; 0 if an earlier version wrote it
    changed: dict[str, Any] = {}
    """What the replay corrected; see `RecordCorrection.as_json`."""


class LedgerEntry(NamedTuple):
    """The summary of one batch of replayed, dismissed or restored dead letters."""

    at: int
    action: LedgerAction
    letters: int
    changed: Mapping[str, Any]


class ReplayLedger:
    """Records which letters were sent or dismissed, by their record's position. Allows one replay at a time."""

    def __init__(self, storage: Storage, replay: str) -> None:
        """`replay` is a unique ID of this replay. Call `read_sent` to load the ledger."""
        self.dismissed = set[str]()
        """The letters that nobody will fix. Filled by `read_sent`."""
        self.entries: list[LedgerEntry] = []
        """The batches, oldest first. Filled by `read_sent`."""
        self._storage = storage
        self._replay_id = replay
        self._batch_number = 0

    def read_sent(self, find: Callable[[EndOffsets], AbstractSet[str]], *, settle: bool) -> set[str]:
        """Load the ledger, and return the positions of all letters that were ever sent.

        Also fills `entries` and `dismissed`. For an unfinished batch, `find` searches the topics from the given offsets
        for replayed records. With `settle`, the result is written to the ledger. Raises DamagedFile if a ledger file
        was changed.
        """
        names = self._storage.list("replays")
        sent = set[str]()
        for name in names:
            if not name.endswith(_BEGUN):
                continue
            done_name = name.removesuffix(_BEGUN) + _DONE
            self._batch_number = int(name.removesuffix(_BEGUN).rpartition("/")[2])
            begun = self._read(name)
            if done_name in names:
                letters = set(self._read(done_name).letters)
            else:
                # The batch was interrupted. Only the letters whose records are in Kafka count as sent.
                letters = set(begun.letters)
                if letters:
                    letters &= find(begun.ends or {})
                if settle:
                    self.finish(letters)
            self.entries.append(LedgerEntry(begun.at, begun.action, len(letters), begun.changed))
            match begun.action:
                case "replay":
                    sent |= letters
                case "dismiss":
                    self.dismissed |= letters
                case "restore":
                    self.dismissed -= letters
        return sent

    def begin(
        self, letters: Iterable[str], ends: EndOffsets, at: int = 0, changed: Mapping[str, Any] | None = None
    ) -> None:
        """Record that these letters are about to be sent, at a time in µs, and what was changed in them."""
        offsets = {topic: dict(topic_ends) for topic, topic_ends in ends.items()}
        self._batch_number += 1
        self._write(_BEGUN, _LedgerFile([*letters], offsets, self._replay_id, at=at, changed=dict(changed or {})))

    def finish(self, letters: Iterable[str]) -> None:
        """Record the dead letters of the current batch whose records have reached Kafka."""
        self._write(_DONE, _LedgerFile(sorted(letters)))

    def dismiss(self, letters: Iterable[str], at: int, *, undo: bool = False) -> None:
        """Record that nobody will fix these letters. With `undo`, restore them."""
        self._batch_number += 1
        # Only the `done` file lists the letters, so an interrupted dismissal has no effect.
        self._write(_BEGUN, _LedgerFile([], {}, self._replay_id, "restore" if undo else "dismiss", at))
        self.finish(letters)

    def _write(self, suffix: str, content: _LedgerFile) -> None:
        """Create the current batch's `begun` or `done` file. Raises EvidenceError if another replay was first."""
        if not self._storage.create_once(f"replays/{self._batch_number:09d}{suffix}", msgspec.json.encode(content)):
            raise EvidenceError("another replay is running on this lake; run this again when it has ended")

    def _read(self, name: str) -> _LedgerFile:
        try:
            return msgspec.json.decode(self._storage.read(name), type=_LedgerFile)
        except msgspec.DecodeError:
            raise DamagedFile(
                f"{name} was changed after it was written; restore it from a backup of the lake"
            ) from None


class ReplaySummary:
    """Counts the decisions of a replay or of a dry run."""

    def __init__(self) -> None:
        self.letters = Counter[tuple[DecisionCode, str]]()
        """The number of dead letters, by decision and problem."""
        self._examples: dict[tuple[DecisionCode, str], str] = {}

    def add(self, letter: DeadLetter, decision: ReplayDecision) -> None:
        """Count a decision, and keep an example. After 100 groups, new problems count as "other problems"."""
        key = decision.code, decision.problem
        if key not in self.letters and len(self.letters) >= _MAX_GROUPS:
            key = decision.code, "other problems"
        self.letters[key] += 1
        self._examples.setdefault(key, letter.origin)

    @property
    def has_unresolved(self) -> bool:
        """Whether some letters still need a fix."""
        return any(code not in RESOLVED_CODES for code, _ in self.letters)

    def as_json(self, *, dry_run: bool) -> dict[str, Any]:
        """Return the counts, ordered by decision and then by size."""
        order = [*DECISION_MEANINGS]
        groups = sorted(self.letters, key=lambda group: (order.index(group[0]), -self.letters[group]))
        decisions = [
            {
                "decision": code,
                "problem": problem,
                "letters": self.letters[code, problem],
                "example": self._examples[code, problem],
            }
            for code, problem in groups
        ]
        sendable = sum(count for (code, _), count in self.letters.items() if code == "send")
        return {"dry_run": dry_run, "sent": 0 if dry_run else sendable, "decisions": decisions}

    def as_table(self, *, dry_run: bool) -> Table:
        """Return a row for each decision and problem, for a terminal."""
        table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
        table.add_column("letters", justify="right", no_wrap=True)
        table.add_column("", no_wrap=True)
        table.add_column("why")
        table.add_column("example", no_wrap=True)
        for group in self.as_json(dry_run=dry_run)["decisions"]:
            code = group["decision"]
            problem = group["problem"]
            if code == "send":
                action = "would be sent" if dry_run else "sent"
            else:
                action = "skipped" if code in RESOLVED_CODES else "not sent"
            why = DECISION_MEANINGS[code]
            if problem:
                why += f": {shorten(safe_text(problem), _MAX_PROBLEM_LENGTH)}"
            style = "" if code in RESOLVED_CODES else "bold"
            table.add_row(f"{group['letters']:,}", action, Text(why), Text(safe_text(group["example"])), style=style)
        return table


def replay_letters(  # noqa: PLR0913 - one argument for each step
    letters: Iterable[DeadLetter],
    decide: Callable[[Sequence[DeadLetter], AbstractSet[str], int], Sequence[ReplayDecision]],
    ledger: ReplayLedger,
    sent: set[str],
    *,
    outbox: RetryingProducer | None,
    ends: EndOffsets,
    changed: Mapping[str, Any] | None = None,
    clock: Callable[[], int],
    successor: Callable[[str], str] = lambda topic: topic,
) -> ReplaySummary:
    """Call `decide` on the letters, and publish the valid records. Without an `outbox`, publish nothing.

    `sent` has the letters of earlier replays, and this replay's letters are added to it. `ends` has the topics' end
    offsets, `changed` describes the correction, and `successor` returns the current name of a letter's topic.

    Raises KafkaUnavailable if the brokers do not acknowledge a batch. Another run then sends only the missing records.
    """
    summary = ReplaySummary()
    for batch in _batches(letters):
        decisions = decide(batch, sent, clock())
        for letter, decision in zip(batch, decisions, strict=True):
            summary.add(letter, decision)
        to_send = [
            (letter, decision) for letter, decision in zip(batch, decisions, strict=True) if decision.code == "send"
        ]
        if to_send and outbox is not None:
            origins = [letter.origin for letter, _ in to_send]
            ledger.begin(origins, ends, clock(), changed)
            now_ms = clock() // 1_000
            for letter, decision in to_send:
                topic = successor(letter.topic)
                headers = replay_headers(letter)
                outbox.send(OutgoingRecord(topic, decision.partition, letter.key, letter.value, headers, now_ms))
            deadline = time.monotonic() + _ACK_TIMEOUT_S
            outbox.flush(lambda: time.monotonic() >= deadline)  # noqa: B023 - it is called before the next batch
            ledger.finish(origins)
            sent.update(origins)
    return summary


def find_replayed(reader: TopicReader, ends: EndOffsets) -> AbstractSet[str]:
    """Return the dead letters whose records were published again at these offsets or later."""
    spans = {}
    for topic, by_partition in ends.items():
        for partition, (first, end) in reader.spans(topic).items():
            start = max(first, by_partition.get(partition, first))
            spans[topic, partition] = OffsetSpan(min(start, end), end)
    return {
        (value or b"").decode(errors="replace")
        for _, _, records in reader.read(spans)
        for record in records
        for name, value in record.headers
        if name == REPLAYED_HEADER
    }


def _batches(letters: Iterable[DeadLetter]) -> Iterator[Sequence[DeadLetter]]:
    """Split the letters into batches of at most 10,000 letters, or about 64 MB."""
    batch: list[DeadLetter] = []
    size = 0
    for letter in letters:
        batch.append(letter)
        size += len(letter.value or b"")
        if len(batch) == _MAX_BATCH_LETTERS or size >= _MAX_BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
