"""Finds the changes in a snapshot of the lake, for readouts and backtests."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

import pyarrow as pa

from contracts.wire.columns import KINDS
from signals.changed_data.change import DataChange
from signals.changed_data.sample import ENOUGH_EVENTS, EventSample, columns_of
from signals.changed_data.search import find_changes
from signals.changed_data.watch import DataWatch
from sinks.formats.arrays import to_microseconds
from sinks.formats.digests import digest_of
from sinks.snapshot import group_partitions
from sinks.time_selection import TimeSelection
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.batches import filter_batch
from unit_metrics.lake.record_selection import OUTCOME_KINDS, RecordSelection
from unit_metrics.lake.records import LakeRecords
from unit_metrics.tasks.reader import SnapshotReader


def read_sample(reader: SnapshotReader, watch: DataWatch, span: TimeSpan, event_count: int) -> EventSample:
    """Return the sample of a span. Of a flag with many events, it reads only some partitions: a random choice of units.

    `event_count` is the flag's own, since its files may have far more events of other flags.
    """
    snapshot = reader.whole.snapshot
    first, *others = group_partitions(snapshot, max(snapshot.rows * ENOUGH_EVENTS // max(event_count, 1), 1))
    if others:
        reader = replace(reader, parts=[replace(reader.whole, snapshot=first, opened=None)])
    return EventSample.merge(reader.map(_SampleTask(watch, span), "Looking for changed data"))


def read_past(reader: SnapshotReader, watch: DataWatch, span: TimeSpan, event_count: int) -> EventSample:
    """Return the sample of a span before the reader's days, which have `event_count` events of the flag."""
    with reader.reopen(TimeSelection([span])) as earlier:
        estimate = event_count * earlier.whole.snapshot.rows // max(reader.whole.snapshot.rows, 1)
        return read_sample(earlier, watch, span, estimate)


def read_changes(
    reader: SnapshotReader, watch: DataWatch, sample: EventSample, past: EventSample | None = None
) -> list[DataChange]:
    """Return the changes in a sample. The times of a changed scale take a read of the events around them."""

    def read_all(span: TimeSpan) -> EventSample:
        with reader.reopen(TimeSelection([span])) as nearby:
            return EventSample.merge(nearby.map(_SampleTask(watch, span, keeps_all=True)), keeps_all=True)

    return find_changes(watch, sample, read_all, past)


@dataclass(frozen=True)
class _SampleTask:
    """Samples the records of a part. A repeated readout samples only its new files."""

    watch: DataWatch
    span: TimeSpan
    keeps_all: bool = False

    def __call__(self, records: LakeRecords) -> EventSample:
        key = digest_of(self)

        def remember(identity: object, sample: Callable[[], EventSample]) -> EventSample:
            return sample() if self.keeps_all else records.remember((key, identity), sample)

        if records.cache and records.has_pieces:
            pieces = records.pieces()
            samples = [remember(each.counted_identity, partial(self._read, each.read_counted)) for each in pieces]
        else:
            samples = [self._read(records.read)]

        columns = {name for kind in OUTCOME_KINDS for name in columns_of(self.watch, kind)} - {"variation"}
        for identity, batches in records.flagless_pieces(columns):
            samples.append(remember(identity, partial(self._sample, batches)))
        return EventSample.merge(samples, keeps_all=self.keeps_all)

    def _read(self, read: Callable[..., Iterable[tuple[RecordSelection, pa.RecordBatch]]]) -> EventSample:
        selections = [RecordSelection(self.watch.flag_key, [kind], columns_of(self.watch, kind)) for kind in KINDS]
        return self._sample(rows for _, rows in read(*selections))

    def _sample(self, batches: Iterable[pa.RecordBatch]) -> EventSample:
        selected = (filter_batch(rows, self.span.contains(to_microseconds(rows["event_time"]))) for rows in batches)
        samples = (EventSample.of(self.watch, rows, keeps_all=self.keeps_all) for rows in selected if len(rows))
        return EventSample.merge(samples, keeps_all=self.keeps_all)
