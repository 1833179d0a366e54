"""A lake to which several workers write traffic, without Kafka and without a clock."""

from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.records import TopicOffsets
from contracts.wire.columns import EVENT, KINDS
from contracts.wire.partitioners import murmur2_partition
from sinks.committing.lineage import Lineage, lineages
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import Integers, to_microseconds
from sinks.formats.parquet import FileOrigin
from sinks.formats.segments import with_unit_hashes, write_segment
from tests.support.lake.memory_storage import MemoryStorage
from tests.support.pipeline.lab import TOPICS, new_partition

PARTITIONS: Final = 3

_OPEN: Final = 25 * 3_600_000_000
"""µs after which a close has taken the events out of their segments."""


class Lake:
    """The traffic of some flags in partitions; each checkpoint writes more of it to the lake."""

    def __init__(self, events: pa.Table, **missing: str) -> None:
        """Write nothing yet. Events arrive at their `record_time`, or else when they happen.

        `missing` are the values of columns that they lack; all others are null.
        """
        self.storage = MemoryStorage()
        arrival = pc.coalesce(events["record_time"], events["event_time"])
        order = pc.array_sort_indices(arrival)
        events, arrival = events.take(order), arrival.take(order)
        partition = murmur2_partition(events["unit_id"].combine_chunks(), PARTITIONS)
        kind = pc.index_in(events["kind"], pa.array(KINDS)).to_numpy()
        self._logs: dict[tuple[int, int], Integers] = {}
        """By kind and partition: when each record arrives."""
        offset = np.zeros(len(events), np.int64)
        for log in np.ndindex(len(KINDS), PARTITIONS):
            rows = np.flatnonzero((kind == log[0]) & (partition == log[1]))
            offset[rows], self._logs[log] = np.arange(len(rows)), to_microseconds(arrival)[rows]
        topic = pa.array([*TOPICS]).take(pa.array(kind))
        known: dict[str, Any] = {name: events[name] for name in events.column_names}
        known |= {"topic": topic, "offset": pa.array(offset), "record_time": arrival}
        for name, value in ({"contract_version": "1", "value": b""} | missing).items():
            known[name] = pa.repeat(pa.scalar(value), len(events))
        columns = [known[each.name] if each.name in known else pa.nulls(len(events), each.type) for each in EVENT]
        whole = with_unit_hashes(pa.table(columns, names=EVENT.names).cast(EVENT))
        self._partitions = [whole.filter(pa.array(partition == number)) for number in range(PARTITIONS)]
        self._arrivals = [to_microseconds(part["record_time"]) for part in self._partitions]

    def topics(self, now: int) -> dict[str, TopicOffsets]:
        """Return the state of the topics once the events before `now` have been published."""
        first = dict.fromkeys(range(PARTITIONS), 0)
        return {
            topic: TopicOffsets(topic, PARTITIONS, first, {at: self._end(kind, at, now) for at in range(PARTITIONS)})
            for kind, topic in enumerate(TOPICS)
        }

    def checkpoint(self, number: int, now: int) -> pa.Table:
        """Write the events that a partition received until `now`, and return them."""
        lineage = Lineage(self.storage, number)
        base = lineage.newest() or new_partition(number, PARTITIONS)
        begin, end = np.searchsorted(self._arrivals[number], [base.committed_at, now])
        events = self._partitions[number].slice(begin, end - begin)
        topics = {
            kind: topic.model_copy(update={"next_offset": self._end(KINDS.index(kind), number, now)})
            for kind, topic in base.topics.items()
        }
        changes: dict[str, Any] = {"topics": topics}
        if len(events):
            segment = write_segment(self.storage, [events], FileOrigin("lake", number, base.seq + 1, "a", "1", {}))
            is_open = [each for each in base.segments if each.max_event_time >= now - _OPEN]
            newest = int(to_microseconds(events["event_time"]).max())
            changes |= {"segments": (*is_open, segment), "watermark": max(base.watermark or 0, newest)}
            self.storage.delete(*{each.name for each in base.segments} - {each.name for each in is_open})
        lineage.commit(base.successor("a", now, (), **changes))
        self.storage.delete(*(lineage.name(seq) for seq in lineage.seqs()[:-1]))
        return events

    def merge(self, number: int, now: int) -> None:
        """Put all open events of a partition into one segment, as closes do."""
        lineage = Lineage(self.storage, number)
        if (base := lineage.newest()) is not None:
            rows = self._partitions[number].slice(0, int(np.searchsorted(self._arrivals[number], base.committed_at)))
            merged = write_segment(self.storage, [rows], FileOrigin("lake", number, base.seq + 1, "b", "1", {}))
            lineage.commit(base.successor("b", now, (), segments=(merged,)))

    def manifests(self) -> list[Manifest]:
        """Return the newest manifest of each partition."""
        return [manifest for lineage in lineages(self.storage) if (manifest := lineage.newest()) is not None]

    def _end(self, kind: int, number: int, now: int) -> int:
        return int(np.searchsorted(self._logs[kind, number], now))
