"""Finds the subjects that records of several hours share, and selects these records.

A *key* has the first 48 bits of a subject, which are its *prefix*, then `CANNOT_LINK`, and the last 15 bits of an hour.
If two subjects share a prefix, extra records are read, and then filtered out.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

from export.index.record_hashes import (
    CANNOT_LINK,
    HOURS_PER_DAY,
    IS_SURE_ATTEMPT,
    MARK_BITS,
    Hashes,
    Records,
    SubjectKind,
)
from sinks.formats.arrays import Booleans, Integers, equals_neighbour, is_in_sorted, is_run_start

HOUR_BITS: Final = 15
SUFFIX_BITS: Final = 16

NEAR_HOURS: Final = 2
"""An attempt's entry changes if its unit's calls change within this many hours of it, on the same day."""

ENTRY: Final = np.dtype(
    [("subject", "<u8"), ("hour", "<u4"), ("content", "<u4"), ("unit", "<u4"), ("calls", "<u8"), ("is_sure", "?")]
)
"""An *entry*: one record's occurrence of a subject that several hours share.

For an attempt, `calls` adds up the content hashes of its unit's nearby calls, including its outcomes. `is_sure` is true
if the attempt has a request ID and certainly counts. Its request then begins in this hour or earlier.
"""

Entries = npt.NDArray[np.void]

ReadHours = Callable[[Collection[int]], Iterable[Records]]
"""Yields the records of some hours."""


def keys_of(records: Records) -> Hashes:
    """Return a key for each subject of some records."""
    subjects, rows = _flatten(records)
    suffixes = (subjects & CANNOT_LINK) << HOUR_BITS | records.hour[rows] % 2**HOUR_BITS
    return np.asarray(subjects >> SUFFIX_BITS << SUFFIX_BITS | suffixes)


def prefixes_of(hashes: Hashes) -> Hashes:
    """Return the prefix of each key or subject."""
    return hashes >> np.uint64(SUFFIX_BITS)


def find_shared(keys: Hashes) -> Booleans:
    """Return which keys have a subject that links several hours. The keys must be sorted."""
    is_first = is_run_start(prefixes_of(keys))
    suffixes = keys.astype(np.uint16)
    can_link = suffixes[is_first] >> HOUR_BITS == 0  # among the keys of a subject, those that can link come first
    is_shared = can_link & (suffixes[is_first] != suffixes[np.roll(is_first, -1)])
    return np.repeat(is_shared, np.diff(np.flatnonzero(is_first), append=len(keys)))


def scan_for_entries(own: Collection[int], others: Collection[int], read: ReadHours) -> Entries:
    """Return the entries whose subjects the `own` hours share with each other, or with `others`.

    It reads all these hours, but its memory grows only with the records of the `own` hours, and with the entries.
    """
    stored = bytearray()  # grows and is sorted in place
    for records in read(own):
        stored.extend(keys_of(records).data)
    keys = np.frombuffer(stored, np.uint64)
    keys.sort()

    shared = [prefixes_of(keys[find_shared(keys)])]
    keys >>= HOUR_BITS
    own_subjects = _HashSet(keys)  # each prefix, followed by `CANNOT_LINK`
    hours = {*own}
    for records in read(others):
        subjects, rows = _flatten(records)
        as_linking = prefixes_of(subjects) << 1
        is_shared = own_subjects.contains(as_linking)
        is_shared |= (subjects & CANNOT_LINK == 0) & own_subjects.contains(as_linking | CANNOT_LINK)
        shared.append(prefixes_of(subjects[is_shared]))
        hours.update(np.unique(records.hour[rows[is_shared]]).tolist())

    entries = select_entries(np.unique(np.concatenate(shared)), hours, read)
    return with_calls(entries, hours, read)


def select_entries(prefixes: Hashes, hours: Collection[int], read: ReadHours) -> Entries:
    """Return the entries in `hours` that have one of the sorted prefixes. `calls` and `is_sure` stay unset."""
    wanted = _HashSet(prefixes)
    pieces = []
    for records in read(hours) if len(prefixes) else ():
        positions = np.flatnonzero(wanted.contains(prefixes_of(records.subjects.ravel())))
        piece = np.zeros(len(positions), ENTRY)
        piece["subject"] = records.subjects.ravel()[positions]
        for name in ("hour", "content", "unit"):
            piece[name] = getattr(records, name)[positions // records.subjects.shape[1]]
        pieces.append(piece)
    return join_entries(pieces)


def with_calls(entries: Entries, hours: Collection[int], read: ReadHours) -> Entries:
    """Return the entries with `calls` and `is_sure` computed anew for the attempts of some hours."""
    is_attempt = (entries["subject"] >> 1 & 3 == SubjectKind.REQUEST) & np.isin(entries["hour"], [*hours])
    attempts = entries[is_attempt]
    if not len(attempts):
        return entries

    units = _HashSet(np.unique(attempts["unit"] >> 1).astype(np.uint64))
    pieces = read(hours_near(np.unique(attempts["hour"]).tolist()))
    calls = Records.concatenate(records.at(units.contains(records.unit >> 1)) for records in pieces)

    # Sorted by unit and hour, the calls near an attempt are one range.
    places = _places(calls.unit, calls.hour)
    order = np.argsort(places)
    sums = np.cumsum(np.append(np.uint64(0), calls.content[order] >> MARK_BITS << MARK_BITS), dtype=np.uint64)
    hour = attempts["hour"].astype(np.int64)
    day_start = hour - hour % HOURS_PER_DAY
    first = np.maximum(hour - NEAR_HOURS, day_start)
    end = np.minimum(hour + NEAR_HOURS + 1, day_start + HOURS_PER_DAY)
    starts, ends = (places[order].searchsorted(_places(attempts["unit"], limit)) for limit in (first, end))

    entries = entries.copy()
    entries["calls"][is_attempt] = sums[ends] - sums[starts]
    is_doubtful = np.isin(attempts["subject"] + attempts["hour"], _doubtful_attempts(calls))
    entries["is_sure"][is_attempt] = (attempts["unit"] & IS_SURE_ATTEMPT > 0) & ~is_doubtful
    return entries


def hours_near(hours: Iterable[int]) -> set[int]:
    """Return the hours within `NEAR_HOURS` of the given hours, on the same day."""
    return {
        near
        for hour in hours
        for near in range(hour - NEAR_HOURS, hour + NEAR_HOURS + 1)
        if near // HOURS_PER_DAY == hour // HOURS_PER_DAY
    }


def join_entries(pieces: Iterable[Entries]) -> Entries:
    return np.frombuffer(b"".join(piece.tobytes() for piece in pieces), ENTRY)


class _HashSet:
    """Sorted hashes, with a filter on their last bits that is far faster than a search."""

    def __init__(self, hashes: Hashes) -> None:
        self._hashes = hashes
        self._mask = 2 ** max(len(hashes).bit_length() + 3, 18) - 1
        self._may_have = np.zeros(self._mask + 1, bool)
        self._may_have[(hashes & self._mask).view(np.int64)] = True

    def contains(self, hashes: npt.NDArray[np.integer]) -> Booleans:
        is_found: Booleans = self._may_have.take(hashes.astype(np.int64) & self._mask)
        candidates = hashes[is_found].astype(np.uint64)
        is_found[is_found] = is_in_sorted(candidates, self._hashes)
        return is_found


def _doubtful_attempts(calls: Records) -> Hashes:
    """Find attempts that may be dropped as copies of another request's attempt. Return request subject plus hour."""
    with_id = calls.at(calls.subjects[:, 0] & CANNOT_LINK == 0)
    copies, _, requests, _ = with_id.subjects.T + with_id.hour
    pairs = np.unique(np.column_stack([copies, requests]), axis=0)
    return np.asarray(pairs[equals_neighbour(pairs[:, 0]), 1])


def _places(units: npt.NDArray[np.uint32], hours: npt.NDArray[np.integer]) -> Integers:
    return (units >> 1).astype(np.int64) << 32 | hours.astype(np.int64)


def _flatten(records: Records) -> tuple[Hashes, Integers]:
    """Return all subjects of some records, each with the row of its record."""
    positions = np.flatnonzero(records.subjects)
    return records.subjects.ravel()[positions], positions // records.subjects.shape[1]
