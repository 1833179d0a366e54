"""Reads the calls and the readings of a query of entries from the lake."""

from collections.abc import Iterator

import pyarrow as pa

from contracts.errors import StorageUnavailable
from unit_metrics.lake.pieces import PieceEvents, RecordPiece
from unit_metrics.lake.record_selection import ROW_NUMBER
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.warehouse_views import errors_by_metric
from unit_metrics.rows.call_rows import CallConverter
from unit_metrics.rows.chunks import as_dropped
from unit_metrics.rows.reading_rows import ReadingConverter
from unit_metrics.rows.unit_slice import UnitSlice


class RowReader:
    """Yields batches of the calls and batches of the readings of some units, in any order."""

    def __init__(
        self, calls: CallConverter, readings: ReadingConverter, records: LakeRecords, units: UnitSlice
    ) -> None:
        self.calls = calls
        self.readings = readings
        self.records = records
        self.units = units
        self._convert_exposures = calls.for_slice(records, units)

    def read_all(self) -> Iterator[pa.RecordBatch]:
        have_ids = True
        for read, is_duplicate in ((self.records.read, False), (self.records.read_duplicates, True)):
            for selection, rows in read(self.calls.selection, self.readings.selection):
                have_ids &= not rows["event_id"].null_count
                yield self._convert(PieceEvents(selection, rows, is_duplicate))
        if have_ids:
            self.note_ids()
        yield from self.read_other_sources()

    def read_piece(self, piece: RecordPiece) -> Iterator[pa.RecordBatch]:
        """Yield a row for each event of a piece, with any `ROW_NUMBER`. The slice must be a whole part."""
        for events in piece.read(self.calls.selection, self.readings.selection):
            rows = self._convert(events)
            yield rows if piece.is_open is None else rows.append_column(ROW_NUMBER, events.rows[ROW_NUMBER])

    def read_other_sources(self) -> Iterator[pa.RecordBatch]:
        """Yield the rows that no piece has: those of facts, of events without a flag, and of warehouse tables."""
        yield from map(self._convert_exposures, self.calls.read_facts(self.records))
        yield from self.readings.read_other_sources(self.records, self.units)
        self._check_tables_were_read()

    def note_ids(self) -> None:
        """Tell later tasks that each event which this class reads has an ID, which saves them a search."""
        reads_all_events = self.readings.selection.kinds and not self.calls.events_since
        self.records.index.events_have_ids |= bool(reads_all_events and self.records.has_pieces)

    def _convert(self, events: PieceEvents) -> pa.RecordBatch:
        if "exposure" in events.selection.kinds:
            rows = self._convert_exposures(events.rows)
        else:
            rows = self.readings.convert_events(events.rows, self.units)
        return as_dropped(rows) if events.is_duplicate else rows

    def _check_tables_were_read(self) -> None:
        """Raise StorageUnavailable if a table failed only in this task. The slice would seem to have no rows in it."""
        metrics = [column.metric for source in self.readings.sources if source.table for column in source.columns]
        errors = errors_by_metric(self.records.connection, metrics) if metrics else {}
        for metric, error in errors.items():
            if metric not in self.calls.query.unreadable_metrics:
                raise StorageUnavailable(f"the table of the metric {metric} was read only in part: {error}")
