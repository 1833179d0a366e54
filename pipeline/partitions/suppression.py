"""Which records a partition drops on arrival, because the lake has them already or has deleted them on purpose.

Their offsets get the fate `removed`. Live traffic is newer than every cutoff, so it needs no lookups.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

import numpy as np
import pyarrow as pa

from contracts.durations import Instant
from contracts.flags import ALLOWED_EARLINESS
from sinks.committing.manifest import Manifest, Range
from sinks.formats.arrays import Booleans, DictionaryColumn, map_entries, to_microseconds
from sinks.maintenance.future_times import is_future
from sinks.maintenance.tombstones import NOT_FORGOTTEN, TombstoneCutoff, TombstoneStore, attribute_id


@dataclass(slots=True)
class SuppressionRules:
    """The rules by which one partition drops records."""

    tombstones: TombstoneStore | None = None
    mirrored: Mapping[str, Sequence[Range]] = field(default_factory=dict)
    """By topic: sorted offsets of records that an earlier generation has read."""
    _expired_before: dict[str, int] = field(default_factory=dict)  # event time by flag key

    def follow(self, manifest: Manifest) -> None:
        """Take note of what retention has deleted."""
        for flag, horizon in manifest.horizons.items():
            if horizon.events_since:
                limit = horizon.events_since - ALLOWED_EARLINESS
                self._expired_before[flag] = max(limit, self._expired_before.get(flag, 0))

    def follow_rewind(self, manifest: Manifest) -> None:
        """Replace the cutoffs of retention by those of a manifest, although they are earlier."""
        self._expired_before.clear()
        self.follow(manifest)

    def mirrored_until(self, topic: str) -> int:
        """Return the offset after the last record that was mirrored to this topic from an earlier generation."""
        ranges = self.mirrored.get(topic)
        return ranges[-1][1] if ranges else 0

    def is_mirrored(self, topic: str, offset: int) -> bool:
        ranges = self.mirrored[topic]
        index = bisect_right(ranges, offset, key=itemgetter(0)) - 1
        return index >= 0 and offset < ranges[index][1]

    def cutoff(self, identifier: str | None) -> TombstoneCutoff:
        """Return the times up to which the records of an ID are forgotten."""
        if identifier is None or self.tombstones is None:
            return NOT_FORGOTTEN
        return self.tombstones.cutoff(identifier)

    def are_expired(self, events: pa.RecordBatch, now: Instant) -> Booleans:
        """Return which events belong to days that retention has deleted for their flag, unless by a wrong clock."""
        if not self._expired_before:
            return np.zeros(len(events), np.bool_)
        cutoffs = {flag: cutoff for flag, cutoff in self._expired_before.items() if not is_future(cutoff, now)}
        limits = DictionaryColumn.encode(events["flag_key"]).map_to_integers(lambda flag: cutoffs.get(flag, 0))
        return to_microseconds(events["event_time"]) < limits

    def are_forgotten(self, events: pa.RecordBatch) -> Booleans:
        """Return which events are covered by an earlier `evidence forget`, whether or not the lake had them then."""
        is_forgotten = np.zeros(len(events), np.bool_)
        if self.tombstones is None or self.tombstones.latest == NOT_FORGOTTEN:
            return is_forgotten

        event_times = to_microseconds(events["event_time"])
        record_times = to_microseconds(events["record_time"])
        latest = self.tombstones.latest
        rows = np.flatnonzero((event_times <= latest.event_time) | (record_times <= latest.record_time))
        if not len(rows):
            return is_forgotten

        units = DictionaryColumn.encode(events["unit_id"].take(pa.array(rows)))
        names, values, owners = map_entries(pa.chunked_array([events["attributes"].take(pa.array(rows))]))
        pairs = DictionaryColumn.encode(names).zip_with(DictionaryColumn.encode(values))
        attributes = DictionaryColumn(pairs.codes, [attribute_id(name, value) for name, value in pairs.values])

        for identifiers, event_rows in ((units, rows), (attributes, rows[owners])):
            cutoffs = np.array([*map(self.cutoff, identifiers.values)], np.int64).reshape(-1, 2)[identifiers.codes]
            is_covered = (event_times[event_rows] <= cutoffs[:, 0]) | (record_times[event_rows] <= cutoffs[:, 1])
            is_forgotten[event_rows[is_covered]] = True
        return is_forgotten
