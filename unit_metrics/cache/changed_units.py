"""Computes entries only for the units that have changed since the last readout, and takes all others from the store.

A unit's entries depend only on its rows, and on a few marks of these rows that change without any new record: the
scopes of a call, whether another unit has its request ID, and whether a row is in an outage or after `grows_until`.
So each unit has a *digest* of its marked rows, and is computed again if that differs. It does not matter why: a new or
a late record, a close that finds a duplicate, or a call that is no longer of the last day.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.formats.arrays import Booleans, Integers, expand_ranges, is_run_start
from sinks.formats.digests import digest_of
from unit_metrics.cache.store import ReadoutStore, StoreUnusable
from unit_metrics.cache.stored_rows import StoredPart
from unit_metrics.entries.computing import EntryComputer
from unit_metrics.entries.doubted_ids import find_reused_ids, with_reused_ids
from unit_metrics.kernel.arrays import hash_rows
from unit_metrics.kernel.spans import ALL_TIME, is_during
from unit_metrics.lake.hashing import Hashes
from unit_metrics.rows.chunks import CALLS_PER_CHUNK, has_unit, with_columns
from unit_metrics.rows.entry_query import EntryQuery
from unit_metrics.rows.unit_slice import UnitSlice

MAX_PENDING_UNITS: Final = 500_000
"""The digests of this many units take 16 MB while their chunks wait for the kernel."""


class UnitDigests(NamedTuple):
    """For each unit, in ascending order, the sum of the hashes of its rows, and their number."""

    units: Hashes
    digests: Integers
    sizes: Integers

    @classmethod
    def of(cls, units: Hashes, hashes: Integers) -> Self:
        """Add up rows, in which those of a unit are often consecutive."""
        if not len(units):
            return cls(units, hashes, hashes)
        starts = np.flatnonzero(is_run_start(units))
        digests, sizes = np.add.reduceat(hashes, starts), np.diff(starts, append=len(units))

        order = np.argsort(units[starts])
        units = units[starts[order]]
        starts = np.flatnonzero(is_run_start(units))
        return cls(units[starts], np.add.reduceat(digests[order], starts), np.add.reduceat(sizes[order], starts))

    def is_among(self, other: UnitDigests) -> Booleans:
        """Return which units have the same digest among other units."""
        if not len(other.units):
            return np.zeros(len(self.units), bool)
        rows = other.units.searchsorted(self.units).clip(max=len(other.units) - 1)
        return np.asarray((other.units[rows] == self.units) & (other.digests[rows] == self.digests))


class _Chunk(NamedTuple):
    """What has changed in a chunk."""

    key: str
    digests: UnitDigests
    changed: Hashes
    changed_rows: int
    reused_ids: Integers
    """A hash of the unit and the request key of each call whose request ID another unit of the chunk has too."""
    unchanged: Hashes
    earlier: pa.Table | None
    """The entries of the last readout, which are memory-mapped."""


@dataclass(frozen=True)
class ChangedUnits:
    """Updates the stored entries of a part of the snapshot."""

    store: ReadoutStore
    part: StoredPart
    """Its calls were converted `without_times`, so their column `scopes` only says whether they are eligible."""
    compute: EntryComputer

    def run(self, units: UnitSlice) -> Iterator[pa.Table]:
        """Yield the entries of each chunk. Raises StoreUnusable."""
        query = self.compute.query
        timeless = replace(self.compute, query=without_times(query))
        first_scope, *_ = query.scopes.values()
        start = [span.since for span in first_scope[:1]]  # comparisons with other starts need files of their own
        task = digest_of([self.part.identity, timeless, [*query.scopes], [*query.recounts], start])

        # The kernel takes 30 ms for any number of units, so the changes of several chunks are computed together.
        pending: list[_Chunk] = []
        for number in units.chunks:
            pending.append(self._compare(digest_of([task, units.chunk_count, number]), *units.limits_of(number)))
            is_enough_work = sum(chunk.changed_rows for chunk in pending) >= CALLS_PER_CHUNK
            is_large = sum(len(chunk.digests.units) for chunk in pending) >= MAX_PENDING_UNITS
            if is_enough_work or is_large or number == units.chunks[-1]:
                yield from self._update(pending)
                pending = []

    def _compare(self, key: str, lowest: np.uint64, highest: np.uint64) -> _Chunk:
        query = self.compute.query
        calls = self.part.calls.read_columns(lowest, highest)
        readings = self.part.readings.read_columns(lowest, highest)
        is_reused = find_reused_ids(calls["unit"], calls["request_key"], calls["marks"])
        reused_ids = np.unique(hash_rows(calls["unit"][is_reused], calls["request_key"][is_reused]))

        scopes = query.scopes_at(calls["time"]) * calls["scopes"]
        hashes = [_hash_marked(calls, query, scopes, is_reused), _hash_marked(readings, query)]
        digests = UnitDigests.of(np.concatenate([calls["unit"], readings["unit"]]), np.concatenate(hashes))

        is_changed = np.ones(len(digests.units), bool)
        earlier = None
        if stored := self.store.load(key):
            earlier_digests, earlier = stored
            is_changed = ~digests.is_among(earlier_digests)
        return _Chunk(
            key=key,
            digests=digests,
            changed=digests.units[is_changed],
            changed_rows=int(digests.sizes[is_changed].sum()),
            reused_ids=reused_ids,
            unchanged=digests.units[~is_changed],
            earlier=earlier,
        )

    def _update(self, chunks: Sequence[_Chunk]) -> Iterator[pa.Table]:
        changed = np.concatenate([chunk.changed for chunk in chunks])
        calls = self.part.calls.of_units(changed)
        scopes = self.compute.query.scopes_at(calls["time"].to_numpy()) * calls["scopes"].to_numpy()
        calls = with_columns(calls, scopes=scopes)
        if len(reused_ids := np.concatenate([chunk.reused_ids for chunk in chunks])):
            ids = hash_rows(calls["unit"].to_numpy(), calls["request_key"].to_numpy())
            calls = with_reused_ids(calls, np.isin(ids, reused_ids))
        computed = self.compute(calls, self.part.readings.of_units(changed))
        if not self.store.is_intact(self.part.keys):
            raise StoreUnusable

        for chunk in chunks:
            own = computed.filter(has_unit(computed, chunk.changed.view(np.int64))) if len(chunks) > 1 else computed
            tables = [own]
            if chunk.earlier is not None:
                tables.insert(0, chunk.earlier.filter(has_unit(chunk.earlier, chunk.unchanged.view(np.int64))))
            entries = _combine(tables)
            if not self.store.is_intact([chunk.key]):
                raise StoreUnusable
            self.store.save(chunk.key, [chunk.digests, entries])
            yield entries


def without_times(query: EntryQuery) -> EntryQuery:
    """Return a query without the fields that move with the newest call. They only matter as marks of rows."""
    return replace(query, scopes={"": [ALL_TIME]}, grows_until=ALL_TIME.until, outages={})


def _hash_marked(rows: dict[str, npt.NDArray[Any]], query: EntryQuery, *marks: npt.NDArray[Any]) -> Integers:
    """Return a hash of each row with the marks of its time, and with further marks of up to eight bits."""
    time = rows["time"]
    all_marks = [*marks, time < query.grows_until, *(is_during(spans, time) for spans in query.outages.values())]
    words = np.zeros((len(all_marks) // 8 + 1, len(time), 8), np.uint8)
    for number, mark in enumerate(all_marks):
        words[number // 8, :, number % 8] = mark
    return hash_rows(rows["hash"], *words.view(np.int64)[:, :, 0])


def _combine(tables: Sequence[pa.Table]) -> pa.Table:
    """Concatenate entries, and drop the values of lists that no entry has any more."""
    entries = pa.concat_tables(tables, promote_options="default").combine_chunks()
    for index, field in enumerate(entries.schema):
        if pa.types.is_list_view(field.type):
            lists = entries[index].combine_chunks()
            sizes = lists.sizes.to_numpy()
            values = lists.values.take(expand_ranges(lists.offsets.to_numpy(), sizes))
            starts = np.cumsum(sizes, dtype=np.int32) - sizes
            packed = pa.ListViewArray.from_arrays(starts, sizes, values, mask=lists.is_null())
            entries = entries.set_column(index, field, packed)
    return entries
