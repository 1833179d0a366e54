"""Reads a flag's rows of the view `source.records` as Arrow batches, for readouts.

DuckDB evaluates an expression once per row. With dictionary codes, a readout evaluates it once per distinct value.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cached_property

import duckdb
import pyarrow as pa

from contracts.columns import KINDS
from contracts.flags import Metric
from sinks.snapshot import LakeSnapshot
from sinks.sql_text import quote_identifier
from unit_metrics.query.batches import BATCH_ROWS, combine_batches
from unit_metrics.query.connection import UNJOINED_RECORDS, connect_to_tables, create_views, find_open_events
from unit_metrics.query.event_files import EventFiles
from unit_metrics.query.failures import translated_file_errors
from unit_metrics.query.open_events import OpenEvents, read_decided
from unit_metrics.query.record_selection import RecordSelection
from unit_metrics.query.session import configure_for_entries


@dataclass
class RecordIndex:
    """What a reader has found out about a snapshot, so that another reader need not. It has a bit per open event."""

    is_open: dict[str, pa.BooleanArray] = field(default_factory=dict)
    """For each segment, which of its events are still open."""
    may_lack_keys: bool | None = None
    """Whether any event was stored in the lake formats 1 and 2, which had no checksums; None until that is known."""


@dataclass(frozen=True)
class RecordReader:
    """Reads the records of a snapshot. It connects to DuckDB only if that is needed. Close it after use."""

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
    def connection(self) -> duckdb.DuckDBPyConnection:
        """The connection `tables`, with all views added."""
        arguments = (self.location, self.snapshot, self._open_events, self.checkpoints)
        create_views(self.tables, *arguments, new_metrics=self.new_metrics)
        return self.tables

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

    @cached_property
    def _event_files(self) -> EventFiles:
        return EventFiles.of(self.location, self.snapshot)

    def _may_lack_keys(self) -> bool:
        if self.index.may_lack_keys is None:
            self.index.may_lack_keys = any(batch["checksum"].null_count for batch in self._read_checksums())
        return self.index.may_lack_keys

    def _read_checksums(self) -> Iterator[pa.RecordBatch]:
        yield from self._event_files.read(dict.fromkeys(KINDS, ("checksum",)))
        with translated_file_errors(self.location):
            for segment in self._open_events.rows.segments():
                yield from segment.read(["checksum"])
        yield from self._read_unjoined(["checksum"])

    def _read_stored(self, selections: Sequence[RecordSelection]) -> Iterator[tuple[pa.RecordBatch, str]]:
        """Yield batches of the open, the joined and the unjoined events, each with the name of its `dated_at`."""
        # Segments come first, because workers replace them soonest. A read of missing files then fails early.
        columns = sorted({name for selection in selections for name in selection.stored_columns("event_time")})
        with translated_file_errors(self.location):
            for rows in combine_batches(self._open_events.read([*columns, "is_open"])):
                yield rows, "event_time"

        by_kind = {
            kind: selection.stored_columns("window_start") for selection in selections for kind in selection.kinds
        }
        for rows in combine_batches(self._event_files.read(by_kind, selections[0].flag_key)):
            yield rows, "window_start"
        for rows in self._read_unjoined(columns):
            yield rows, "event_time"

    def _read_unjoined(self, columns: Sequence[str]) -> Iterator[pa.RecordBatch]:
        if self.has_files("unjoined"):
            yield from (
                self.tables.sql(UNJOINED_RECORDS).select(*map(quote_identifier, columns)).to_arrow_reader(BATCH_ROWS)
            )
