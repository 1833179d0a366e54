"""Holds the events of an import in a scratch database, which spills to disk, and returns the valid ones."""

from collections.abc import Iterator
from itertools import count, repeat
from typing import Final, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import KINDS, Kind
from contracts.records import Record
from pipeline.decode.decoder import Decoder
from sinks.files.delimited import BadRow, Reject

SPOOLED: Final = pa.schema(
    [
        ("file", pa.string()),
        ("line", pa.int64()),
        ("kind", pa.string()),
        ("flag_key", pa.string()),
        ("unit_id", pa.string()),
        ("time", pa.int64()),
        ("identity", pa.string()),  # the event ID, or else "checksum@time" with an unsigned CRC-32
        ("value", pa.string()),
    ]
)

_BATCH: Final = 20_000


class EventBatch(NamedTuple):
    """Events of one kind, with their file and line."""

    kind: Kind
    rows: pa.RecordBatch
    reject: Reject

    def valid_records(self, decoder: Decoder, topic: str, now: int, first_offset: int = 0) -> list[Record]:
        """Return what workers accept. The rest is reported by line, and never becomes a dead letter."""
        keys = self.rows["unit_id"].cast(pa.binary()).to_pylist()
        values = self.rows["value"].cast(pa.binary()).to_pylist()
        records = [*map(Record, count(first_offset), repeat(now // 1000), repeat(0), keys, values)]

        refused = set()
        for refusal in decoder.decode(self.kind, topic, records, now).refused:
            row = refusal.record.offset - first_offset
            self.reject(BadRow(self.rows["file"][row].as_py(), self.rows["line"][row].as_py(), refusal.message))
            refused.add(refusal.record.offset)
        if not refused:
            return records
        valid = (record for record in records if record.offset not in refused)
        return [Record(offset, *record[1:]) for offset, record in enumerate(valid, first_offset)]


class Spool:
    """The table `spool`, with the columns of `SPOOLED`."""

    def __init__(self, connection: duckdb.DuckDBPyConnection) -> None:
        self._connection = connection
        connection.from_arrow(SPOOLED.empty_table()).create("spool")

    def add(self, events: pa.Table) -> None:
        self._connection.from_arrow(events).insert_into("spool")

    def add_query(self, query: str) -> None:
        self._connection.execute(f"INSERT INTO spool BY NAME {query}")

    def count(self) -> int:
        [(count,)] = self._connection.sql("SELECT count(*) FROM spool").fetchall()
        return int(count)

    def longest_span(self) -> int:
        """Return the longest time between two events of a unit, in µs."""
        query = "SELECT max(span) FROM (SELECT max(time) - min(time) AS span FROM spool GROUP BY unit_id)"
        [(span,)] = self._connection.sql(query).fetchall()
        return int(span or 0)

    def drop_known(self, known: pa.RecordBatchReader) -> None:
        """Drop the events that have the kind, flag_key, unit_id and identity of a known one."""
        self._connection.register("known", known)
        key = "md5_number(concat_ws('/', kind, flag_key, unit_id, identity))"
        self._connection.execute(f"DELETE FROM spool WHERE {key} IN (SELECT {key} FROM known)")  # noqa: S608

    def batches(self, reject: Reject) -> Iterator[EventBatch]:
        """Yield all events by time, since a running worker closes windows as event time advances."""
        events = self._connection.sql("SELECT file, line, kind, unit_id, value FROM spool ORDER BY time")
        for batch in events.to_arrow_reader(_BATCH):
            for kind in KINDS:
                yield EventBatch(kind, batch.filter(pc.equal(batch["kind"], kind)), reject)
