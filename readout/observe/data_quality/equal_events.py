"""Counts the events without an ID that equal another event. Each may be a copy, or an event of its own."""

# ruff: noqa: S608 - our own SQL

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.wire.columns import KINDS, Kind
from readout.observed import RecordLosses
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, is_run_start, to_microseconds
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.arrays import hash_rows, is_set
from unit_metrics.kernel.duplicates import COPY_COLUMNS, PLAIN_CHECKSUM_SQL, hash_copies, hash_positions
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.hashing import hash_ids
from unit_metrics.lake.pieces import RecordPiece
from unit_metrics.lake.record_selection import ROW_NUMBER, RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import UNIT_EVENT_KEY

_IS_CHOSEN: Final = "event_id IS NULL AND event_time >= make_timestamptz($since)"
_IS_READ: Final = "list_contains($names, coalesce(guardrail, event))"

_DROPPED_BY_JOIN: Final = f"""
    SELECT count(*) FROM unjoined WHERE flag_key = $flag_key AND reason = 'duplicate' AND {_IS_CHOSEN}
"""

_WITHOUT_FLAG: Final = f"""
    SELECT count(copy) - count(DISTINCT copy), count(content) - count(DISTINCT content)
    FROM (
        SELECT
            hash(unit_id, {UNIT_EVENT_KEY}) AS copy,
            if(kind = 'outcome' AND checksum IS NOT NULL, hash(unit_id, {PLAIN_CHECKSUM_SQL}), NULL) AS content
        FROM unit_events
        WHERE {_IS_READ} AND {_IS_CHOSEN}
    )
"""


def with_equal_events(losses: RecordLosses, population: ExperimentPopulation, entered: TimeSpan) -> RecordLosses:
    """Add the equal events since the first entry: among the flag's events, and those without a flag that it reads.

    With a timestamp, they are dropped as copies. Without a timestamp, they all count; that number has only outcomes
    that a metric reads, and no rerouted records.
    """
    contract = population.experiment.contract
    names = sorted({name for metric in contract.plain_metrics for name in metric.events if name})

    counts = population.reader.map(_EqualEventCounter(contract.flag_key, names, entered.since))
    if names and any(file.table == "unit_events" for file in population.reader.whole.snapshot.files):
        counts += population.reader.undivided.query(_WITHOUT_FLAG, {"names": names, "since": entered.since})

    dropped = sum(count for count, _ in counts)
    counted = sum(count for _, count in counts)
    return replace(losses, equal_events=dropped, counted_equal_events=counted)


class _HashedEvents(NamedTuple):
    """Some events without an ID."""

    contents: Integers
    """A hash of the unit and the bytes of each outcome that a metric reads; 0 for other events."""
    copies: Integers | None = None
    row_numbers: Integers | None = None
    """Only the events of segments have these two columns, since the join has dropped all other copies."""


@dataclass(frozen=True)
class _EqualEventCounter:
    """Returns how many of a part's equal events with a flag are dropped, and how many count."""

    flag_key: str
    names: Sequence[str]
    since: Instant

    def __call__(self, records: LakeRecords) -> tuple[int, int]:
        if records.index.events_have_ids:
            return 0, 0

        copies, contents = [], []
        for piece in records.pieces():
            for events in records.remember((self, piece.identity), partial(self._hash_piece, piece)):
                is_counted: Booleans | slice = slice(None)
                if piece.is_open is not None and events.copies is not None:
                    is_counted = piece.is_open[events.row_numbers]
                    copies.append(events.copies[is_counted])
                contents.append(events.contents[is_counted])

        dropped = _count_repeats(copies)
        if records.has_files("unjoined"):
            chosen = {"flag_key": self.flag_key, "since": self.since}
            dropped += records.tables.execute(_DROPPED_BY_JOIN, chosen).fetchall()[0][0]
        return dropped, _count_repeats(contents)

    def _hash_piece(self, piece: RecordPiece) -> list[_HashedEvents]:
        return [*map(self._hash, self._read_without_ids(piece))]

    def _read_without_ids(self, piece: RecordPiece) -> Iterator[pa.RecordBatch]:
        kinds: Sequence[Kind] = ["outcome"] if piece.is_open is None else KINDS
        ids = RecordSelection(self.flag_key, kinds, ["event_id", "event_time"])
        if not any(events.rows["event_id"].null_count for events in piece.read(ids)):
            return
        for events in piece.read(replace(ids, columns=[*COPY_COLUMNS, "unit_id", "partition", "offset"])):
            if events.is_unjoined:
                continue
            is_recent = to_microseconds(events.rows["event_time"]) >= self.since
            yield filter_batch(events.rows, is_set(events.rows["event_id"].is_null()) & is_recent)

    def _hash(self, rows: pa.RecordBatch) -> _HashedEvents:
        is_read = DictionaryColumn.encode(rows["kind"]).where(lambda kind: kind == "outcome")
        is_read &= DictionaryColumn.encode(rows["event"]).where(self.names.__contains__)
        is_read &= is_set(rows["checksum"].is_valid())

        units = hash_ids(rows["unit_id"])
        partition, offset = (np.asarray(rows[name], np.int64) for name in ("partition", "offset"))
        checksums = rows["checksum"].fill_null(0).to_numpy() ^ hash_positions(partition, offset)
        contents = hash_rows(units, checksums.astype(np.int64)) * is_read
        if ROW_NUMBER not in rows.column_names:
            return _HashedEvents(contents)
        return _HashedEvents(contents, hash_rows(units, hash_copies(rows, hash_ids)), rows[ROW_NUMBER].to_numpy())


def _count_repeats(batches: Sequence[Integers]) -> int:
    """Return how many hashes other than 0 equal an earlier hash."""
    hashes = np.concatenate([np.empty(0, np.int64), *batches])
    return int(np.count_nonzero(~is_run_start(np.sort(hashes[hashes != 0]))))
