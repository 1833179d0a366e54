"""Finds the records of new topics that the lake has read before, as on a mirrored cluster.

Offsets and partitions may differ, so records are compared by content; mirrors.sql has the rules. Both sides go to
temporary files, so memory does not limit their size.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from importlib.resources import files
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, Instant
from contracts.records import Record
from contracts.times import MAX_TIME, record_time
from contracts.wire.columns import EVENT, Kind, plain_schema
from operations.audit.scratch import ScratchTables
from pipeline.partitions.suppression import SuppressionRules
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.validator import extract_names
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from sinks.committing.archives import table_files
from sinks.committing.commit import detect_fencing
from sinks.committing.manifest import Manifest, Range
from sinks.formats.arrays import Booleans, DictionaryColumn, build_table, to_microseconds
from sinks.formats.segments import open_segment
from sinks.formats.tables import day_of, read_table_file
from sinks.maintenance.tombstones import TombstoneStore
from sinks.storage import Storage

MirroredOffsets = dict[tuple[str, int], list[Range]]
"""Sorted offsets by topic and partition."""

_RULES: Final = (files(__package__) / "mirrors.sql").read_text(encoding="utf-8")


def _event_fields(*names: str) -> list[pa.Field]:
    """Return these fields of the event schema, made nullable."""
    return [plain_schema(EVENT).field(name).with_nullable(True) for name in names]  # noqa: FBT003 - pyarrow's signature


_POSITION: Final = [pa.field("topic", pa.string()), pa.field("partition", pa.int32()), pa.field("offset", pa.int64())]
_CONTENT: Final = _event_fields(
    *("kind", "flag_key", "unit_id", "event_time", "checksum"),
    *("event", "variation", "guardrail", "trace_id", "event_id", "values"),
)
_REFUSAL: Final = [*_event_fields("kind", "record_time", "event_time", "unit_id"), pa.field("reason", pa.string())]
_SCHEMAS: Final = {
    "arrived": pa.schema([*_POSITION, *_CONTENT, *_event_fields("record_time")]),
    "rejected": pa.schema([*_POSITION, *_REFUSAL]),
    "deleted": pa.schema(_POSITION),
    "known": pa.schema(_CONTENT),
    "refused": pa.schema(_REFUSAL),
}


class MirrorSearch:
    """Compares new topics with the lake's content as of the given manifests."""

    def __init__(self, storage: Storage, manifests: Sequence[Manifest], decoder: BatchDecoder, now: Instant) -> None:
        """Prepare the search, and compute for each flag the event time before which retention has deleted events."""
        self._storage = storage
        self._manifests = manifests
        self._decoder = decoder
        self._now = now
        self._suppression = SuppressionRules(TombstoneStore(storage, manifests[0].lake_id))
        self._oldest_time = MAX_TIME  # the earliest event time or record time in the new topics
        self._expired_before = max(manifest.expired_before for manifest in manifests)

        # Retention deletes events by the start date of their fact window, which may be earlier than the event's date.
        self._expired_events = defaultdict[str, int](int)
        for manifest in manifests:
            for flag, horizon in manifest.horizons.items():
                if manifest.expired_before:
                    deleted_through = min(horizon.events_since, horizon.decided_through) + horizon.longest_window
                    limit = max(manifest.expired_before, deleted_through)
                    self._expired_events[flag] = max(self._expired_events[flag], limit)

    def find(
        self,
        reader: TopicReader,
        kinds: Mapping[str, Kind],
        spans: Mapping[tuple[str, int], OffsetSpan],
        progress: Callable[[int, int], None],
    ) -> MirroredOffsets:
        """Return the offsets in `spans` whose records the lake has, or has deleted; `kinds` is by topic."""
        total = sum(span.end - span.first for span in spans.values())
        if not total:
            return {}

        with closing(ScratchTables(_SCHEMAS)) as scratch:
            done = 0
            for topic, partition, records in reader.read(spans):
                self._store_records(scratch, kinds[topic], topic, partition, records)
                done += len(records)
                progress(done, total)

            for manifest in self._manifests:
                with detect_fencing(self._storage, manifest):
                    for table, rows in self._lake_rows(manifest):
                        scratch.add_table(table, _with_all_columns(rows, _SCHEMAS[table]))

            scratch.define(_RULES)
            mirrored: MirroredOffsets = {}
            for topic, partition, first, end in scratch.query("FROM mirrored"):
                mirrored.setdefault((topic, partition), []).append((first, end))
            return mirrored

    def _store_records(
        self, scratch: ScratchTables, kind: Kind, topic: str, partition: int, records: Sequence[Record]
    ) -> None:
        """Decode records of a new topic into the tables `arrived` (valid) and `rejected` (refused).

        Records that the lake would have deleted by now also go to `deleted`.
        """
        decoded = self._decoder.decode(kind, topic, records, self._now)
        self._oldest_time = min(self._oldest_time, record_time(min(record.timestamp for record in records)))

        for events in filter(len, (decoded.events, decoded.unit_events)):
            self._oldest_time = min(self._oldest_time, pc.min(events["event_time"]).value)
            rows = build_table(pa.Table.from_batches([events]), {"partition": partition}, _SCHEMAS["arrived"])
            scratch.add_table("arrived", rows)
            scratch.add_table("deleted", rows.filter(pa.array(self._are_deleted(events))))

        rejected = []
        deleted = []
        for refusal in decoded.refused:
            position = (topic, partition, refusal.record.offset)
            time = record_time(refusal.record.timestamp)
            names = extract_names(refusal.record, self._decoder.book)
            rejected.append((*position, kind, time, names.event_time, names.unit or "", refusal.reason))
            if time < self._expired_before:
                deleted.append(position)
        scratch.add("rejected", rejected)
        scratch.add("deleted", deleted)

    def _are_deleted(self, events: pa.RecordBatch) -> Booleans:
        """Return for each event whether the lake would have deleted it, by retention or because it was forgotten."""
        flags = DictionaryColumn.encode(events["flag_key"])
        expired_before = flags.map_to_integers(lambda flag: self._expired_events[flag])
        is_expired = to_microseconds(events["event_time"]) < expired_before
        has_no_flag = flags.where(lambda flag: flag == "")
        is_expired |= has_no_flag & (to_microseconds(events["record_time"]) < self._expired_before)
        return is_expired | self._suppression.are_forgotten(events)

    def _lake_rows(self, manifest: Manifest) -> Iterator[tuple[str, pa.Table]]:
        """Yield a partition's stored rows whose records may also be in the new topics.

        Each batch comes with the name of the temporary table that it belongs in.
        """
        for segment in manifest.segments:
            for events in open_segment(segment, self._storage.source(segment)).tables(_SCHEMAS["known"].names):
                yield "known", events

        kinds = {(span.generation, span.topic): span.kind for peer in self._manifests for span in peer.logs()}
        longest_window = max((horizon.longest_window for horizon in manifest.horizons.values()), default=0)
        for file in table_files(self._storage, manifest):
            # Facts are not records, and older files cannot hold any record of the new topics.
            if file.table == "facts" or day_of(file) + DAY + longest_window < self._oldest_time:
                continue
            table = "refused" if file.table == "refused" else "known"
            columns = {"generation", "topic", *_SCHEMAS[table].names} - {"kind"}  # not all files have the kind
            for rows in read_table_file(self._storage, file, columns):
                logs = DictionaryColumn.encode(rows["generation"]).zip_with(DictionaryColumn.encode(rows["topic"]))
                yield table, rows.append_column("kind", logs.map_to_strings(lambda *log: kinds[log]))


def _with_all_columns(rows: pa.Table, schema: pa.Schema) -> pa.Table:
    """Return the rows in this schema, with nulls for the columns that they lack."""
    missing = {field.name: pa.nulls(len(rows), field.type) for field in schema if field.name not in rows.column_names}
    return build_table(rows, missing, schema)
