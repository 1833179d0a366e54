"""Reads a flag's rows of the view `source.records` as Arrow batches, for readouts.

DuckDB evaluates an expression once per row. With dictionary codes, a readout evaluates it once per distinct value.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final

import duckdb
import pyarrow as pa

from contracts.columns import KINDS, Kind
from contracts.flags import Metric
from sinks.snapshot import LakeSnapshot
from sinks.sql_text import quote_identifier
from unit_metrics.query.batches import BATCH_ROWS, combine_batches
from unit_metrics.query.connection import (
    UNJOINED_RECORDS,
    connect_to_tables,
    create_views,
    find_open_events,
    table_query,
)
from unit_metrics.query.event_files import EventFiles
from unit_metrics.query.failures import translated_file_errors
from unit_metrics.query.open_events import OpenEvents, read_decided
from unit_metrics.query.record_selection import RecordSelection
from unit_metrics.query.session import configure_for_entries

MIN_ARROW_ROWS: Final = 10_000
"""DuckDB reads the smaller files of the table `events`. It opens a file in 0.5 ms, and Arrow takes 3 ms."""


@dataclass
class RecordIndex:
    """What a reader has found out about a snapshot, so that another reader need not. It has a bit per open event."""

    is_open: dict[str, pa.BooleanArray] = field(default_factory=dict)
    """For each segment, which of its events are still open."""
    may_lack_keys: bool | None = None
    """Whether any event was stored in the lake formats 1 and 2, which had no checksums; None until that is known."""


@dataclass(frozen=True)
class LakeRecords:
    """A reader of the records of a snapshot. It connects to DuckDB only if that is needed. Close it after use."""

    location: str
    snapshot: LakeSnapshot
    checkpoints: Mapping[int, int] | None = None
    new_metrics: Sequence[Metric] = ()
    """`checkpoints` and `new_metrics` are passed to `create_views`."""
    index: RecordIndex = field(default_factory=RecordIndex)
    concurrent_readers: int = 1
    """How many readers share the machine's cores."""
    _opened: ExitStack = field(default_factory=ExitStack)

    def close(self) -> None:
        self._opened.close()

    @cached_property
    def tables(self) -> duckdb.DuckDBPyConnection:
        """A connection from `connect_to_tables`."""
        connection = self._opened.enter_context(connect_to_tables(self.location, self.snapshot, self.checkpoints))
        configure_for_entries(connection, self.concurrent_readers)
        return connection

    @cached_property
    def metadata(self) -> duckdb.DuckDBPyConnection:
        """The connection `tables`, with all views added."""
        arguments = (self.location, self.snapshot, self._open_events, self.checkpoints)
        create_views(self.tables, *arguments, new_metrics=self.new_metrics)
        return self.tables

    @cached_property
    def connection(self) -> duckdb.DuckDBPyConnection:
        """The connection `metadata`, prepared for queries of `source.records`."""
        self.metadata.execute(f"CREATE OR REPLACE MACRO source.may_lack_keys() AS {self._may_lack_keys()}")
        return self.metadata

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
            for selection in selections:
                if (events := selection.select(rows, dated_at)) is not None:
                    yield selection, events

    def query(self, sql: str) -> Iterator[pa.RecordBatch]:
        """Yield the rows of a query of the views. It starts when the first batch is requested."""
        yield from self.connection.sql(sql).to_arrow_reader(BATCH_ROWS)

    def has_files(self, table: str) -> bool:
        return any(file.table == table for file in self.snapshot.files)

    @cached_property
    def _open_events(self) -> OpenEvents:
        open_events = find_open_events(self.location, self.snapshot, self.index.is_open)
        if self.snapshot.segments and not self.index.is_open:
            open_events.preload_decided(read_decided(self.tables, self.snapshot))
        return open_events

    def _may_lack_keys(self) -> bool:
        if self.index.may_lack_keys is None:
            self.index.may_lack_keys = any(batch["checksum"].null_count for batch in self._read_checksums())
        return self.index.may_lack_keys

    def _read_checksums(self) -> Iterator[pa.RecordBatch]:
        with translated_file_errors(self.location):
            for segment in self._open_events.rows.segments():
                yield from segment.read(["checksum"])
        yield from self._read_joined(dict.fromkeys(KINDS, ("checksum",)), self.snapshot.flag)
        yield from self._read_unjoined(["checksum"])

    def _read_stored(self, selections: Sequence[RecordSelection]) -> Iterator[tuple[pa.RecordBatch, str]]:
        """Yield batches of the open, the joined and the unjoined events, each with the name of its `dated_at`."""
        columns = sorted({name for selection in selections for name in selection.stored_columns("event_time")})
        by_kind = {
            kind: selection.stored_columns("window_start") for selection in selections for kind in selection.kinds
        }

        # Segments come first, because workers replace them soonest. A read of missing files then fails early.
        with translated_file_errors(self.location):
            for rows in combine_batches(self._open_events.read([*columns, "is_open"])):
                yield rows, "event_time"
        for rows in combine_batches(self._read_joined(by_kind, selections[0].flag_key)):
            yield rows, "window_start"
        for rows in self._read_unjoined(columns):
            yield rows, "event_time"

    def _read_joined(self, by_kind: Mapping[Kind, Collection[str]], flag_key: str | None) -> Iterator[pa.RecordBatch]:
        """Yield rows of the table `events`; see `EventFiles.read`."""
        files = [file for file in self.snapshot.files if file.table == "events"]
        large = [file for file in files if file.rows >= MIN_ARROW_ROWS]
        yield from EventFiles(self.location, large, self.snapshot.end_offsets).read(by_kind, flag_key)

        if small := [file for file in files if file.rows < MIN_ARROW_ROWS]:
            query = table_query(self.location, "events", replace(self.snapshot, flag=flag_key, files=small))
            yield from self._select(query, {name for names in by_kind.values() for name in names})

    def _read_unjoined(self, columns: Collection[str]) -> Iterable[pa.RecordBatch]:
        return self._select(UNJOINED_RECORDS, columns) if self.has_files("unjoined") else ()

    def _select(self, query: str, columns: Collection[str]) -> Iterator[pa.RecordBatch]:
        """Yield some columns of a query of the tables."""
        yield from self.tables.sql(query).select(*map(quote_identifier, columns)).to_arrow_reader(BATCH_ROWS)
