"""Matches corrections with their originals, before duplicates are dropped. `lake/corrections.sql` does so in SQL.

A unit's outcomes with the same name and ID share a *subject*. The outcomes with the lowest version are *originals*, and
the others are *corrections*. A correction replaces the latest original up to its own time, and takes that time.

A subject can have different originals if its ID is absent, or is a number in `event_id`, such as a concert's. A
correction then matches the one original with the same time. With a number, it also matches if there is only one
original. Otherwise the correction is *unmatched*, and does not count.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Duration
from contracts.wire.markers import MIN_TIME_VERSION, OWN_TIME_MARKERS
from contracts.wire.numeric_ids import CONTENT_SUFFIX
from sinks.formats.arrays import Booleans, Integers, as_array, is_run_start, map_lookup
from unit_metrics.kernel.arrays import Floats, hash_rows, hash_texts, is_set, min_by_group, unit_time_keys
from unit_metrics.kernel.duplicates import HashTexts, rank_versions

_HAS_ID: Final = 1
"""The last bit of a subject, which is set if its outcomes have an ID."""
_RANK_OF_ONE, RANK_OF_TIMES = rank_versions(np.array([1, MIN_TIME_VERSION]))


class Corrected(NamedTuple):
    """The result of `Versions.correct`, with an element for each outcome."""

    copy: Integers
    time: Integers
    """A correction takes `copy` and `time` from its original, or from the nearest original if it is unmatched."""
    is_correction: Booleans
    is_replaced: Booleans
    is_unmatched: Booleans

    @property
    def counts(self) -> Booleans:
        return ~self.is_replaced & ~self.is_unmatched


class Versions(NamedTuple):
    """Outcomes with their copies and corrections."""

    subject: Integers
    """From `hash_subjects`; 0 for a row that can neither correct nor be corrected."""
    version: Integers
    """From `rank_versions`."""
    copy: Integers
    """Equal for the retries of a record."""
    time: Integers
    has_flag: Booleans

    def correct(self, within: Duration) -> Corrected:
        """Apply the corrections. Copies of an original that are at least `within` µs apart are separate events."""
        takes_part = np.not_equal(self.subject, 0)
        versioned_subjects = pa.array(self.subject[takes_part & (self.version > 0)])
        rows = np.flatnonzero(is_set(pc.is_in(self.subject, versioned_subjects)))

        result = Corrected(self.copy.copy(), self.time.copy(), *np.zeros((3, len(takes_part)), bool))
        if len(rows):
            changes = _correct(Versions._make(column[rows] for column in self), within)
            for column, changed in zip(result, changes, strict=True):
                column[rows] = changed
        return result


def hash_subjects(
    event_ids: pa.Array | pa.ChunkedArray,
    scope: Integers,
    hash_ids: HashTexts = hash_texts,
) -> Integers:
    """Return the subject of each outcome. `scope` is a hash of its unit and name, and of whether it has a flag."""
    ids = as_array(event_ids.cast(pa.string()))
    *_, characters = ids.buffers()
    if characters is not None and b"~" in characters.to_pybytes():  # far faster than a search of each ID
        ids = pc.replace_substring_regex(ids, CONTENT_SUFFIX, "")
    return hash_rows(hash_ids(ids).view(np.int64), scope) & ~_HAS_ID | is_set(ids.is_valid())


def has_event_id(subjects: Integers) -> Booleans:
    return subjects & _HAS_ID > 0


def read_marker(events: pa.Table, marker: str) -> Floats:
    """Return a marker among each event's values; NaN if the event lacks it."""
    return np.asarray(map_lookup(events["values"], marker), np.float64)


def has_own_time(read: Callable[[str], Floats]) -> Booleans:
    """Return which outcomes keep their own time, such as changes of a database row. They are no corrections."""
    return np.asarray(np.logical_or.reduce([~np.isnan(read(marker)) for marker in OWN_TIME_MARKERS]))


def _correct(rows: Versions, within: Duration) -> Corrected:
    count = len(rows.time)
    _, subject = np.unique(rows.subject, return_inverse=True)
    has_id = has_event_id(rows.subject)
    wanted = unit_time_keys(subject, rows.time)
    _, subject_and_time = np.unique(wanted, return_inverse=True)
    is_correction = _find_corrections(rows.version, subject, subject_and_time, has_id)

    originals = np.flatnonzero(~is_correction)
    originals = originals[np.lexsort([rows.copy[originals], rows.time[originals], subject[originals]])]
    keys = unit_time_keys(subject[originals], rows.time[originals])
    first = np.searchsorted(subject[originals], subject)
    nearest_key = keys[np.maximum(np.searchsorted(keys, wanted, side="right") - 1, first)]
    nearest = np.searchsorted(keys, nearest_key, side="right") - 1

    # The candidates are the originals of the same time, or else all up to the nearest. They must be copies of one.
    has_same_time = nearest_key == wanted
    first_candidate = np.where(has_same_time, np.searchsorted(keys, wanted), first)
    run_of_copies = np.cumsum(is_run_start(rows.copy[originals]))
    is_certain = (run_of_copies[first_candidate] == run_of_copies[nearest]) & (has_id | has_same_time)
    is_unmatched = is_correction & ~is_certain

    original = np.where(is_correction, originals[nearest], np.arange(count))
    event = _find_earliest_copies(rows, originals, within)[original]
    highest = -min_by_group(-rows.version[~is_unmatched], event[~is_unmatched], count)[event]
    # Without a flag, the last copy of a version counts, so it needs the first copy's time too.
    is_moved = is_correction | (~rows.has_flag & (rows.version > 0))
    return Corrected(
        copy=rows.copy[event],
        time=np.where(is_moved, rows.time[event], rows.time),
        is_correction=is_correction,
        is_replaced=(rows.version < highest) & ~is_unmatched,
        is_unmatched=is_unmatched,
    )


def _find_corrections(version: Integers, subject: Integers, subject_and_time: Integers, has_id: Booleans) -> Booleans:
    """Return which rows are corrections.

    Without IDs, a service may send the current time or a running number as the version of every outcome. So a higher
    version corrects only if the versions start at 1 or below, or if an outcome of the same time has a lower counter.
    """
    lowest = min_by_group(version, subject, len(version))[subject]
    follows_first = (version > lowest) & (has_id | (lowest <= _RANK_OF_ONE))

    lowest_at_time = min_by_group(version, subject_and_time, len(version))[subject_and_time]
    follows_counter = (version > lowest_at_time) & (lowest_at_time < RANK_OF_TIMES)
    return np.asarray(follows_first | follows_counter)


def _find_earliest_copies(rows: Versions, originals: Integers, within: Duration) -> Integers:
    """Return an array that maps each original's row to the row of its earliest copy."""
    order = originals[np.lexsort([rows.time[originals], rows.copy[originals], rows.subject[originals]])]
    follows_gap = np.diff(rows.time[order], prepend=0) >= within
    starts_event = is_run_start(rows.subject[order], rows.copy[order]) | follows_gap

    earliest = np.zeros(len(rows.time), np.int64)
    earliest[order] = order[starts_event][np.cumsum(starts_event) - 1]
    return earliest
