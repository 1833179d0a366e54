"""Checks that count and compare offsets, in SQL: see offsets.sql."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import fields
from importlib.resources import files
from typing import Final

import pyarrow as pa

from contracts.dead_letters import ORIGIN_HEADER
from contracts.records import Record
from contracts.wire.columns import EVENT, plain_schema
from operations.audit.events import AuditedEvent
from operations.audit.report import AuditReport
from operations.audit.scratch import ScratchTables
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from sinks.committing.manifest import FileRef, Manifest
from sinks.formats.tables import TABLES, UNIT_EVENTS

VIEWS: Final = (files(__package__) / "offsets.sql").read_text(encoding="utf-8")
"""The views that the checks read, in SQL."""

_FATES: Final = {"events": "joined", "unit_events": "by_unit"}

_TEXT: Final = pa.string()
_NUMBER: Final = pa.int64()
_RANGES: Final = pa.schema({"topic": _TEXT, "first_offset": _NUMBER, "next_offset": _NUMBER, "generation": _NUMBER})
_RECORD: Final = {"topic": _TEXT, "offset": _NUMBER, "reason": _TEXT, "digest": _NUMBER}

SCHEMAS: Final = {
    **TABLES,
    "segments": plain_schema(EVENT),
    "topics": pa.schema(
        {"topic": _TEXT} | dict.fromkeys(("first_offset", "next_offset", "closed_offset", "since_offset"), _NUMBER)
    ),
    "starts": pa.schema({"topic": _TEXT, "start_offset": _NUMBER, "has_letters": pa.bool_()}),
    "undelivered": _RANGES,
    "removed": _RANGES,
    "lost": _RANGES,
    "earlier_units": pa.schema({"flag_key": _TEXT, "unit_id": _TEXT}),
    "horizons": pa.schema(
        {"flag_key": _TEXT} | dict.fromkeys(("decided_through", "events_since", "longest_window"), _NUMBER)
    ),
    "records": pa.schema([plain_schema(EVENT).field(field.name) for field in fields(AuditedEvent)]),
    "unit_records": pa.schema([plain_schema(EVENT).field(name) for name in UNIT_EVENTS.names if name in EVENT.names]),
    "named_fields": pa.schema({"name": _TEXT}),
    "read": pa.schema(_RECORD | {"has_other_form": pa.bool_()}),
    "letters": pa.schema(_RECORD),
}
"""The tables that the audit of a partition stores."""


def compare_offsets(check: str, tables: ScratchTables, partition: int, report: AuditReport) -> None:
    """Run a check that compares offsets. Each such check has a view in offsets.sql."""
    view = f"check_{check.replace(' ', '_')}"
    query = f'SELECT topic, fault, sum(offsets), min("offset") FROM {view} GROUP BY ALL ORDER BY ALL'  # noqa: S608 - a name of ours
    for topic, fault, count, first_offset in tables.query(query):
        if fault is None:  # this row counts the offsets that were compared
            report.count(check, "compared", int(count))
        else:
            report.add_fault(check, fault, f"{topic} [{partition}] offset {first_offset}", int(count))


def compare_totals(
    tables: ScratchTables, manifest: Manifest, unread_files: Collection[FileRef], report: AuditReport
) -> None:
    """Compare the running totals of the manifest with the rows of the tables.

    An unread file counts with the rows that the manifest lists for it. Its table's reasons are then added up.
    """
    unread = Counter[str]()
    for file in unread_files:
        unread[_FATES.get(file.table, file.table)] += file.rows

    def add_up(counts: Iterable[tuple[str, int]]) -> Counter[str]:
        sums = Counter[str]()
        for fate, count in counts:
            table = fate.partition(".")[0]
            sums[table if table in unread else fate] += int(count)
        return sums

    totals = add_up(manifest.totals.items())
    row_counts = add_up([*tables.query("FROM totals"), *unread.items()])
    for fate in sorted({*row_counts, *totals}):
        total = totals[fate]
        in_tables = row_counts[fate]
        report.count("totals", "totals")
        if total != in_tables:
            example = f"partition {manifest.partition}: {fate} is {total:,}, the tables have {in_tables:,}"
            report.add_fault("totals", "different", example)


class ReroutedRecords:
    """The rerouted records of all partitions, and the copies in the partitions of their units."""

    SCHEMAS: Final = dict.fromkeys(("rerouted", "copied"), pa.schema({"origin": _TEXT}))
    """The temporary tables of this check. An origin is the position of a rerouted record: `topic/partition/offset`."""

    def __init__(self, rows: ScratchTables) -> None:
        """Store the records in `rows`, which must have the tables of `SCHEMAS`."""
        self._tables = rows
        # By topic and partition: the first offset that was not read.
        self._next_offsets: dict[tuple[str, int], int] = {}
        self._truncated_topics: set[str] = set()  # topics whose earliest records were not read

    def add_copies(self, records: Sequence[Record]) -> None:
        """Store the origin of each of these records that is a worker's copy of a misplaced record."""
        self._tables.add("copied", [(origin,) for origin in _origins(records)])

    def add_rerouted(self, manifest: Manifest, partition_tables: ScratchTables) -> None:
        """Store a partition's rerouted records, each of which must have a copy."""
        self._next_offsets |= {
            (topic.name, manifest.partition): topic.next_offset for topic in manifest.topics.values()
        }
        rerouted = partition_tables.query(
            f"SELECT concat_ws('/', topic, {manifest.partition}, \"offset\") FROM refused JOIN starts USING (topic) "  # noqa: S608 - a number
            "WHERE reason = 'rerouted' AND \"offset\" >= start_offset"
        )
        truncated = "SELECT topic FROM topics JOIN starts USING (topic) WHERE start_offset > first_offset"
        self._truncated_topics |= {topic for (topic,) in partition_tables.query(truncated)}
        self._tables.add("rerouted", rerouted)

    def compare(self, reader: TopicReader, report: AuditReport) -> None:
        """Report each rerouted record that has no copy. Call it after all partitions are read."""
        self._tables.define()
        [(rerouted_count,)] = self._tables.query("SELECT count(*) FROM rerouted")
        report.count("copies", "compared", rerouted_count)
        missing = {origin for (origin,) in self._tables.query("FROM rerouted ANTI JOIN copied USING (origin)")}
        if missing:  # a copy may have arrived after its partition's last checkpoint, so read the newer records too
            spans = {
                (topic, partition): OffsetSpan(first, reader.spans(topic)[partition].end)
                for (topic, partition), first in self._next_offsets.items()
            }
            for _, _, records in reader.read(spans):
                missing.difference_update(_origins(records))
        for topic, partition, offset in (origin.rsplit("/", 2) for origin in sorted(missing)):
            if topic in self._truncated_topics:
                report.mark_incomplete(f"some copies are not among the records that were read of {topic}", "copies")
            else:
                report.add_fault("copies", "missing", f"{topic} [{partition}] offset {offset}")


def _origins(records: Sequence[Record]) -> Iterator[str]:
    """For each copy of a misplaced record, yield the position of the original record."""
    for record in records:
        for name, value in record.headers:
            if name == ORIGIN_HEADER and value is not None:
                yield value.decode(errors="replace")
