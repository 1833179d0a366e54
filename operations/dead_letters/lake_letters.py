"""Rebuilds dead letters from the lake, for the records that the dead-letter topics lack.

The topics' letters expire, and an orphan that a long metric may count never gets a letter. The table `unjoined` has the
values of its records, so they can still be replayed. The table `refused` has no values, so its letters can only be
shown, dismissed and waived.

Where the lake does not say when a record was rejected, its letter has the time that the pages show: the Kafka timestamp
of a refused record, and the event time of an unjoined record.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import duckdb
import pyarrow as pa

from contracts.dead_letters import CHECKSUM_HEADER, TIMESTAMP_HEADER, DeadLetter, problem
from contracts.times import format_time
from contracts.wire.positions import PositionSet, parse_position
from operations.dead_letters.reading import DeadLetterFilter
from readout.observe.data_quality.dead_letters import LETTER_TABLES, create_letter_view
from readout.observe.data_quality.orphans import POSITION_BLOCKS, letters_with_exposure
from sinks.replay_ledger import read_letter_statuses
from sinks.snapshot import TableSelection
from sinks.storage import open_storage
from unit_metrics.views import query_tables

_MAX_QUERY_LETTERS: Final = 200_000  # limits memory: each letter has its record's value

_POSITIONS: Final = f"""
    SELECT stage = 'close' AS is_unjoined, {POSITION_BLOCKS}
    FROM letters
    WHERE (is_dead_letter OR $with_orphans AND reason = 'no_exposure')
        AND (len($reasons::VARCHAR[]) = 0 OR list_contains($reasons, reason))
        AND (len($flags::VARCHAR[]) = 0 OR list_contains($flags, flag_key))
        AND (is_listed OR NOT $only_listed)
        AND time >= coalesce($since, time) AND time < coalesce($until, time + 1)
    GROUP BY ALL
"""  # noqa: S608 - our own SQL

_ROWS: Final = 'FROM letters WHERE is_listed ORDER BY generation, topic, partition, "offset"'


class LakeLetters:
    """The records that may match a filter, as the lake had them when this object was created.

    Create it before you read the topics. Kafka stores a dead letter before the lake has its row, so a record that the
    topics then lack is not merely new.
    """

    def __init__(self, lake: str, chosen: DeadLetterFilter) -> None:
        """Find the positions of the records. Raises the errors of `query_tables`."""
        self._lake = lake
        self._chosen = chosen
        self._refused = PositionSet()
        self._unjoined = PositionSet()

        for is_unjoined, *block in query_tables(lake, self._find_positions, TableSelection(LETTER_TABLES)):
            positions = self._unjoined if is_unjoined else self._refused
            positions.add_blocks([tuple(block)])

    def __bool__(self) -> bool:
        return bool(self._refused or self._unjoined)

    def discard(self, positions: PositionSet) -> None:
        self._refused.remove_blocks(positions.blocks())
        self._unjoined.remove_blocks(positions.blocks())

    def discard_settled(self) -> None:
        """Discard the records that need nobody, since the lake keeps them long after Kafka.

        An unjoined record that was replayed stays. Its replay was interrupted, and has yet to delete its row.
        """
        if self:
            statuses = read_letter_statuses(open_storage(self._lake))
            self._refused.remove_blocks(statuses["replayed"].blocks())
            self.discard(statuses["waived"])
            self.discard(statuses["dismissed"])
        self.discard_with_exposure()

    def discard_with_exposure(self) -> None:
        """Discard the records whose missing exposure has arrived."""
        if self._unjoined:
            self.discard(letters_with_exposure(self._lake, with_orphans=self._chosen.selects_orphans))

    def __iter__(self) -> Iterator[DeadLetter]:
        """Yield the dead letters that match the filter."""
        for positions in self._in_parts():
            for batch in self._read_rows(positions).to_batches(max_chunksize=10_000):
                yield from filter(self._chosen.matches, map(_to_letter, batch.to_pylist()))

    def _find_positions(self, connection: duckdb.DuckDBPyConnection) -> list[Any]:
        chosen = self._chosen
        create_letter_view(connection, listed=PositionSet(filter(None, map(parse_position, chosen.origins))))
        parameters = {
            "with_orphans": chosen.selects_orphans,
            "reasons": [*chosen.reasons],
            "flags": [*chosen.flags],
            "only_listed": bool(chosen.origins),
            "since": chosen.since,
            "until": chosen.until,
        }
        return [*connection.execute(_POSITIONS, parameters).fetchall()]

    def _in_parts(self) -> Iterator[PositionSet]:
        part = PositionSet()
        letter_count = 0
        for block in sorted([*self._refused.blocks(), *self._unjoined.blocks()]):
            part.add_blocks([block])
            *_, bits = block
            letter_count += bits.bit_count()
            if letter_count >= _MAX_QUERY_LETTERS:
                yield part
                part = PositionSet()
                letter_count = 0
        if part:
            yield part

    def _read_rows(self, positions: PositionSet) -> pa.Table:
        def read(connection: duckdb.DuckDBPyConnection) -> pa.Table:
            create_letter_view(connection, listed=positions)
            return connection.sql(_ROWS).to_arrow_table()

        return query_tables(self._lake, read, TableSelection(LETTER_TABLES))


def _to_letter(row: dict[str, Any]) -> DeadLetter:
    """Return the dead letter for a row of the view `letters`."""
    message = "its dead letter is no longer in Kafka"
    if not row["is_dead_letter"]:
        message = "it is in no fact window of its unit, and has no dead letter because a longer metric may count it"
    problems = [problem(row["reason"], [row["field"]], "the first wrong field")] if row["field"] else []

    # The lake lacks the record's key and headers, which may have held the event's unit, time and ID.
    value = _with_event_id(row["value"], row["event_id"]).encode() if row["value"] else None
    headers = [(TIMESTAMP_HEADER, format_time(row["record_time"], "microseconds").encode())] if value else []
    if value and row["event_id"] is None and row["checksum"] is not None:
        headers.append((CHECKSUM_HEADER, b"%d" % row["checksum"]))
    return DeadLetter(
        generation=row["generation"],
        topic=row["topic"],
        partition=row["partition"],
        offset=row["offset"],
        reason=row["reason"],
        stage=row["stage"],
        message=message,
        details=json.dumps(problems),
        group="",
        failed_at_us=row["time"],
        timestamp_us=row["record_time"],
        version="",
        replay_count=0,
        key=row["unit_id"].encode() if row["unit_id"] else None,
        value=value,
        original_headers=tuple(headers),
        flag=row["flag_key"],
        variation=row["variation"],
        is_from_lake=True,
    )


def _with_event_id(value: str, event_id: str | None) -> str:
    """Return a record's JSON with its event's ID, which the headers of a CloudEvent may have held."""
    if event_id and event_id not in value:
        with suppress(ValueError, TypeError):
            return json.dumps({"eventId": event_id} | json.loads(value))
    return value
