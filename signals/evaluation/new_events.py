"""Reads the events that are new in the lake, each file once for all flags."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, Duration, Instant
from contracts.wire.columns import EVENT, TIMESTAMP, Kind
from signals.rules.detector import published_at
from signals.signal import OffsetRange, Signal
from sinks.committing.archives import table_files
from sinks.committing.lineage import Lineage
from sinks.committing.manifest import FileRef, Manifest, SegmentRef
from sinks.formats.arrays import Booleans, DictionaryColumn, to_microseconds
from sinks.formats.flag_tags import ANY_FLAG, flag_tag, split_tags
from sinks.formats.segments import UNIT_HASH, open_segment
from sinks.formats.tables import UNIT_EVENTS, day_of, read_table_file
from sinks.storage import Storage
from unit_metrics.kernel.arrays import NEVER, hash_texts
from unit_metrics.kernel.spans import ALL_TIME

SEGMENTS_SOURCE: Final = "segments"
UNIT_EVENTS_SOURCE: Final = "unit_events"
"""The names of two places in the lake from which events are read. Events of closed windows are in other tables."""

_TABLES: Final = ("events", "unjoined", UNIT_EVENTS_SOURCE)

_CODED_COLUMNS: Final = [
    *(column.name for column in EVENT if pa.types.is_dictionary(column.type)),
    "unit_id",
    "values.key_value.key",
]
"""The texts that repeat in table files. As dictionary codes, they are quicker to read, to hash and to search."""

_IN_SEGMENTS: Final = {"unit_id": "unit_hash", "generation": "origin_generation"}
"""The columns of segments that stand for columns of tables."""

_KEY_COLUMNS: Final = ("flag_key", "variation", "unit_id")

_BATCH_ROWS: Final = 100_000
"""How many events are in memory with all their columns. Smaller batches are slower: each batch has a cost per rule."""

_POSITION_SCHEMA: Final = pa.schema([("topic", pa.string()), ("offset", pa.int64())])


class EventFilter(NamedTuple):
    """Which events to read."""

    since: Instant
    """Event time."""
    columns: Collection[str]
    flags: Collection[str]
    windows: Mapping[str, Duration]
    """The flags whose events are also read from the lake's tables, each with the length of its fact window."""
    until: Instant = ALL_TIME.until
    """Files that have only later events are skipped. Other files may still yield such events."""
    with_unit_events: bool = False
    """Whether to read the events without a flag even if there are no `windows`."""

    def may_match(self, segment: SegmentRef) -> bool:
        recent_flags = {flag for flag, latest in segment.flags.items() if latest >= self.since}
        return not recent_flags.isdisjoint(self.flags) and segment.min_event_time <= self.until


@dataclass(frozen=True, slots=True)
class ReadPosition:
    """How far a partition was read."""

    manifest: Manifest | None = None
    archived: Sequence[FileRef] = ()
    """The recent table files that the manifest lists indirectly, through its archive files."""

    @property
    def files(self) -> list[FileRef]:
        return [*self.archived, *self.manifest.files] if self.manifest else []

    @property
    def next_offsets(self) -> dict[str, int]:
        return self.manifest.next_offsets if self.manifest else {}

    def are_unread(self, events: pa.Table, generation: int) -> Booleans:
        """Return which events are beyond this position. The first read includes all events of earlier generations."""
        next_offsets = self.next_offsets
        if not next_offsets:
            return np.ones(len(events), np.bool_)
        first_unread = DictionaryColumn.encode(events["topic"]).map_to_integers(lambda name: next_offsets.get(name, 0))
        is_current = events["generation"].fill_null(generation).to_numpy() == generation
        return np.asarray(is_current & (events["offset"].to_numpy() >= first_unread))


@dataclass(slots=True)
class NewEvents:
    """One pass over the lake. An event that is both in a segment and in a table is yielded twice."""

    storage: Storage
    event_filter: EventFilter
    positions: dict[int, ReadPosition] = field(default_factory=dict)
    """The read position of each partition, which `read` advances."""
    sample: Callable[[str, pa.Table], pa.Table] = lambda _source, events: events
    """Takes a source and some of its events, and returns those to yield. It sees them before they are copied."""
    wants_file: Callable[[str, Iterable[pa.Table]], bool] = lambda _source, _keys: True
    """Takes a source and a lazy reader of a file's `_KEY_COLUMNS`, and returns whether to read the other columns."""
    history_rows: int = NEVER
    """How many more rows to read in partitions without a position. After that, such partitions are left for later."""

    def read(self, manifests: Iterable[Manifest]) -> Iterator[tuple[str, pa.Table]]:
        """Yield batches of events, each with its source. Raises FileNotFoundError if a file of the lake is lost."""
        pending: dict[str, list[pa.Table]] = {}
        rows = 0
        for manifest in manifests:
            if self.history_rows <= 0 and manifest.partition not in self.positions:
                continue
            for source, events in self._read_partition(manifest):
                sampled = self.sample(source, events)
                pending.setdefault(source, []).append(sampled)
                rows += len(sampled)
                if rows >= _BATCH_ROWS:
                    yield from _take_batches(pending)
                    rows = 0
        yield from _take_batches(pending)

    def _read_partition(self, manifest: Manifest) -> Iterator[tuple[str, pa.Table]]:
        """Yield the new events. If a close or a compaction replaces a file meanwhile, go on with the newer manifest."""
        position = self.positions.get(manifest.partition, ReadPosition())
        if position.manifest and position.manifest.seq >= manifest.seq:
            return
        read_files = {file.name for file in position.files}
        while True:
            try:
                new_position = ReadPosition(manifest, self._list_archived(manifest, position))
                tables = [file for file in new_position.files if file.name not in read_files and self._is_recent(file)]
                for file in self._select_files(manifest, tables, position):
                    if file.name not in read_files:
                        yield from self._read_file(file, manifest, position)
                        read_files.add(file.name)
                        self.history_rows -= 0 if position.manifest else file.rows
                break
            except FileNotFoundError:
                newer = Lineage(self.storage, manifest.partition).newest()
                if newer is None or newer.seq <= manifest.seq:
                    raise
                manifest = newer
        self.positions[manifest.partition] = new_position

    def _select_files(
        self, manifest: Manifest, tables: Iterable[FileRef], position: ReadPosition
    ) -> list[FileRef | SegmentRef]:
        """Return the files that may have unread events, oldest first. Files of events without a flag come last."""
        wanted = self.event_filter
        next_offsets = position.next_offsets
        segments = [segment for segment in manifest.segments if wanted.may_match(segment)]
        if next_offsets:
            segments = [segment for segment in segments if _has_unread(segment, next_offsets)]

        files = sorted(tables, key=day_of)
        without_flag = [file for file in files if file.table == UNIT_EVENTS_SOURCE]
        topics = manifest.topics.values()
        has_read_closed_windows = all(topic.closed_offset <= next_offsets.get(topic.name, 0) for topic in topics)
        if next_offsets and has_read_closed_windows:
            return [*segments, *without_flag]

        tags = {ANY_FLAG, *map(flag_tag, wanted.windows)}
        with_flag = [file for file in files if file.table != UNIT_EVENTS_SOURCE]
        closed = [file for file in with_flag if tags.intersection(split_tags(file.flag_tags))]
        return [*closed, *segments, *without_flag]

    def _list_archived(self, manifest: Manifest, position: ReadPosition) -> Sequence[FileRef]:
        if not self.event_filter.windows or (position.manifest and position.manifest.archives == manifest.archives):
            return position.archived
        return [*filter(self._is_recent, table_files(self.storage, manifest.model_copy(update={"files": ()})))]

    def _is_recent(self, file: FileRef) -> bool:
        wanted = self.event_filter
        is_read = (
            file.table in _TABLES if wanted.windows else wanted.with_unit_events and file.table == UNIT_EVENTS_SOURCE
        )
        if not is_read or day_of(file) > wanted.until:
            return False
        reads_findings = "confirmed" in wanted.columns
        if reads_findings and file.table == UNIT_EVENTS_SOURCE and day_of(file) + DAY >= wanted.since:
            return True  # the day is that of publishing, and a finding may be dated much earlier
        last_window_end = day_of(file) + DAY + max(wanted.windows.values(), default=0)
        return (file.max_event_time or last_window_end) >= wanted.since

    def _read_file(
        self, file: FileRef | SegmentRef, manifest: Manifest, position: ReadPosition
    ) -> Iterator[tuple[str, pa.Table]]:
        """Yield the events of a file that are recent enough and were not read before, with their source."""
        source = SEGMENTS_SOURCE if isinstance(file, SegmentRef) else file.table
        if not self.wants_file(source, self._read_columns(file, _KEY_COLUMNS)):
            return
        columns = {"flag_key", "topic", "offset", "generation", *self.event_filter.columns}
        for events in self._read_columns(file, columns):
            is_new = to_microseconds(events["event_time"]) >= self.event_filter.since
            if source == UNIT_EVENTS_SOURCE:
                is_guardrail = DictionaryColumn.encode(events["kind"]).where("guardrail".__eq__)
                is_new |= is_guardrail & (published_at(events) >= self.event_filter.since)
            is_new &= position.are_unread(events, manifest.generation)
            if is_new.any():
                yield source, events if is_new.all() else events.filter(pa.array(is_new))

    def _read_columns(self, file: FileRef | SegmentRef, columns: Collection[str]) -> Iterator[pa.Table]:
        """Yield some columns of all rows of a file, with `unit_hash` in place of `unit_id`."""
        if isinstance(file, SegmentRef):
            names = sorted(columns)
            stored = [_IN_SEGMENTS.get(name, name) for name in names]
            segment = open_segment(file, self.storage.partial_source(file)).fastest_for(stored)
            for events in segment.tables(stored):
                yield events.rename_columns([UNIT_HASH.name if name == "unit_id" else name for name in names])
        else:
            names = UNIT_EVENTS.names if file.table == UNIT_EVENTS_SOURCE else sorted(columns)
            yield from map(_hash_unit_ids, read_table_file(self.storage, file, names, _CODED_COLUMNS))


def find_offsets(
    storage: Storage, manifests: Sequence[Manifest], signal: Signal, kind: Kind | None
) -> tuple[OffsetRange, ...]:
    """Return the offset ranges of the open events behind a signal, optionally only for one kind of event."""
    since, until = (pa.scalar(time, TIMESTAMP) for time in (signal.evidence.since, signal.evidence.until))
    wanted = {"kind": kind, "flag_key": signal.flag_key, "variation": signal.variation}
    condition = (
        (pc.field("event_time") >= since) & (pc.field("event_time") < until) & pc.field("origin_generation").is_null()
    )
    for name, value in wanted.items():
        if value:
            condition &= pc.field(name) == value

    ranges = []
    for manifest in manifests:
        positions = [_POSITION_SCHEMA.empty_table()]
        for segment in manifest.segments:
            if segment.flags.get(signal.flag_key, 0) >= signal.evidence.since:
                batches = open_segment(segment, storage.partial_source(segment)).tables(
                    [*wanted, "event_time", "origin_generation", *_POSITION_SCHEMA.names]
                )
                positions += [
                    events.filter(condition).select(_POSITION_SCHEMA.names).cast(_POSITION_SCHEMA) for events in batches
                ]
        spans = pa.concat_tables(positions).group_by("topic").aggregate([("offset", "min"), ("offset", "max")])
        for topic, first, last in zip(*spans.to_pydict().values(), strict=True):
            ranges.append(OffsetRange(topic=topic, partition=manifest.partition, first=first, last=last))
    return tuple(sorted(ranges, key=lambda offsets: (offsets.topic, offsets.partition)))


def _hash_unit_ids(events: pa.Table) -> pa.Table:
    """Replace the column `unit_id` by `unit_hash`, as segments have it."""
    hashes = hash_texts(events["unit_id"]).view(np.uint64)
    return events.drop_columns("unit_id").append_column(UNIT_HASH, pa.array(hashes))


def _has_unread(segment: SegmentRef, next_offsets: Mapping[str, int]) -> bool:
    return any(last >= next_offsets.get(topic, 0) for topic, (_, last) in segment.offsets.items())


def _take_batches(pending: dict[str, list[pa.Table]]) -> Iterator[tuple[str, pa.Table]]:
    for source in sorted(pending, key=UNIT_EVENTS_SOURCE.__eq__):
        for _, tables in groupby(pending.pop(source), attrgetter("schema")):  # older files may have other types
            yield source, pa.concat_tables(tables).unify_dictionaries().combine_chunks()
