"""The relation `source.surplus_copies`: the copies of events that `events_once` leaves out.

A copy may be on any day, so a query reads the IDs of all events, one part of the lake at a time. It keeps eight bytes
of each event. Only the few events whose hash repeats are read again and ranked, and only on their days.

If a correction has another time or ID than its original, the original's row stays, and gets the corrected values from
here. Changing the correction's time instead would keep a query's filter on time from skipping files.
"""

# ruff: noqa: S608 - SQL is composed of numbers, and of texts that `literal` escaped

from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Final, NamedTuple

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds

from contracts.durations import DAY
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.arrays import equals_neighbour
from sinks.query_streams import stream_batches
from sinks.snapshot import group_partitions
from sinks.sql_text import literal
from unit_metrics.kernel.duplicates import COPY_ORDER_SQL
from unit_metrics.lake.batches import BATCH_ROWS
from unit_metrics.lake.connection import translated_errors
from unit_metrics.lake.hashing import Hashes
from unit_metrics.lake.lazy import LazyDataset, flags_of_query
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.progress import Progress
from unit_metrics.tasks.reader import LakePart

ROWS_PER_PART: Final = 10_000_000
ROWS_PER_PASS: Final = 50_000_000
"""Their keys take 400 MB. A larger part is read several times, for a share of its units each time."""

_SHARED_BY_COPIES: Final = ("flag_key", "unit_id", "event")
"""If a query's filter names a value of one of these columns, no other events are searched."""

_SCHEMA: Final = pa.schema(
    dict.fromkeys([*_SHARED_BY_COPIES, "topic"], pa.string())
    | {"generation": pa.int32(), "offset": pa.int64(), "is_surplus": pa.bool_()}
    | {"corrected_values": pa.map_(pa.string(), pa.float64())}
    | {"corrected_attributes": pa.map_(pa.string(), pa.string()), "corrected_calls": pa.string()}
)

_DAY_BITS: Final = 8
"""A key is the hash of an event, followed by this many of the last bits of its day's number."""
_DAY_MASK: Final = 2**_DAY_BITS - 1
_LACKS_ID: Final = "kind = 'outcome' AND event_id IS NULL"
_IDENTITY: Final = "if(event_id IS NULL, copy, hash(kind, event, source.sent_id(event_id)))"

_HASH_BY_ID: Final = f"hash(flag_key, unit_id, {_IDENTITY}) >> {_DAY_BITS}"
"""Equal for an event's copies, and for its corrections with an ID."""

_HASH_BY_NAME: Final = f"hash(flag_key, unit_id, if({_LACKS_ID}, hash(event), {_IDENTITY})) >> {_DAY_BITS}"
"""Also equal for corrections without an ID. Far more hashes repeat, so it is used only if there are such versions."""


class _RepeatedHashes(NamedTuple):
    hash_sql: str
    hashes: Hashes
    days: list[int]
    """The days since 1970 on which the records with these hashes may be."""
    has_outcome_without_id: bool
    """Among all records that were read. A separate query would add a third to the search."""


def create_surplus_copies(connection: duckdb.DuckDBPyConnection, lake: LakePart, progress: Progress) -> None:
    connection.execute("USE source")
    connection.from_arrow(LazyDataset(_SCHEMA, partial(_read, lake, progress))).create_view("surplus_copies")
    connection.execute("USE memory.main")


def _read(lake: LakePart, progress: Progress, _: Sequence[str], condition: pc.Expression) -> Iterator[pa.RecordBatch]:
    """Yield the surplus copies that the query's filter may need."""
    named = ds.get_partition_keys(condition)
    filters = [f"{name} = {literal(named[name])}" for name in _SHARED_BY_COPIES if named.get(name)]
    snapshot = lake.snapshot.with_files_of(flags_of_query(lake.snapshot, _SCHEMA, condition))
    # After a change of the topics, a unit's events are in several partitions.
    parts = group_partitions(snapshot, ROWS_PER_PART) if snapshot.generation == 1 else [snapshot]

    for number, part in enumerate(parts):
        progress("Finding copies", number / len(parts) if len(parts) > 1 else None)
        records = LakeRecords(lake.location, part, since=lake.since)
        with translated_errors(lake.location), closing(records):
            pass_count = part.rows // ROWS_PER_PASS + 1
            for remainder in range(pass_count):
                share = f"hash(unit_id) % {pass_count} = {remainder}" if pass_count > 1 else "true"
                yield from _find_surplus(records, " AND ".join([*filters, share]))
    progress("Running the query", None)


def _find_surplus(records: LakeRecords, condition: str) -> Iterator[pa.RecordBatch]:
    connection = records.connection
    repeated = _find_repeated(connection, condition, _HASH_BY_ID)
    if repeated.has_outcome_without_id and records.has_version_without_id(condition):
        repeated = _find_repeated(connection, condition, _HASH_BY_NAME)
    if not repeated.days:
        return

    connection.register("repeated", pa.table({"key": repeated.hashes}))
    is_on_day = (
        f"dated_at >= make_timestamptz({day * DAY}) AND dated_at < make_timestamptz({(day + 1) * DAY})"
        for day in repeated.days
    )
    surplus = connection.sql(f"""
        WITH copies AS MATERIALIZED (
            SELECT
                flag_key, unit_id, kind, event, event_id, event_time, copy, checksum, topic, generation, "offset",
                "values", attributes, listed_calls
            FROM source.records
            WHERE {condition} AND ({" OR ".join(is_on_day)}) AND ({repeated.hash_sql}) IN (FROM repeated)
        ),
        dropped_originals AS (
            -- The join may have kept a correction with its original's time, and called the original a duplicate.
            SELECT copies.* REPLACE ([] AS "values")
            FROM copies
            SEMI JOIN (
                FROM unjoined WHERE {condition} AND reason = 'duplicate' AND "values"['{VERSION_MARKER}'] IS NULL
            ) USING (flag_key, unit_id, event, event_id, event_time)
            WHERE source.value_of("values", '{VERSION_MARKER}') IS NOT NULL
        ),
        versions AS MATERIALIZED (FROM copies UNION ALL FROM dropped_originals),
        counted AS (
            FROM source.corrected('versions', flag_key, "values", max_gap := source.longest_window(flag_key, event))
            QUALIFY 1 = row_number() OVER (PARTITION BY flag_key, unit_id, copy, reused_at ORDER BY {COPY_ORDER_SQL})
        ),
        judged AS (
            SELECT
                flag_key, unit_id, event, copies.topic, copies.generation, copies."offset",
                copies.generation = counted.generation AND copies."offset" = counted."offset" AS is_counted,
                counted.kind IS NULL OR 1 < row_number() OVER (
                    PARTITION BY flag_key, unit_id, copy, event_time
                    ORDER BY is_counted DESC NULLS LAST, copies."offset"
                ) AS is_surplus,
                map_from_entries(counted."values") AS corrected_values,
                map_from_entries(counted.attributes) AS corrected_attributes,
                counted.listed_calls AS corrected_calls
            FROM copies LEFT JOIN counted USING (flag_key, unit_id, copy, event, event_time)
        )
        SELECT * EXCLUDE (is_counted) FROM judged WHERE is_surplus OR NOT is_counted
    """)
    yield from (rows.cast(_SCHEMA) for rows in stream_batches(surplus, BATCH_ROWS))


def _find_repeated(connection: duckdb.DuckDBPyConnection, condition: str, hash_sql: str) -> _RepeatedHashes:
    """Return the hashes that several records have."""
    columns = f"{hash_sql}, epoch_us(dated_at) // {DAY}, {_LACKS_ID}"
    records = connection.sql(f"SELECT {columns} FROM source.records WHERE {condition}")
    has_outcome_without_id = False
    stored = bytearray()  # grows and is sorted in place
    all_days = set[int]()
    for rows in stream_batches(records, BATCH_ROWS):
        hashes, days, lacks_id = rows.columns
        has_outcome_without_id |= lacks_id.true_count > 0
        stored.extend((hashes.to_numpy() << _DAY_BITS | days.to_numpy().view(np.uint64) & _DAY_MASK).data)
        all_days.update(days.unique().to_pylist())
    keys = np.frombuffer(stored, np.uint64)
    keys.sort()

    day_bits = keys.astype(np.uint8)
    keys >>= _DAY_BITS
    is_repeated = equals_neighbour(keys)
    repeated_bits = np.unique(day_bits[is_repeated])
    repeated_days = sorted(day for day in all_days if day & _DAY_MASK in repeated_bits)
    return _RepeatedHashes(hash_sql, keys[is_repeated], repeated_days, has_outcome_without_id)
