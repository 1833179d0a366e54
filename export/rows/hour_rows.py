"""Reads the rows of some hours together, and hands them out file by file.

The rows wait in a temporary file. `ORDER BY` would do the same, but DuckDB's sort of a million events needs over 400 MB
even when it spills.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import HOUR
from export.rows.attributes import AttributeFilter
from export.rows.file_rows import FileRows, hours_of_rows
from export.rows.gap_rows import gap_rows
from export.specs import EVENTS, FACTS, PROBLEMS, TableSpec
from sinks.committing.manifest import merge_ranges
from sinks.formats.arrays import is_run_start, number_distinct
from sinks.formats.parquet import ROW_GROUP_ROWS
from sinks.query_streams import stream_batches
from sinks.sql_text import quote_identifier
from sinks.storage import open_storage
from sinks.storage.temporary import translate_temporary_file_errors
from unit_metrics.files.session import configure_for_entries
from unit_metrics.lake.absent_values import AbsentValues, MetricKey
from unit_metrics.lake.batches import combine_batches
from unit_metrics.lake.connection import connect_to_snapshot, connect_to_tables, translated_errors
from unit_metrics.lake.failures import translated_file_errors
from unit_metrics.tasks.progress import no_progress
from unit_metrics.tasks.reader import LakePart
from unit_metrics.views.surplus_copies import create_surplus_copies

_NO_FILE: Final = -1
_BATCH_ROWS: Final = ROW_GROUP_ROWS // 4
_COMPRESSED: Final = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)


@contextmanager
def divide_by_file(
    spec: TableSpec, batches: Iterable[pa.RecordBatch], files: Sequence[Iterable[int]], scratch: Path
) -> Iterator[Callable[[int], Iterator[pa.Table]]]:
    """Yield a function that returns a table's rows of one file, in pieces, given its position in `files`.

    `files` has the hours of each file. The rows of other hours are dropped.
    """
    file_of_hour = {hour: number for number, hours in enumerate(files) for hour in hours}
    pieces_of_file = defaultdict[int, list[int]](list)
    path = str(scratch / "hours.arrow")
    with translate_temporary_file_errors(), pa.ipc.new_file(path, spec.schema, options=_COMPRESSED) as writer:
        typed = (batch.cast(spec.schema) for batch in combine_batches(batches))
        pieces = (piece for batch in typed for piece in _split_by_file(batch, file_of_hour))
        for number, (position, rows) in enumerate(pieces):
            writer.write_batch(rows)
            pieces_of_file[position].append(number)

    with pa.OSFile(path) as file:
        stored = pa.ipc.open_file(file, options=pa.ipc.IpcReadOptions(use_threads=False))
        yield lambda position: (pa.table(stored.get_batch(number)) for number in pieces_of_file[position])


def read_events(lake: LakePart, hours: Sequence[int]) -> Iterator[pa.RecordBatch]:
    """Yield some hours of the view `events_once`."""
    query = f"""
        SELECT {", ".join(map(quote_identifier, EVENTS.columns))}
        FROM events_once
        WHERE {_is_in_hours("event_time", hours)}
    """  # noqa: S608 - our own names, and numbers

    with translated_errors(lake.location), closing(connect_to_snapshot(lake)) as connection:
        connection.execute("SET threads = 1")  # each thread has buffers of its own
        configure_for_entries(connection, connections=1)
        create_surplus_copies(connection, lake, no_progress)
        batches = stream_batches(connection.sql(query), _BATCH_ROWS)
        yield from map(AttributeFilter(lake.snapshot.contracts).apply, batches)


def read_facts(lake: LakePart, hours: Sequence[int], unjoined: Collection[MetricKey]) -> Iterator[pa.RecordBatch]:
    """Yield some hours of the view `facts`, given the metrics whose events join no facts."""
    columns = ", ".join(map(quote_identifier, FACTS.columns))
    is_wanted = _is_in_hours("window_start", hours)
    facts = f"(SELECT {columns} FROM source.facts WHERE {is_wanted})"  # noqa: S608 - our own names, and numbers
    query = AbsentValues.of(lake.snapshot).query(facts, f"(FROM events WHERE {is_wanted})", unjoined)

    with translated_errors(lake.location), closing(connect_to_tables(lake)) as connection:
        connection.execute("SET threads = 1")
        batches = stream_batches(connection.sql(query), _BATCH_ROWS)
        yield from map(AttributeFilter(lake.snapshot.contracts).apply, batches)


def read_problems(lake: LakePart, hours: Sequence[int]) -> Iterator[pa.RecordBatch]:
    """Yield some hours of `record_problems`."""
    reader = FileRows(open_storage(lake.location), lake.snapshot)
    for file in lake.snapshot.files:
        with translated_file_errors(lake.location, file.name):
            for rows in reader.read(PROBLEMS, file):
                yield from rows.filter(np.isin(hours_of_rows(rows), hours)).to_batches()
    gaps = gap_rows(lake.snapshot)
    yield gaps.filter(np.isin(hours_of_rows(gaps), hours))


def _is_in_hours(column: str, hours: Iterable[int]) -> str:
    spans = merge_ranges((hour * HOUR, (hour + 1) * HOUR) for hour in hours)
    is_in_span = f"{column} >= make_timestamptz({{}}) AND {column} < make_timestamptz({{}})".format
    return f"{is_in_span(spans[0][0], spans[-1][1])} AND ({' OR '.join(is_in_span(*span) for span in spans)})"


def _split_by_file(batch: pa.RecordBatch, file_of_hour: Mapping[int, int]) -> Iterator[tuple[int, pa.RecordBatch]]:
    hours, hour_of_row = number_distinct(hours_of_rows(batch))
    files = np.array([file_of_hour.get(hour, _NO_FILE) for hour in hours.tolist()], np.int64)[hour_of_row]
    order = np.argsort(files, kind="stable")
    for rows in np.split(order, np.flatnonzero(is_run_start(files[order])))[1:]:
        if files[rows[0]] != _NO_FILE:
            yield int(files[rows[0]]), batch.take(rows)
