"""Describes the exports of tables for the pipeline's page, as `evidence status` judges them."""

from contracts.durations import Instant
from contracts.times import to_datetime
from operations.status import PipelineBlocker, export_risks, how_to_restart
from readout.pipeline_result import ExportOverview
from sinks.exports import TablesExport, read_exports
from sinks.storage import Storage


def describe_exports(storage: Storage, now: Instant) -> list[ExportOverview]:
    """Return each destination of tables, the most recently active first."""
    exports = [export for export in read_exports(storage) if isinstance(export, TablesExport)]
    return [_describe(export, now) for export in sorted(exports, key=lambda export: -export.seen_at)]


def _describe(export: TablesExport, now: Instant) -> ExportOverview:
    risk = next(export_risks([export], now), None)
    if export.every and export.has_stopped:  # that pages nobody, but the tables no longer follow the lake
        risk = PipelineBlocker(f"The export to {export.place} was stopped.", how_to_restart(export))
    return ExportOverview(
        place=export.place,
        format=export.format,
        complete_through=None if export.complete_through is None else to_datetime(export.complete_through),
        events_through=None if export.current_through is None else to_datetime(export.current_through),
        is_running=export.is_running(now),
        problem=risk.text if risk else None,
        fix=risk.fix if risk else None,
    )
