"""Finds the events that were dropped as duplicates because of their ID, although they are different events."""

from typing import NamedTuple

import numpy as np

from contracts.durations import Duration
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import NEVER, hash_rows
from unit_metrics.kernel.grouping import MAX_PAUSE


class EventCopies(NamedTuple):
    """Rows that share their ID with another row. All columns but `time` and `is_duplicate` are hashes."""

    key: Integers
    """Equal for the rows that count as one event."""
    time: Integers
    checksum: Integers
    """Of the record's bytes."""
    content: Integers
    """Of what the event reports, without its time."""
    is_duplicate: Booleans

    def find_different(self) -> Booleans:
        """Mark the dropped rows that are no true copies of a kept row, one row for each such event.

        A true copy has the same bytes, even if it has no timestamp and is sent again days later. Or it has the same
        content within five seconds, as when an import writes it again, or a retry takes a new timestamp.
        """
        return self._find_new(self.checksum, NEVER) & self._find_new(self.content, MAX_PAUSE)

    def _find_new(self, trait: Integers, within: Duration) -> Booleans:
        """Group rows by key and trait, split at gaps over `within`. Mark the first row of each fully dropped group."""
        keys = hash_rows(self.key, trait)
        order = np.lexsort([self.checksum, self.time, keys])
        time = self.time[order]
        starts_group = is_run_start(keys[order]) | (np.diff(time, prepend=time[:1]) > within)
        group = np.cumsum(starts_group) - 1

        is_new = np.zeros(len(order), bool)
        is_new[order] = starts_group & (np.bincount(group, ~self.is_duplicate[order])[group] == 0)
        return is_new
