"""Audits the records that earlier generations have read, across all partitions.

Their open events were redistributed, so no single partition accounts for them, and their topics may be gone. Two things
can still be proved: every offset has exactly one fate, and no closed window was opened again.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, Instant
from contracts.errors import LakeError
from contracts.wire.partitioners import murmur2_partition
from operations.audit.offsets import SCHEMAS, VIEWS
from operations.audit.report import EARLIER_GENERATIONS, TOPIC_CHECKS, AuditReport
from operations.audit.scratch import ScratchTables
from sinks.committing.archives import FATES_WITHOUT_ROWS, ranges_by_log, read_ranges, table_files
from sinks.committing.lineage import Lineage, newest_manifests
from sinks.committing.manifest import Manifest, PartitionLog, Range
from sinks.formats.positions import POSITION_COLUMNS, as_ranges, offsets_by_log
from sinks.formats.tables import FACTS, day_of, read_table_file
from sinks.maintenance.open_state import decided_offsets, undecided_events
from sinks.storage import Storage

_MAX_ATTEMPTS: Final = 5  # to read a partition while workers replace its files
_UNITS: Final = SCHEMAS["earlier_units"]
_WINDOWS: Final = pa.schema(map(FACTS.field, ("flag_key", "unit_id", "variation", "window_start", "window_end")))
_TABLES: Final = {**SCHEMAS, "windows": _WINDOWS, "spans": SCHEMAS["lost"], "covered": SCHEMAS["lost"]}

_MISCOUNTED_OFFSETS_QUERY: Final = """
    SELECT topic, is_missing, sum(offsets), min("offset") FROM miscounted('covered', 'spans') GROUP BY ALL ORDER BY ALL
"""
_REOPENED_WINDOWS_QUERY: Final = """
    SELECT flag_key, unit_id FROM windows
    QUALIFY window_start < lag(window_end) OVER (PARTITION BY flag_key, unit_id, variation ORDER BY window_start)
"""


@dataclass(slots=True)
class _EarlierRows:
    """The offsets, units and windows that one partition holds from earlier generations."""

    offsets: dict[PartitionLog, list[Range]] = field(default_factory=lambda: defaultdict(list))
    units: list[pa.Table] = field(default_factory=list)
    windows: list[pa.Table] = field(default_factory=list)

    def add_offsets(self, records: pa.Table) -> None:
        """Add the offsets of these records, as ranges for each partition log."""
        for log, offsets in offsets_by_log(records).items():
            self.offsets[log] += as_ranges(np.sort(offsets))

    def add_units(self, rows: pa.Table) -> None:
        """Add the distinct pairs of flag and unit of these rows."""
        self.units.append(rows.select(_UNITS.names).cast(_UNITS).group_by(_UNITS.names).aggregate([]))


def audit_earlier_generations(storage: Storage, report: AuditReport) -> pa.Table | None:
    """Audit the earlier generations. Return the units whose current rows may depend on records of those generations.

    Returns None if a file cannot be read. The audit of the file's partition reports that.
    """
    units = [_UNITS.empty_table()]
    if not storage.list("generations"):
        return units[0]
    report.mark_incomplete(EARLIER_GENERATIONS, *TOPIC_CHECKS)

    with closing(ScratchTables(_TABLES)) as tables:
        try:
            manifests = newest_manifests(storage)
            for manifest in manifests:
                earlier_rows = _read_with_retries(storage, manifest, _oldest_relevant_start(manifests))
                units += earlier_rows.units
                _store_earlier_rows(earlier_rows, manifest, tables, report)
        except (LakeError, FileNotFoundError) as error:
            report.add_fault("account", "unreadable", str(error))
            return None

        tables.define(VIEWS)
        for log, is_missing, count, first_offset in tables.query(_MISCOUNTED_OFFSETS_QUERY):
            fault = "without a fate" if is_missing else "with two fates"
            report.add_fault("account", fault, f"{log} offset {first_offset}", int(count))
        for flag, unit in tables.query(_REOPENED_WINDOWS_QUERY):
            report.add_fault("facts", "doubled", f"{flag}, unit {unit!r} has overlapping windows of one variation")
    return pa.concat_tables(units)


def units_of_partition(units: pa.Table, manifest: Manifest) -> pa.Table:
    """Return the units that belong to a partition in the current generation."""
    if not len(units):
        return units
    partitions = murmur2_partition(units["unit_id"].combine_chunks(), manifest.topics["exposure"].partitions)
    return units.filter(pa.array(partitions == manifest.partition))


def restrict_to_current(tables: ScratchTables, manifest: Manifest) -> None:
    """Hide a partition's rows of earlier generations from the remaining checks."""
    if manifest.inherited is None:  # the first generation
        return
    for table in ("events", "unjoined", "refused", "unit_events", *FATES_WITHOUT_ROWS):
        tables.restrict(table, f"generation = {manifest.generation}")
    tables.restrict("segments", "origin_generation IS NULL")
    # Facts have no generation column. The current ones were written here after the checkpoint that began this
    # generation.
    tables.restrict("facts", f'"partition" = {manifest.partition} AND checkpoint > {manifest.inherited.seq}')


def _oldest_relevant_start(manifests: Iterable[Manifest]) -> Instant:
    """Return the start of the oldest window that can affect an event of the current generation."""
    inheritances = [manifest.inherited for manifest in manifests if manifest.inherited]
    horizons = [horizon for inheritance in inheritances for horizon in inheritance.horizons.values()]
    return min((horizon.decided_through - 2 * horizon.longest_window for horizon in horizons), default=0)


def _read_with_retries(storage: Storage, manifest: Manifest, since: Instant) -> _EarlierRows:
    """Read a partition's rows of earlier generations. If a file was replaced, retry with the newest manifest."""
    for _ in range(_MAX_ATTEMPTS - 1):
        try:
            return _read_earlier_rows(storage, manifest, since)
        except FileNotFoundError:
            manifest = Lineage(storage, manifest.partition).newest() or manifest
    return _read_earlier_rows(storage, manifest, since)


def _read_earlier_rows(storage: Storage, manifest: Manifest, since: Instant) -> _EarlierRows:
    """Collect what a partition's files and open events hold from earlier generations.

    Offsets are collected from all files. Units and windows are collected only from the days that end after `since`.
    """
    earlier_rows = _EarlierRows()
    first_seq = manifest.inherited.seq if manifest.inherited else 0
    is_earlier_record = pc.field("generation") < manifest.generation
    is_current_fact = (pc.field("partition") == manifest.partition) & (pc.field("checkpoint") > first_seq)

    for fate in FATES_WITHOUT_ROWS:
        for log, offsets in ranges_by_log(read_ranges(storage, manifest, fate).filter(is_earlier_record)).items():
            earlier_rows.offsets[log] += offsets

    for file in table_files(storage, manifest):
        is_recent = day_of(file) + DAY > since
        for rows in read_table_file(storage, file, [*POSITION_COLUMNS, *_WINDOWS.names, "checkpoint"]):
            if file.table != "facts":
                earlier_rows.add_offsets(rows.filter(is_earlier_record))
            if is_recent and file.table in {"events", "unjoined"}:
                earlier_rows.add_units(rows.filter(is_earlier_record))
            if is_recent and file.table == "facts":
                earlier_rows.add_units(rows.filter(~is_current_fact | pc.field("checkpoint").is_null()))
                earlier_rows.windows.append(rows)

    # These segments have open events that were carried over from an earlier generation.
    carried = [segment for segment in manifest.segments if segment.has_carried]
    for events in undecided_events(storage, manifest, carried, decided_offsets(storage, manifest)):
        earlier_rows.add_offsets(events.filter(is_earlier_record))
        earlier_rows.add_units(events.filter(is_earlier_record))
    return earlier_rows


def _store_earlier_rows(
    earlier_rows: _EarlierRows, manifest: Manifest, tables: ScratchTables, report: AuditReport
) -> None:
    """Fill the temporary tables: `spans` with the offsets that were read, `covered` with those that have a fate."""
    for span in manifest.earlier_logs:
        tables.add("spans", [(_describe_log(span.log), span.first_offset, span.next_offset, span.generation)])
        report.count("account", "compared", span.next_offset - span.first_offset)
    for log, offsets in earlier_rows.offsets.items():
        tables.add(
            "covered",
            [(_describe_log(log), first_offset, next_offset, log.generation) for first_offset, next_offset in offsets],
        )
    for windows in earlier_rows.windows:
        tables.add_table("windows", windows)


def _describe_log(log: PartitionLog) -> str:
    return f"{log.topic} [{log.partition}] of generation {log.generation}"
