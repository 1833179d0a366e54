"""Audits what earlier generations have read, across all partitions.

Their open events were redistributed, so no single partition accounts for them, and their topics may be gone. Two things
can still be proved: every offset has exactly one fate, and no closed window was opened again.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY
from contracts.errors import LakeError
from contracts.placement import murmur2_partition
from operations.audit.offsets import SCHEMAS, VIEWS
from operations.audit.report import CHECKS_OF_TOPICS, EARLIER_GENERATIONS, Report
from operations.audit.scratch import Scratch
from sinks.committing.archives import WITHOUT_ROWS, ranges, ranges_by_log, table_files
from sinks.committing.lineage import Lineage, newest_manifests
from sinks.committing.manifest import Log, Manifest, Range
from sinks.formats.positions import POSITION, as_ranges, offsets_by_log
from sinks.formats.tables import FACTS, day_of, read_table_file
from sinks.maintenance.open_state import decided_offsets, undecided_events
from sinks.storage import Storage

_TRIES: Final = 5  # to read a partition while workers replace its files
_UNITS: Final = SCHEMAS["earlier_units"]
_WINDOWS: Final = pa.schema(map(FACTS.field, ("flag_key", "unit_id", "variation", "window_start", "window_end")))
_TABLES: Final = {**SCHEMAS, "windows": _WINDOWS, "spans": SCHEMAS["lost"], "covered": SCHEMAS["lost"]}

_MISCOUNTED: Final = """
    SELECT topic, is_missing, sum(offsets), min("offset") FROM miscounted('covered', 'spans') GROUP BY ALL ORDER BY ALL
"""
_REOPENED: Final = """
    SELECT flag_key, unit_id FROM windows
    QUALIFY window_start < lag(window_end) OVER (PARTITION BY flag_key, unit_id, variation ORDER BY window_start)
"""


@dataclass(slots=True)
class _Share:
    """What one partition has of earlier generations."""

    offsets: dict[Log, list[Range]] = field(default_factory=lambda: defaultdict(list))
    units: list[pa.Table] = field(default_factory=list)
    windows: list[pa.Table] = field(default_factory=list)

    def add_offsets(self, records: pa.Table) -> None:
        for log, offsets in offsets_by_log(records).items():
            self.offsets[log] += as_ranges(np.sort(offsets))

    def add_units(self, rows: pa.Table) -> None:
        self.units.append(rows.select(_UNITS.names).cast(_UNITS).group_by(_UNITS.names).aggregate([]))


def audit_earlier_generations(storage: Storage, report: Report, scratch: Path | None) -> pa.Table | None:
    """Run the checks, and return the units whose rows in the current generation may depend on earlier ones.

    Returns None if files cannot be read; the audits of their partitions name them.
    """
    units = [_UNITS.empty_table()]
    if not storage.list("generations"):
        return units[0]
    report.undone(EARLIER_GENERATIONS, *CHECKS_OF_TOPICS)

    with closing(Scratch(_TABLES, scratch)) as rows:
        try:
            manifests = newest_manifests(storage)
            for manifest in manifests:
                share = _read_share(storage, manifest, _reach_back(manifests))
                units += share.units
                _store_share(share, manifest, rows, report)
        except (LakeError, FileNotFoundError) as error:
            report.wrong("account", "unreadable", str(error))
            return None

        rows.define(VIEWS)
        for log, is_missing, count, first in rows.rows(_MISCOUNTED):
            fault = "without a fate" if is_missing else "with two fates"
            report.wrong("account", fault, f"{log} offset {first}", int(count))
        for flag, unit in rows.rows(_REOPENED):
            report.wrong("facts", "doubled", f"{flag}, unit {unit!r} has overlapping windows of one variation")
    return pa.concat_tables(units)


def units_of_partition(units: pa.Table, manifest: Manifest) -> pa.Table:
    """Return the units that belong to a partition in the current generation."""
    if not len(units):
        return units
    partitions = murmur2_partition(units["unit_id"].combine_chunks(), manifest.topics["exposure"].partitions)
    return units.filter(pa.array(partitions == manifest.partition))


def restrict_to_current(rows: Scratch, manifest: Manifest) -> None:
    """Hide a partition's rows of earlier generations from the remaining checks."""
    if manifest.inherited is None:
        return
    for table in ("events", "unjoined", "refused", "unit_events", *WITHOUT_ROWS):
        rows.restrict(table, f"generation = {manifest.generation}")
    rows.restrict("segments", "origin_generation IS NULL")
    rows.restrict("facts", f'"partition" = {manifest.partition} AND checkpoint > {manifest.inherited.seq}')


def _reach_back(manifests: Iterable[Manifest]) -> int:
    """Return the start of the oldest window that can affect an event of the current generation."""
    horizons = [horizon for each in manifests if each.inherited for horizon in each.inherited.horizons.values()]
    return min((horizon.decided_through - 2 * horizon.longest_window for horizon in horizons), default=0)


def _read_share(storage: Storage, manifest: Manifest, since: int) -> _Share:
    for _ in range(_TRIES - 1):
        try:
            return _read_files(storage, manifest, since)
        except FileNotFoundError:
            manifest = Lineage(storage, manifest.partition).newest() or manifest
    return _read_files(storage, manifest, since)


def _read_files(storage: Storage, manifest: Manifest, since: int) -> _Share:
    share = _Share()
    first_seq = manifest.inherited.seq if manifest.inherited else 0
    is_earlier_record = pc.field("generation") < manifest.generation
    is_current_fact = (pc.field("partition") == manifest.partition) & (pc.field("checkpoint") > first_seq)

    for holds in WITHOUT_ROWS:
        for log, offsets in ranges_by_log(ranges(storage, manifest, holds).filter(is_earlier_record)).items():
            share.offsets[log] += offsets

    for file in table_files(storage, manifest):
        is_recent = day_of(file) + DAY > since
        for rows in read_table_file(storage, file, [*POSITION, *_WINDOWS.names, "checkpoint"]):
            if file.table != "facts":
                share.add_offsets(rows.filter(is_earlier_record))
            if is_recent and file.table in {"events", "unjoined"}:
                share.add_units(rows.filter(is_earlier_record))
            if is_recent and file.table == "facts":
                share.add_units(rows.filter(~is_current_fact | pc.field("checkpoint").is_null()))
                share.windows.append(rows)

    carried = [segment for segment in manifest.segments if segment.has_carried]
    for events in undecided_events(storage, manifest, carried, decided_offsets(storage, manifest)):
        share.add_offsets(events.filter(is_earlier_record))
        share.add_units(events.filter(is_earlier_record))
    return share


def _store_share(share: _Share, manifest: Manifest, rows: Scratch, report: Report) -> None:
    for span in manifest.earlier_logs:
        rows.add("spans", [(_name(span.log), span.first_offset, span.next_offset, span.generation)])
        report.count("account", "compared", span.next_offset - span.first_offset)
    for log, offsets in share.offsets.items():
        rows.add("covered", [(_name(log), first, following, log.generation) for first, following in offsets])
    for windows in share.windows:
        rows.add_table("windows", windows)


def _name(log: Log) -> str:
    return f"{log.topic} [{log.partition}] of generation {log.generation}"
