"""Decides for each dead letter whether its record is published again, and if not, why.

A record is sent only if the lake does not have its event, and the worker's own code would accept it now. So no record
counts twice, no deleted record returns, and no record is refused again.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

import duckdb
import numpy.typing as npt
import pyarrow as pa

from contracts.dead_letters import (
    FIRST_POSITION_HEADER,
    ORIGIN_HEADER,
    REPLAY_COUNT_HEADER,
    REPLAYED_HEADER,
    TIMESTAMP_HEADER,
    DeadLetter,
    RecordRefusal,
    first_position,
)
from contracts.durations import MINUTE, Duration, Instant
from contracts.flags import ContractBook
from contracts.records import Header, Record
from contracts.times import MAX_TIME, format_time
from contracts.wire.partitioners import murmur2_partition
from contracts.wire.positions import PositionSet, format_position
from operations.dead_letters.corrections import NO_CORRECTION, RecordCorrection
from operations.dead_letters.reading import letter_kinds
from operations.dead_letters.settled import SettledLetters
from operations.forget.records import ForgottenRecords, record_of
from pipeline.partitions.suppression import SuppressionRules
from pipeline.validate.decoder import BatchDecoder
from readout.observe.data_quality.orphans import POSITION_BLOCKS
from runtime.settings import Settings
from sinks.committing.lineage import newest_manifests, read_lake_id
from sinks.formats.arrays import Booleans, DictionaryColumn, to_microseconds
from sinks.formats.positions import POSITION_COLUMNS
from sinks.maintenance.tombstones import TombstoneStore
from sinks.snapshot import TableSelection
from sinks.storage import open_storage
from unit_metrics.views import query_tables, read_with_retries

DecisionCode = Literal[
    "send",
    "sent",
    "joined",
    "late",
    "counted",
    "removed",
    "superseded",
    "unjoined",
    "undecided",
    "truncated",
    "expired",
    "clock",
    "refused",
]

DECISION_MEANINGS: Final[Mapping[DecisionCode, str]] = {
    "send": "valid now",
    "sent": "sent by an earlier replay, or by hand",
    "joined": "in a fact already",
    "late": "arrived after its window closed, but readouts count it without a replay",
    "counted": "its exposure is in the lake by now, so it needs no replay",
    "removed": "forgotten, or deleted by retention",
    "superseded": "never committed before the topics changed; the next generation reads it again",
    "unjoined": "in the lake already; it counts once it falls into a fact window of its unit",
    "undecided": "not decided by the lake yet; run this again after the next checkpoint",
    "truncated": "only part of its value was kept; its service has to publish it again",
    "expired": "its dead letter has expired, and the lake has no copy of its value; dismiss or waive it",
    "clock": "has the time of a wrong clock; correct it",
    "refused": "would be rejected again",
}

RESOLVED_CODES: Final[frozenset[DecisionCode]] = frozenset(
    {"send", "sent", "joined", "late", "counted", "removed", "superseded"}
)
"""Decisions that leave nothing to fix."""

TOO_LATE_FOR_FACTS: Final = "too late for facts, but readouts and the views of units count them"

_PUBLISH_DELAY_MINUTES: Final = 2  # a clock error this close to a whole number of hours is rounded to that number

_FATES_QUERY: Final = Path(__file__).with_name("decisions.sql").read_text(encoding="utf-8")
_NEVER_SENT_FATES: Final[tuple[DecisionCode, ...]] = ("joined", "removed", "superseded", "undecided")
_UNJOINED_FATES: Final[tuple[DecisionCode, ...]] = ("late", "unjoined")  # the lake has these events, but in no fact


class _ValidEvent(NamedTuple):
    """A record that the worker would accept."""

    partition: int
    time: Instant
    is_deleted: bool
    is_late: bool


class ReplayDecision(NamedTuple):
    """What happens to a letter, and why."""

    code: DecisionCode
    problem: str = ""
    """Why its record would be refused again, or `TOO_LATE_FOR_FACTS`."""
    partition: int = -1
    """The partition to publish the record to, if the record is valid."""


class ReplayJudge:
    """Decides which dead letters to replay, by the current flag files and the content of the lake."""

    def __init__(
        self, settings: Settings, contracts: ContractBook, partitions: int, correction: RecordCorrection = NO_CORRECTION
    ) -> None:
        """Read the lake's manifests. Raises LakeError if there is no lake. `partitions` is the count per topic.

        The caller applies `correction` to the letters before it calls `decide`.
        """
        self.replaced = PositionSet()
        """Dead letters whose unjoined row must be deleted after the replay, so that the event does not count twice."""
        self._correction = correction
        self._lake = settings.lake
        self._kinds = letter_kinds(settings)
        self._partitions = partitions
        self._decoder = BatchDecoder(contracts, settings.max_value_bytes, MAX_TIME)
        self._allowed_lateness = settings.allowed_lateness
        self._max_future = settings.max_future

        storage = open_storage(settings.lake)
        self._suppression = SuppressionRules(TombstoneStore(storage, read_lake_id(storage)))
        self._forgotten = ForgottenRecords(storage)
        self._manifests = {manifest.partition: manifest for manifest in newest_manifests(storage)}
        for manifest in self._manifests.values():
            self._suppression.follow(manifest)
        self._settled = SettledLetters(settings.lake)
        self.refused = _refused_positions(settings.lake)
        """The records that workers have refused."""

    def decide(self, letters: Sequence[DeadLetter], sent: PositionSet, now: Instant) -> list[ReplayDecision]:
        """Return a decision for each dead letter.

        `sent` has the positions of the records that were already replayed.
        """
        events = self._decode(letters, now)
        decisions = []
        for index, (letter, fate) in enumerate(zip(letters, self._fates(letters), strict=True)):
            if letter.position in sent:
                decision = ReplayDecision("sent")
            else:
                decision = self._decide_by_lake(letter, fate) or self._decide_by_content(letter, events[index], now)
            # The lake also has this event as an unjoined row, which the replayed record replaces.
            if fate in _UNJOINED_FATES and decision.code in {"send", "sent"}:
                self.replaced.add(letter.position)
            decisions.append(decision)
        return decisions

    def _decide_by_lake(self, letter: DeadLetter, fate: str) -> ReplayDecision | None:
        """Return the decision not to replay a letter, if the lake already has its event or has removed it; else None.

        An unjoined event may still be replayed if there is a correction.
        """
        if fate in _NEVER_SENT_FATES or (fate in _UNJOINED_FATES and not self._correction.has_changes):
            return ReplayDecision("counted" if self._settled.has_exposure(letter) else fate)
        if self._forgotten.mentions(record_of(letter)):
            return ReplayDecision("removed")
        return None

    def _decide_by_content(
        self, letter: DeadLetter, event: _ValidEvent | RecordRefusal, now: Instant
    ) -> ReplayDecision:
        """Decide by the decoded record: send it, unless it is incomplete, refused again, deleted or in the future."""
        if letter.is_expired:
            return ReplayDecision("expired")
        if letter.cut is not None:
            return ReplayDecision("truncated")
        if isinstance(event, RecordRefusal):
            return ReplayDecision("refused", f"{event.reason}: {event.message}")
        if event.is_deleted:
            return ReplayDecision("removed")

        # A record that was refused for a future timestamp needs --shift, even if that time has passed by now.
        was_ahead = letter.reason == "future_timestamp" and self._correction.shift is None
        if was_ahead or event.time - now > self._max_future:
            shifts = possible_shifts(letter, event.time, now, self._max_future)
            options = [f"--shift {shift}" + f" if {cause}" * (len(shifts) > 1) for shift, cause in shifts.items()]
            return ReplayDecision("clock", ", or ".join(options))
        return ReplayDecision("send", TOO_LATE_FOR_FACTS if event.is_late else "", event.partition)

    def _fates(self, letters: Sequence[DeadLetter]) -> list[str]:
        """Return what became of each letter's record in the lake, such as `joined` or `late`; see decisions.sql."""
        if all(letter.position in self.refused for letter in letters):  # spares a query of all events
            return ["refused"] * len(letters)

        positions = {name: [getattr(letter, name) for letter in letters] for name in POSITION_COLUMNS}

        def query_fates(connection: duckdb.DuckDBPyConnection) -> list[str]:
            connection.register("letters", pa.table({"number": range(len(letters)), **positions}))
            return [fate for (fate,) in connection.execute(_FATES_QUERY).fetchall()]

        with read_with_retries(self._lake, query_fates, flag_views=False) as fates:
            return fates

    def _decode(self, letters: Sequence[DeadLetter], now: Instant) -> dict[int, _ValidEvent | RecordRefusal]:
        """Decode each letter's record as a worker would now. Return the results by the letter's index."""
        results: dict[int, _ValidEvent | RecordRefusal] = {}
        for topic, kind in self._kinds.items():
            # The letter's index serves as the record's offset, so that the results can be matched to the letters.
            records = [
                Record(index, _published_at(letter) // 1_000, 0, letter.key, letter.value, _timed_headers(letter))
                for index, letter in enumerate(letters)
                if letter.topic == topic
            ]
            decoded = self._decoder.decode(kind, topic, records, now)
            results |= {refusal.record.offset: refusal for refusal in decoded.refused}

            for events in (decoded.events, decoded.unit_events):
                partitions = murmur2_partition(events["unit_id"], self._partitions)
                are_deleted = self._suppression.are_forgotten(events) | self._suppression.are_expired(events, now)
                valid_events = map(
                    _ValidEvent,
                    partitions.tolist(),
                    to_microseconds(events["event_time"]).tolist(),
                    are_deleted.tolist(),
                    self._are_late(events, partitions).tolist(),
                    strict=True,
                )
                results.update(zip(events["offset"].to_pylist(), valid_events, strict=True))
        return results

    def _are_late(self, events: pa.RecordBatch, partitions: npt.ArrayLike) -> Booleans:
        """Return which events are older than every window that is still open in their partition."""

        def late_through(flag_key: str, partition: int) -> Instant:
            """Return the latest event time that is too late for a flag's facts in a partition; 0 if there is none."""
            contract = self._decoder.book.flags.get(flag_key)
            manifest = self._manifests.get(partition)
            if contract is None or manifest is None:
                return 0
            if horizon := manifest.horizons.get(flag_key):
                return horizon.decided_through
            return (manifest.closed_through or 0) - self._allowed_lateness - contract.window_us

        flag_column = DictionaryColumn.encode(events["flag_key"])
        partition_column = DictionaryColumn.encode(pa.array(partitions))
        limits = flag_column.zip_with(partition_column).map_to_integers(late_through)
        return to_microseconds(events["event_time"]) <= limits


def replay_headers(letter: DeadLetter) -> list[Header]:
    """Return the headers of a replayed record: its original headers, its event time, and its original position."""
    return [
        *_timed_headers(letter),
        (REPLAY_COUNT_HEADER, str(letter.replay_count + 1).encode()),
        (REPLAYED_HEADER, letter.origin.encode()),
    ]


def possible_shifts(letter: DeadLetter, event_time: Instant, now: Instant, max_future: Duration) -> dict[str, str]:
    """Return each `--shift` that may be right for an event that seemed to be in the future, with what it assumes.

    If the record's Kafka timestamp and the present clock agree with the event, only the worker has disagreed. A slow
    worker leaves the same letter as a service whose whole machine was ahead, so a person must choose.
    """
    shifts = {suggest_shift(event_time - _published_at(letter)): "the service's clock was ahead by this much"}
    if event_time - letter.timestamp_us <= _PUBLISH_DELAY_MINUTES * MINUTE and event_time - now <= max_future:
        return {"0s": "a worker's clock was slow"} | shifts
    return shifts


def suggest_shift(ahead: Duration) -> str:
    """Return the `--shift` that corrects a clock which is `ahead` fast: `-2h` for 119 minutes, `-7m` for 7."""
    minutes = max(1, round(ahead / 60_000_000))
    hours = round(minutes / 60)
    is_whole_hours = hours > 0 and abs(minutes - 60 * hours) <= _PUBLISH_DELAY_MINUTES
    return f"-{hours}h" if is_whole_hours else f"-{minutes}m"


def _published_at(letter: DeadLetter) -> Instant:
    """Return when the record was published: its Kafka timestamp, or its refusal if that is earlier."""
    return min(letter.timestamp_us, letter.failed_at_us)  # the producer's clock may be ahead


def _timed_headers(letter: DeadLetter) -> list[Header]:
    """Return a record's own headers, and when and where it was first published, for an event without a timestamp."""
    headers = [header for header in letter.original_headers if header[0] not in {ORIGIN_HEADER, FIRST_POSITION_HEADER}]
    if TIMESTAMP_HEADER not in dict(headers):
        headers.append((TIMESTAMP_HEADER, format_time(letter.timestamp_us).encode()))
    position = first_position(letter.original_headers) or letter.position
    return [*headers, (FIRST_POSITION_HEADER, format_position(position).encode())]


def _refused_positions(lake: str) -> PositionSet:
    query = f"SELECT {POSITION_BLOCKS} FROM refused GROUP BY ALL"  # noqa: S608 - our own SQL
    blocks = query_tables(lake, lambda tables: tables.sql(query).fetchall(), TableSelection(["refused"]))

    positions = PositionSet()
    positions.add_blocks(blocks)
    return positions
