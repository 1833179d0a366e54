"""Answers the status's questions about a flag's recent events, at a cost that does not grow with the flag's traffic."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, takewhile
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR, MINUTE, Instant
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents
from signals.incidents import Incident
from signals.stories.spans import IncidentTraffic
from signals.stories.traffic import TrafficReader, story_times, windows_to_read
from sinks.committing.archives import read_closes_backwards, table_files
from sinks.committing.manifest import FileRef, Manifest, SegmentRef
from sinks.formats.arrays import DictionaryColumn, Integers, to_microseconds
from sinks.formats.flag_tags import may_have_flag
from sinks.formats.parquet import writer_checkpoint
from sinks.formats.segments import open_segment
from sinks.formats.tables import read_table_file
from sinks.storage import Storage
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.lake.decided_offsets import DECIDED_TABLES

SAMPLE_SPAN: Final = 10 * MINUTE
MAX_SAMPLE_ROWS: Final = 200_000


class SampleReader(NamedTuple):
    """A reader of an incident's traffic, and the sample for which it was made."""

    reader: TrafficReader
    partitions: Sequence[int]
    since: Instant
    until: Instant


class RecentTraffic:
    """A flag's newest hour of events. If these are too many, it is the newest ten minutes of some partitions.

    Partitions are a random sample of the units.
    """

    def __init__(self, storage: Storage, manifests: Sequence[Manifest], flag_key: str, now: Instant) -> None:
        """Choose the sample from the manifests, without reading any event."""
        self._storage = storage
        self._flag_key = flag_key
        self._partitions = len(manifests)
        self._sampled = [*manifests]
        self._since = 0
        records = sum(span.next_offset - span.first_offset for manifest in manifests for span in manifest.logs())
        if records <= MAX_SAMPLE_ROWS:
            return

        latest_times = (segment.flags.get(flag_key, 0) for manifest in manifests for segment in manifest.segments)
        newest = min(max(latest_times, default=0) or now, now)
        self._since = newest - HOUR
        if self._rows_to_read() > MAX_SAMPLE_ROWS:
            self._since = newest - SAMPLE_SPAN
        while len(self._sampled) > 1 and self._rows_to_read() > MAX_SAMPLE_ROWS:
            self._sampled.pop()

    def of_incident(self, incident: Incident, now: Instant, readers: dict[str, SampleReader]) -> IncidentTraffic:
        """Return the recent part of an incident's traffic. `readers` keeps what was read, by the incident's ID."""
        since, until = story_times(incident, self._sampled, now)
        since = max(since, self._since)
        partitions = [manifest.partition for manifest in self._sampled]
        kept = readers.get(incident.id)
        if (
            kept is None
            or (kept.partitions, kept.until) != (partitions, until)
            or not 0 <= since - kept.since <= SAMPLE_SPAN
        ):
            reader = TrafficReader(self._storage, incident, (since, until))
            kept = readers[incident.id] = SampleReader(reader, partitions, since, until)

        sample = kept.reader.read(self._sampled, now)
        return replace(sample, scale=sample.scale * self._partitions / max(len(self._sampled), 1))

    def count(self, topic: str, published_after: Instant, recent_offsets: Mapping[int, int]) -> int:
        """Estimate how many events a topic has got since a time, which must be within `SAMPLE_SPAN`.

        Joined events have lost their time of publication. They count by their event time, or if they are not before
        their partition's offset in `recent_offsets`, which was published since that time. A batch may have any times.
        """
        counts: list[int] = []
        rows_read = 0
        for manifest in self._sampled:
            recent_offset = recent_offsets.get(manifest.partition, NEVER)
            batches = self._read(["record_time"], self._since, [manifest])
            if self._since and recent_offset != NEVER:
                files = [*self._files_from(manifest, topic, recent_offset)]
                rows_read += sum(file.rows for file in files)
                batches = chain(batches, *map(self._read_positions, files))

            offsets = [_recent_offsets(events, topic, published_after, recent_offset) for events in batches]
            counts.append(len(np.unique(np.concatenate([[], *offsets]))))  # a segment and a table may share events
            if rows_read > MAX_SAMPLE_ROWS:
                break
        return sum(counts) * self._partitions // len(counts)

    def _files_from(self, manifest: Manifest, topic: str, offset: int) -> Iterator[SegmentRef | FileRef]:
        """Yield the files that may have the flag's events from an offset on, whatever their event times."""
        for segment in manifest.segments:
            if self._flag_key in segment.flags and segment.offsets.get(topic, (-1, -1))[1] >= offset:
                yield segment

        closes = read_closes_backwards(self._storage, manifest)  # a year has 100,000 closes
        later_closes = takewhile(lambda close: close.next_offsets.get(topic, 0) > offset, closes)
        first_close = min((close.seq for close in later_closes), default=None)
        if first_close is None:
            return
        for file in table_files(self._storage, manifest):
            has_flag = file.table in DECIDED_TABLES and may_have_flag(file.flag_tags, self._flag_key)
            if has_flag and writer_checkpoint(file.name) >= first_close:
                yield file

    def _read_positions(self, file: SegmentRef | FileRef) -> Iterator[pa.Table]:
        columns = ["flag_key", "topic", "offset", "event_time"]
        if isinstance(file, SegmentRef):
            batches = open_segment(file, self._storage.partial_source(file)).tables([*columns, "record_time"])
        else:
            batches = read_table_file(self._storage, file, columns, coded=["flag_key", "topic"])
        for events in batches:
            yield events.filter(pc.equal(events["flag_key"], self._flag_key))

    def _rows_to_read(self) -> int:
        segments = (segment for manifest in self._sampled for segment in manifest.segments)
        return sum(segment.rows for segment in segments if segment.flags.get(self._flag_key, -1) >= self._since)

    def _read(self, columns: Sequence[str], since: Instant, manifests: Sequence[Manifest] = ()) -> Iterator[pa.Table]:
        """Yield the flag's events from an event time on. Tables are read only if a close may have decided some."""
        for manifest in manifests or self._sampled:
            if self._flag_key not in manifest.horizons:
                continue
            windows = windows_to_read(manifest, self._flag_key, since)
            event_filter = EventFilter(since, ["event_time", "unit_id", *columns], [self._flag_key], windows)
            for source, events in NewEvents(self._storage, event_filter).read([manifest]):
                if source != UNIT_EVENTS_SOURCE:
                    yield events.filter(pc.equal(events["flag_key"], self._flag_key))


def _recent_offsets(events: pa.Table, topic: str, published_after: Instant, recent_offset: int) -> Integers:
    time = "record_time" if "record_time" in events.column_names else "event_time"
    offsets: Integers = events["offset"].to_numpy()
    is_recent = (to_microseconds(events[time]) > published_after) | (offsets >= recent_offset)
    return offsets[is_recent & DictionaryColumn.encode(events["topic"]).where(topic.__eq__)]
