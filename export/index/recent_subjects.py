"""Keeps the subjects of a shard's recent days sorted in temporary files, so that a round looks up only new subjects."""

import shutil
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple
from uuid import uuid4

import numpy as np

from export.index.record_hashes import Hashes, Records
from export.index.subjects import (
    ENTRY,
    HOUR_BITS,
    SUFFIX_BITS,
    Entries,
    ReadHours,
    find_shared,
    hours_near,
    join_entries,
    keys_of,
    prefixes_of,
    select_entries,
    with_calls,
)
from sinks.formats.arrays import Integers, expand_ranges, is_in_sorted, is_run_start
from sinks.storage.temporary import process_directory, translate_temporary_file_errors

KEYS_PER_RUN: Final = 8_000_000
"""Runs are merged up to this size, which is 64 MB."""

_GROWTH: Final = 4
"""A new run is merged with the previous run, unless the previous run is over this many times as large."""

_SPAN: Final = 2 ** (HOUR_BITS - 1)
"""How many hours `RecentSubjects` covers. Hours wrap around in keys, so a key beyond this span has expired."""


class _Run(NamedTuple):
    """A file of sorted keys."""

    path: Path
    size: int
    last_hour: int


class RecentSubjects:
    """Finds the same entries as `scan_for_entries`, but reads only the hours that have changed, or that get new links.

    The keys of recent days are in a few sorted runs, as in a log-structured merge tree. Two more files have the shared
    keys and their entries. A deleted record's key stays until its hour expires. That causes extra reads, but no wrong
    link.
    """

    def __init__(self) -> None:
        self._directory = process_directory() / f"subjects-{uuid4().hex}"
        weakref.finalize(self, shutil.rmtree, self._directory, ignore_errors=True)
        self._first_hour = 0
        self.clear()

    def clear(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)
        self._runs: list[_Run] = []
        self._sums: dict[int, int] = {}
        """The sum of each hour's contents when its keys and entries were stored; -1 if its entries are outdated."""

    def expire(self, first_hour: int) -> None:
        """Drop the sums and runs of the hours before `first_hour`."""
        self._first_hour = max(self._first_hour, first_hour)
        self._sums = {hour: total for hour, total in self._sums.items() if hour >= self._first_hour}
        for run in [run for run in self._runs if run.last_hour < self._first_hour]:
            self._runs.remove(run)
            run.path.unlink(missing_ok=True)

    @property
    def is_empty(self) -> bool:
        return not self._runs

    def covers(self, hours: Collection[int]) -> bool:
        return self._first_hour <= min(hours) and max(hours) < self._first_hour + _SPAN

    def entries(self, sums: Mapping[int, int], read: ReadHours) -> Entries:
        """Return the entries of whole days. `sums` has the content hashes' sum for each hour; 0 for an empty hour."""
        paths = [self._directory / "shared", self._directory / "entries"]
        if not all(path.exists() for path in (*paths, *(run.path for run in self._runs))):  # some systems clean TMPDIR
            self.clear()
            self._write(paths[0], np.empty(0, np.uint64))
            self._write(paths[1], np.empty(0, ENTRY))

        changed = {hour for hour, total in sums.items() if total != self._sums.get(hour, 0)}
        for keys in _sorted_batches(read(changed)):
            self._add(keys, paths[0])

        # Besides the changed hours, these are the hours with a newly shared subject.
        stale = {hour for hour, total in sums.items() if total != self._sums.get(hour, 0)}
        entries = np.fromfile(paths[1], ENTRY)
        if stale:
            prefixes = prefixes_of(np.fromfile(paths[0], np.uint64))
            kept = entries[(entries["hour"] >= self._first_hour) & ~np.isin(entries["hour"], [*stale])]
            entries = with_calls(join_entries([kept, select_entries(prefixes, stale, read)]), hours_near(stale), read)
            self._write(paths[1], entries)
            self._sums |= {hour: sums[hour] for hour in stale}
        return entries[np.isin(entries["hour"], [*sums])]

    def _add(self, keys: Hashes, shared_path: Path) -> None:
        """Store the sorted keys that are new. Mark an hour as outdated if one of its subjects becomes shared."""
        first_hour = self._hours_of(keys).min()
        for run in reversed(self._runs):
            if run.last_hour >= first_hour:
                keys = keys[~is_in_sorted(keys, _open(run))]
        if not len(keys):
            return

        related = self._unexpired(np.concatenate([keys, *(_with_prefixes_of(_open(run), keys) for run in self._runs)]))
        shared = np.fromfile(shared_path, np.uint64)
        newly_shared = np.setdiff1d(related[find_shared(related)], shared, assume_unique=True)
        if len(newly_shared):
            self._sums |= dict.fromkeys(np.unique(self._hours_of(newly_shared)).tolist(), -1)
            self._write(shared_path, self._unexpired(np.concatenate([shared, newly_shared])))

        merged = []
        for run in reversed(self._runs):
            if run.size > _GROWTH * len(keys) or run.size + len(keys) > KEYS_PER_RUN:
                break
            keys = self._unexpired(np.concatenate([_open(run), keys]))
            merged.append(run)
        new = _Run(self._directory / uuid4().hex, len(keys), int(self._hours_of(keys).max()))
        self._write(new.path, keys)
        self._runs = [*(run for run in self._runs if run not in merged), new]
        for run in merged:
            run.path.unlink()

    def _hours_of(self, keys: Hashes) -> Integers:
        return (keys.view(np.int64) - self._first_hour & 2**HOUR_BITS - 1) + self._first_hour

    def _unexpired(self, keys: Hashes) -> Hashes:
        """Drop the expired keys, and sort the rest. This is fast only if `keys` consists of a few sorted pieces."""
        unexpired: Hashes = keys[self._hours_of(keys) < self._first_hour + _SPAN]
        return np.sort(unexpired, kind="stable")

    def _write(self, path: Path, array: np.ndarray) -> None:
        with translate_temporary_file_errors():
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            draft = path.with_suffix(".draft")
            draft.write_bytes(array.data)
            draft.replace(path)


def _open(run: _Run) -> Hashes:
    return np.asarray(np.memmap(run.path, np.uint64, "r"))


def _sorted_batches(pieces: Iterable[Records]) -> Iterator[Hashes]:
    """Yield the records' distinct keys, in sorted batches of about `KEYS_PER_RUN`."""
    stored = bytearray()
    for records in pieces:
        stored.extend(keys_of(records).data)
        if len(stored) >= 8 * KEYS_PER_RUN:
            yield _distinct(stored)
            stored = bytearray()
    if stored:
        yield _distinct(stored)


def _distinct(stored: bytearray) -> Hashes:
    keys = np.frombuffer(stored, np.uint64)
    keys.sort()
    return keys[is_run_start(keys)]


def _with_prefixes_of(stored: Hashes, keys: Hashes) -> Hashes:
    """Return the `stored` keys that share their prefix with any of `keys`. Both arrays must be sorted."""
    lowest = prefixes_of(keys) << np.uint64(SUFFIX_BITS)
    lowest = lowest[is_run_start(lowest)]
    starts = stored.searchsorted(lowest)
    is_found = prefixes_of(stored.take(starts, mode="clip")) == prefixes_of(lowest)
    starts = starts[is_found]
    counts = stored.searchsorted(lowest[is_found] | 2**SUFFIX_BITS - 1, "right") - starts
    return stored[expand_ranges(starts, counts)]
