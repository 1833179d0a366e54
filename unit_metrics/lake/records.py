"""Reads a flag's rows of the view `source.records` as Arrow batches, for readouts.

DuckDB evaluates an expression once per row. With dictionary codes, a readout evaluates it once per distinct value.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import starmap
from typing import Final

import duckdb
import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.wire.markers import VERSION_MARKER
from sinks.committing.manifest import FileRef
from sinks.formats.arrays import Booleans, DictionaryColumn, map_lookup, to_mask
from sinks.formats.positions import POSITION_COLUMNS
from sinks.query_streams import stream_batches
from sinks.sql_text import quote_identifier
from sinks.storage import open_storage
from sinks.time_selection import TimeSelection
from unit_metrics.files.session import configure_for_entries
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.lake.batches import BATCH_ROWS, combine_batches, filter_batch
from unit_metrics.lake.connection import LakeSource, connect_to_tables, create_views, table_query
from unit_metrics.lake.decided_offsets import DECIDED_TABLES, DecidedOffsets
from unit_metrics.lake.failures import translated_file_errors
from unit_metrics.lake.kernel_functions import create_kernel_functions
from unit_metrics.lake.open_events import OpenEvents
from unit_metrics.lake.pieces import PieceEvents, RecordPiece, ResultCache, group_files, identify_files
from unit_metrics.lake.record_selection import ROW_NUMBER, RecordSelection, keep_selected_times
from unit_metrics.lake.segment_rows import QueryableSegment, SmallSegments
from unit_metrics.lake.table_files import ColumnsByKind, TableFileReader

SMALL_FILE_ROWS: Final = 10_000
MAX_SMALL_FILES: Final = 30
"""If a table has more small files, DuckDB reads them. It takes 100 ms to connect, but saves 3 ms on each small file."""


@dataclass
class RecordIndex:
    """What a reader has found out about a snapshot, so that another reader need not. It has a bit per open event."""

    is_open: dict[str, pa.BooleanArray] = field(default_factory=dict)
    """For each segment, which of its events are still open."""
    may_lack_keys: bool | None = None
    """Whether any event was stored in the lake formats 1 and 2, which had no checksums; None until that is known."""
    events_have_ids: bool = False
    """Whether a reader has seen an ID in every event of the flag."""


@dataclass(frozen=True)
class LakeRecords(LakeSource):
    """A reader of the records of a snapshot. It connects to DuckDB only if that is needed. Close it after use."""

    index: RecordIndex = field(default_factory=RecordIndex)
    concurrent_readers: int = 1
    """How many readers share the machine's cores."""
    cache: ResultCache | None = None
    _opened: ExitStack = field(default_factory=ExitStack)

    def close(self) -> None:
        self._opened.close()

    @cached_property
    def tables(self) -> duckdb.DuckDBPyConnection:
        """A connection from `connect_to_tables`."""
        connection = self._opened.enter_context(connect_to_tables(self))
        configure_for_entries(connection, self.concurrent_readers)
        return connection

    @cached_property
    def metadata(self) -> duckdb.DuckDBPyConnection:
        """The connection `tables`, with all views added."""
        with translated_file_errors(self.location):
            self._open_events.mark_all()  # that may need the connection, which is busy when a view reads open events
        create_views(self.tables, self, lambda _: self._open_events)
        return self.tables

    @cached_property
    def connection(self) -> duckdb.DuckDBPyConnection:
        """The connection `metadata`, prepared for queries of `source.records`."""
        self.metadata.execute(f"CREATE OR REPLACE MACRO source.may_lack_keys() AS {self._may_lack_keys()}")
        return self.metadata

    @cached_property
    def connection_with_kernel(self) -> duckdb.DuckDBPyConnection:
        """`connection`, prepared for queries of steps and requests. Few readouts need them, and that takes 15 ms."""
        create_kernel_functions(self.connection, self.snapshot.contracts)
        return self.connection

    def read(self, *selections: RecordSelection) -> Iterator[tuple[RecordSelection, pa.RecordBatch]]:
        """Yield batches of events of one flag, each with its selection. Run no other query until the last batch.

        All selections share one pass over the files. A column's type may differ between batches: texts may be
        dictionary-encoded, and maps may be lists of entries.
        """
        if self._may_lack_keys():  # only the view can find the duplicates among such events
            for selection in selections:
                yield from ((selection, events) for events in self.query(selection.sql()))
            return

        for rows, dated_at in self._read_stored(selections):
            yield from self._select_events(selections, rows, dated_at)

    def read_duplicates(self, *selections: RecordSelection) -> Iterator[tuple[RecordSelection, pa.RecordBatch]]:
        """Like `read`, for the events that it leaves out because the join has found them to be duplicates.

        Yields nothing if the snapshot has events without checksums, since a true copy cannot be recognised then.
        """
        if self._may_lack_keys():
            return
        columns = {name for selection in selections for name in selection.stored_columns("event_time")}
        for rows in combine_batches(self._read_table("unjoined", {None: {*columns, "reason", "values"}})):
            yield from self._select_events(selections, filter_batch(rows, _is_duplicate(rows)), "event_time")

    def remember[Result](self, inputs: object, compute: Callable[[], Result]) -> Result:
        """Compute a result from some files, or take it from the last readout. `inputs` must identify these files."""
        if self.cache is None or self.snapshot.end_offsets:  # with these, a file's rows depend on the snapshot
            return compute()
        return self.cache.remember(inputs, compute)

    @property
    def has_pieces(self) -> bool:
        """Whether `pieces` have the events of `read` and `read_duplicates`, and the same as in any other snapshot."""
        return not (self.snapshot.end_offsets or self._may_lack_keys())

    def pieces(self) -> Iterator[RecordPiece]:
        """Yield the stored events with a flag, in pieces."""
        selection = self.snapshot.selection
        times = selection if selection and selection.closed_at is not None else None
        with translated_file_errors(self.location):
            for segment, is_open in self._open_events.marked_segments():
                identity = times, self.snapshot.generation, segment.identity
                yield RecordPiece(identity, len(is_open), partial(self._read_segment, segment), to_mask(is_open))

        for files in self._group_decided_files():
            rows = sum(file.rows for file in files)
            yield RecordPiece((times, identify_files(files)), rows, partial(self._read_files, files))

    def flagless_pieces(self, columns: Collection[str]) -> Iterator[tuple[object, Iterator[pa.RecordBatch]]]:
        """Yield the events without a flag in pieces, each with its identity. They have all copies and versions."""
        for files in group_files(file for file in self.snapshot.files if file.table == "unit_events"):
            yield identify_files(files), combine_batches(self._read_table("unit_events", {None: columns}, among=files))

    def query(self, sql: str) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a query of the views. It starts when the first batch is requested."""
        yield from stream_batches(self.connection.sql(sql), BATCH_ROWS)

    def read_facts(self, flag_key: str, columns: Collection[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of a flag's rows in the view `source.facts`."""
        names = [*columns, "flag_key"]
        if self.checkpoints is not None or self.snapshot.end_offsets:
            batches = self._select("FROM source.facts", names)  # only the view leaves out later facts
        else:
            batches = self._read_table("facts", {None: names})
        for rows in batches:
            yield filter_batch(rows, DictionaryColumn.encode(rows["flag_key"]).where(lambda key: key == flag_key))

    def has_version_without_id(self, condition: str) -> bool:
        """Return whether any outcome that meets a condition may have a version but no ID. The view is far slower."""
        with translated_file_errors(self.location):
            for rows in self._open_events.rows.read(["event_id", "values"]):
                ids = rows["event_id"]
                if ids.null_count and ids.filter(map_lookup(rows["values"], VERSION_MARKER).is_valid()).null_count:
                    return True

        is_wanted = f"""kind = 'outcome' AND event_id IS NULL AND map_contains("values", '{VERSION_MARKER}')"""
        queries = (f"FROM {table} SELECT 1 WHERE {condition} AND {is_wanted} LIMIT 1" for table in DECIDED_TABLES)
        return any(self.tables.sql(query).fetchall() for query in queries)

    def has_files(self, table: str) -> bool:
        return any(file.table == table for file in self.snapshot.files)

    @cached_property
    def _open_events(self) -> OpenEvents:
        return OpenEvents(open_storage(self.location), self.snapshot, self._read_decided, self.index.is_open)

    def _read_decided(self) -> DecidedOffsets:
        since = min(segment.min_event_time for _, segment in self.snapshot.segments)
        columns: ColumnsByKind = {None: POSITION_COLUMNS}
        positions = (rows for table in DECIDED_TABLES for rows in self._read_table(table, columns, since))
        return DecidedOffsets(positions, self.snapshot)

    def _may_lack_keys(self) -> bool:
        if self.index.may_lack_keys is None:
            self.index.may_lack_keys = any(self._find_missing_checksums())
        return self.index.may_lack_keys

    def _find_missing_checksums(self) -> Iterator[bool]:
        """Yield for each piece whether any of its events has no checksum."""

        def check(identity: object, batches: Iterable[pa.RecordBatch]) -> bool:
            return self.remember(("checksums", identity), lambda: any(rows["checksum"].null_count for rows in batches))

        def read_checksums(files: Sequence[FileRef]) -> Iterator[pa.RecordBatch]:
            for table in DECIDED_TABLES:
                yield from self._read_table(table, {None: ["checksum"]}, among=files)

        with translated_file_errors(self.location):
            for segment in self._open_events.rows.segments():
                yield check(segment.identity, segment.read(["checksum"]))
        for files in self._group_decided_files():
            yield check(identify_files(files), read_checksums(files))

    def _group_decided_files(self) -> Iterator[list[FileRef]]:
        """Yield the table files of each piece. Without a cache, one piece is faster if it has many small files."""
        files = [file for file in self.snapshot.files if file.table in DECIDED_TABLES]
        return group_files(files) if self.cache else filter(None, [files])

    def _read_stored(self, selections: Sequence[RecordSelection]) -> Iterator[tuple[pa.RecordBatch, str]]:
        """Yield batches of the open, the joined and the unjoined events, each with the name of its `dated_at`."""
        columns = sorted({name for selection in selections for name in selection.stored_columns("event_time")})

        # Segments come first, because workers replace them soonest. A read of missing files then fails early.
        with translated_file_errors(self.location):
            for rows in combine_batches(self._open_events.read([*columns, "is_open"])):
                yield rows, "event_time"

        for rows in combine_batches(self._read_table("events", _columns_by_kind(selections))):
            yield rows, "window_start"
        for rows in combine_batches(self._read_table("unjoined", {None: {*columns, "reason", "values"}})):
            yield filter_batch(rows, ~_is_duplicate(rows)), "event_time"

    def _read_segment(
        self, segment: QueryableSegment | SmallSegments, *selections: RecordSelection
    ) -> Iterator[PieceEvents]:
        columns = sorted({name for selection in selections for name in selection.stored_columns("event_time")})
        first = 0
        with translated_file_errors(self.location):
            for rows in combine_batches(segment.read(columns)):
                numbered = rows.append_column(ROW_NUMBER, pa.array(np.arange(first, first + len(rows), dtype=np.int32)))
                first += len(rows)
                yield from starmap(PieceEvents, self._select_events(selections, numbered, "event_time"))

    def _read_files(self, files: Sequence[FileRef], *selections: RecordSelection) -> Iterator[PieceEvents]:
        for rows in combine_batches(self._read_table("events", _columns_by_kind(selections), among=files)):
            yield from starmap(PieceEvents, self._select_events(selections, rows, "window_start"))

        columns = {name for selection in selections for name in selection.stored_columns("event_time")}
        for rows in combine_batches(self._read_table("unjoined", {None: {*columns, "reason", "values"}}, among=files)):
            is_duplicate = _is_duplicate(rows)
            for is_wanted, are_duplicates in ((~is_duplicate, False), (is_duplicate, True)):
                for selection, events in self._select_events(selections, filter_batch(rows, is_wanted), "event_time"):
                    yield PieceEvents(selection, events, are_duplicates, is_unjoined=True)

    def _select_events(
        self, selections: Sequence[RecordSelection], rows: pa.RecordBatch, dated_at: str
    ) -> Iterator[tuple[RecordSelection, pa.RecordBatch]]:
        for selection in selections:
            events = selection.select(rows, dated_at)
            if events is not None and len(events := keep_selected_times(events, self.snapshot.selection)):
                yield selection, events

    def _read_table(
        self, table: str, by_kind: ColumnsByKind, since: Instant = 0, among: Sequence[FileRef] = ()
    ) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a table. They may include other flags, other kinds of event, and events before `since`."""
        files = [file for file in among or self.snapshot.files if file.table == table]
        if since:
            recent = TimeSelection([(since, NEVER)])
            files = [file for file in files if recent.has_file(file, self.snapshot.fact_window)]
        small = [file for file in files if file.rows < SMALL_FILE_ROWS]
        if len(small) > MAX_SMALL_FILES:
            query = table_query(self.location, table, replace(self.snapshot, files=small))
            yield from self._select(query, {name for names in by_kind.values() for name in names})
            files = [file for file in files if file.rows >= SMALL_FILE_ROWS]

        for file in files:
            yield from self._files.read(file, by_kind)

    @cached_property
    def _files(self) -> TableFileReader:
        return TableFileReader(self.location, self.snapshot)

    def _select(self, query: str, columns: Collection[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of a query of the tables."""
        yield from stream_batches(self.tables.sql(query).select(*map(quote_identifier, columns)), BATCH_ROWS)


def _columns_by_kind(selections: Sequence[RecordSelection]) -> ColumnsByKind:
    return {kind: selection.stored_columns("window_start") for selection in selections for kind in selection.kinds}


def _is_duplicate(unjoined: pa.RecordBatch) -> Booleans:
    """Return the rows that `source.unjoined_records` leaves out. A later version of a relayed row is no duplicate."""
    is_first_copy = DictionaryColumn.encode(unjoined["reason"]).where(lambda reason: reason != "duplicate")
    is_version = to_mask(map_lookup(unjoined["values"], VERSION_MARKER).is_valid())
    return ~is_first_copy & ~is_version
