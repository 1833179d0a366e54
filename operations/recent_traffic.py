"""Answers the status's questions about a flag's recent events, at a cost that does not grow with the flag's traffic."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR, MINUTE, Instant
from contracts.flags import ALLOWED_EARLINESS
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from sinks.storage import Storage

SAMPLE_SPAN: Final = 10 * MINUTE
MAX_SAMPLE_ROWS: Final = 200_000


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

    def has_exposure(self, variations: Collection[str], since: Instant) -> bool:
        """Return whether any of the variations has an exposure from an event time on."""
        for events in self._read(["kind", "variation"], max(since, self._since)):
            is_exposure = DictionaryColumn.encode(events["kind"]).where("exposure".__eq__)
            if (is_exposure & DictionaryColumn.encode(events["variation"]).where(variations.__contains__)).any():
                return True
        return False

    def count(self, topic: str, published_after: Instant, recent_offsets: Mapping[int, int]) -> int:
        """Estimate how many events a topic has got since a time, which must be within `SAMPLE_SPAN`.

        Joined events have lost their time of publication. They count by their event time, or if they follow their
        partition's offset in `recent_offsets`, which was published since that time.
        """
        count = 0
        for manifest in self._sampled:
            recent_offset = recent_offsets.get(manifest.partition, np.inf)
            counted = set[int]()  # an event may be both in a segment and in a table
            for events in self._read(["record_time"], self._since, [manifest]):
                time = "record_time" if "record_time" in events.column_names else "event_time"
                offsets = events["offset"].to_numpy()
                is_recent = (to_microseconds(events[time]) > published_after) | (offsets > recent_offset)
                is_in_topic = DictionaryColumn.encode(events["topic"]).where(topic.__eq__)
                counted.update(offsets[is_recent & is_in_topic].tolist())
            count += len(counted)
        return count * self._partitions // len(self._sampled)

    def _rows_to_read(self) -> int:
        segments = (segment for manifest in self._sampled for segment in manifest.segments)
        return sum(segment.rows for segment in segments if segment.flags.get(self._flag_key, -1) >= self._since)

    def _read(self, columns: Sequence[str], since: Instant, manifests: Sequence[Manifest] = ()) -> Iterator[pa.Table]:
        """Yield the flag's events from an event time on. Tables are read only if a close may have decided some."""
        for manifest in manifests or self._sampled:
            horizon = manifest.horizons.get(self._flag_key)
            if horizon is None:
                continue
            last_window_end = horizon.decided_through + horizon.longest_window + ALLOWED_EARLINESS
            may_have_closed = last_window_end > since or any(close.everything for close in manifest.closes)
            windows = {self._flag_key: horizon.longest_window} if may_have_closed else {}
            event_filter = EventFilter(since, ["event_time", "unit_id", *columns], [self._flag_key], windows)
            for source, events in NewEvents(self._storage, event_filter).read([manifest]):
                if source != UNIT_EVENTS_SOURCE:
                    yield events.filter(pc.equal(events["flag_key"], self._flag_key))
