"""The Parquet tables of the lake: their schemas, and the files that checkpoints write.

A table has a directory for each day (UTC), `tables/<table>/dt=YYYY-MM-DD/`. Its files are sorted by flag key and time,
and never change; a compaction replaces many by one. The metadata of a file names the checkpoint that wrote it.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import date, timedelta
from functools import cache
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from contracts.durations import DAY, Instant
from contracts.flags import ROUTE_DIMENSIONS
from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from sinks.committing.manifest import FileRef
from sinks.folders import Folder
from sinks.formats import flag_groups
from sinks.formats.file_index import FileIndex
from sinks.formats.flag_tags import ANY_FLAG, split_tags
from sinks.formats.parquet import FileOrigin, write_parquet
from sinks.storage import Storage, StoredFile

_text = pa.string()


def _required(name: str, kind: pa.DataType) -> pa.Field:
    return pa.field(name, kind, nullable=False)


def _required_strings(*names: str) -> list[pa.Field]:
    return [_required(name, _text) for name in names]


def _event_fields(*names: str) -> list[pa.Field]:
    """Return the named fields of the decoded events' schema, for reuse in a table's schema."""
    return [plain_schema(EVENT).field(name) for name in names]


_PARTITION: Final = _required("partition", pa.int32())
_GENERATION: Final = pa.field("generation", pa.int32())  # files of formats 1 and 2 lack it
_NUMBERS: Final = pa.map_(_text, pa.float64())

FACTS: Final = pa.schema(
    [
        _required("flag_key", _text),
        pa.field("experiment_key", _text),
        *_required_strings("unit_id", "assignment_unit", "variation"),
        pa.field("state", _text),
        *(_required(name, TIMESTAMP) for name in ("window_start", "window_end", "last_exposure_at")),
        *(_required(name, pa.int64()) for name in ("exposures", "fallbacks", "failures")),
        *_required_strings(*ROUTE_DIMENSIONS),
        *(_required(name, pa.int64()) for name in ("outcomes", "guardrails")),
        _required("metrics", _NUMBERS),
        _required("flags", pa.list_(_text)),
        _required("clean", pa.bool_()),
        _required("attributes", pa.map_(_text, _text)),
        _required("contract_version", _text),
        _PARTITION,
        _required("checkpoint", pa.int64()),
    ]
)

EVENTS: Final = pa.schema(
    [
        *_required_strings("flag_key", "unit_id", "fact_variation"),
        _required("window_start", TIMESTAMP),
        *_event_fields("kind", "topic"),
        _PARTITION,
        *_event_fields("offset", "event", "event_time", "variation"),
        _required("mismatched", pa.bool_()),
        _required("values", _NUMBERS),
        *_event_fields(*ROUTE_DIMENSIONS, "fallback_used", "failed", "guardrail", "severity", "confirmed"),
        *_event_fields("contract_version", "trace_id"),
        *_event_fields("event_id", "checksum", "attributes", "segments", "assignment_unit", "cancelled"),
        _GENERATION,
        *_event_fields("settings", "user_request_id", "error_type", "listed_calls"),
    ]
)

_REJECTED_AT: Final = pa.field("rejected_at", TIMESTAMP)
"""When a worker made the record's dead letter, by its clock. Null without a dead letter, and up to format 11."""

UNJOINED: Final = pa.schema(
    [
        *_required_strings("reason", "topic"),
        _PARTITION,
        *_event_fields("offset", "event_time"),
        *_required_strings("flag_key", "unit_id", "variation", "value", "contract_version"),
        # The decoded event, so that readouts can count late records. Files of formats 1 and 2 lack these.
        *(pa.field(name, _text) for name in ("kind", "event")),
        *_event_fields("values", *ROUTE_DIMENSIONS, "fallback_used", "failed", "guardrail", "severity", "confirmed"),
        *_event_fields("event_id", "checksum", "attributes", "segments", "assignment_unit", "cancelled"),
        _GENERATION,
        *_event_fields("trace_id", "settings"),
        pa.field("is_dead_letter", pa.bool_()),
        *_event_fields("user_request_id", "error_type", "listed_calls"),
        _REJECTED_AT,
    ]
)

REFUSED: Final = pa.schema(
    [
        *_required_strings("reason", "stage", "topic"),
        _PARTITION,
        *_event_fields("offset", "record_time"),
        *(pa.field(name, _text) for name in ("flag_key", "variation", "unit_id")),
        pa.field("event_time", TIMESTAMP),
        _GENERATION,
        *(pa.field(name, _text) for name in ("field", "event", "event_id")),
        pa.field("event_version", pa.float64()),
        pa.field("route_variation", _text),
        _REJECTED_AT,
    ]
)

UNIT_EVENTS: Final = pa.schema(
    [
        *_event_fields("unit_id", "kind", "event", "event_time", "event_id"),
        _required("values", _NUMBERS),
        *_event_fields("guardrail", "severity", "confirmed", "attributes", "topic"),
        _PARTITION,
        *_event_fields("offset", "record_time"),
        _GENERATION,
        *_event_fields("trace_id", "user_request_id", "checksum", "listed_calls"),
    ]
)

TABLES: Final = {
    "facts": FACTS,
    "events": EVENTS,
    "unjoined": UNJOINED,
    "refused": REFUSED,
    "unit_events": UNIT_EVENTS,
}
"""The tables that checkpoints write, by name."""


@dataclass(frozen=True, slots=True)
class TableOrder:
    """The time column that determines a row's day directory, and the columns by which files are sorted."""

    day_column: str
    sort_columns: tuple[str, ...]

    @property
    def is_by_flag(self) -> bool:
        """Whether each row has a known flag, by which rows are sorted and divided into files."""
        return self.sort_columns[0] == "flag_key"


TABLE_ORDERS: Final = {
    "facts": TableOrder("window_start", ("flag_key", "window_start")),
    "events": TableOrder("window_start", ("flag_key", "kind", "event_time")),  # mixed kinds take twice the space
    "unjoined": TableOrder("event_time", ("flag_key", "event_time")),
    "refused": TableOrder("record_time", ("record_time",)),
    "unit_events": TableOrder("record_time", ("kind", "event", "event_time")),  # each metric selects one event name
}


def stage_table(storage: Storage, table: str, rows: pa.Table, origin: FileOrigin, part: int = 0) -> FileRef:
    """Write some rows of one table and day, at least one, to a durable file in their checkpoint's staging directory.

    Several parts of a day in one checkpoint are numbered from 0. Unsorted rows take about twice as long as rows in the
    table's order. Raises `ValueError` if the rows do not have the table's schema.
    """
    order = TABLE_ORDERS[table]
    day = _EPOCH + timedelta(days=rows[order.day_column][0].value // DAY)
    path = f"{table}/dt={day.isoformat()}/{origin.file_stem}{f'.{part}' if part else ''}.parquet"
    staged = f"{origin.staging_prefix}.{table}.{day.isoformat()}.{part}.parquet"
    written = write_parquet(storage, staged, _sort(rows, order.sort_columns), TABLES[table], origin)
    index = FileIndex()
    index.add(rows)
    return staged_file(table, f"{Folder.TABLES}/{path}", written, index)


def staged_file(table: str, name: str, written: StoredFile, index: FileIndex) -> FileRef:
    """Return a new table file that will be published under this name."""
    fields = {"table": table, "name": name, "staged": written.name, "columns": len(TABLES[table])}
    return FileRef.model_validate(dict(written) | fields | index.fields())


def table_file_path(storage: Storage, file: FileRef) -> str:
    """Return the local path of a table file, which is still under its staged name until its writer publishes it."""
    try:
        return storage.source(file)
    except FileNotFoundError:
        if file.staged is None:
            raise
        return storage.source(file.model_copy(update={"name": file.staged}))


def read_table_file(
    storage: Storage, file: FileRef, columns: Iterable[str], coded: Collection[str] = ()
) -> Iterator[pa.Table]:
    """Yield a file's rows by row group. Requested columns that its table does not have are skipped.

    For columns that an older file lacks, see `absent_column`. Texts of the `coded` leaf columns stay dictionary codes.
    """
    schema = TABLES[file.table]
    wanted = [name for name in columns if name in schema.names]
    path = table_file_path(storage, file)
    metadata = pq.read_metadata(path)
    leaves = {metadata.schema.column(number).path for number in range(metadata.num_columns)}
    source = pq.ParquetFile(path, metadata=metadata, read_dictionary=[*leaves.intersection(coded)])
    stored = {*source.schema_arrow.names}
    present = [name for name in wanted if name in stored]
    for group in range(source.num_row_groups):
        rows = source.read_row_group(group, present, use_threads=False)
        for name in set(wanted) - set(present):
            column = absent_column(schema.field(name), len(rows))
            rows = rows.append_column(name, column.dictionary_encode() if name in coded else column)
        yield rows.select(wanted)


def absent_column(field: pa.Field, rows: int) -> pa.Array:
    """Return a column that an older file lacks. It is null, except for `generation`, which is 1."""
    return pa.repeat(pa.scalar(1 if field.name == "generation" else None, field.type), rows)


def edit_count(name: str) -> int:
    """Return how often rows were deleted or changed in a table file, including the files that were merged into it."""
    match = re.search(r"\.e(\d+)\.parquet$", name)
    return int(match[1]) if match else 0


def replacement_name(replaced: str, stem: str, edits: int) -> str:
    """Return the name for a table file that replaces another file.

    The name includes `edits`, the number of times that rows were deleted or changed. The Delta export uses this number
    to distinguish a change of data from a compaction.
    """
    directory = replaced.rpartition("/")[0]
    return f"{directory}/{stem}.e{edits}.parquet" if edits else f"{directory}/{stem}.parquet"


def group_by_large_flag(files: Collection[FileRef]) -> dict[str | None, list[FileRef]]:
    """Return the own files of each large flag, by the flag's tag. All other files have the key None."""
    large = {file.flag_tags for file in files if _is_large_and_of_one_flag(file)}
    groups: dict[str | None, list[FileRef]] = {}
    for file in files:
        groups.setdefault(file.flag_tags if file.flag_tags in large else None, []).append(file)
    return groups


def _is_large_and_of_one_flag(file: FileRef) -> bool:
    tags = split_tags(file.flag_tags)
    has_one_flag = len(tags) == 1 and ANY_FLAG not in tags
    return has_one_flag and TABLE_ORDERS[file.table].is_by_flag and file.rows >= flag_groups.LARGE_IN_TABLES


def day_of(file: FileRef) -> Instant:
    """Return when the day (UTC) of a table file begins."""
    return _start_of_directory(file.name.split("/")[2])


@cache
def _start_of_directory(name: str) -> Instant:
    return (date.fromisoformat(name.removeprefix("dt=")) - _EPOCH).days * DAY


def _sort(rows: pa.Table, columns: Sequence[str]) -> pa.Table:
    """Return the rows in the order of these columns. Rows that are already in that order are not copied."""
    indices = np.lexsort([_sort_keys(rows[name]) for name in reversed(columns)])
    return rows.take(pa.array(indices)) if (np.diff(indices) != 1).any() else rows


_EPOCH: Final = date(1970, 1, 1)


def _sort_keys(column: pa.ChunkedArray) -> np.ndarray[tuple[int], np.dtype[Any]]:
    """Return integers that sort like the column: µs for times, and ranks for strings."""
    if pa.types.is_timestamp(column.type):
        return column.cast(pa.int64()).to_numpy()  # type: ignore[no-any-return]
    codes = column.combine_chunks().dictionary_encode()
    ranks = np.argsort(np.argsort(np.array(codes.dictionary.to_pylist(), dtype=object)))
    # Downcast the keys, because small integers sort ten times as fast.
    small_ranks = ranks.astype(np.min_scalar_type(len(ranks) - 1))
    return small_ranks[codes.indices.to_numpy()]  # type: ignore[no-any-return]
