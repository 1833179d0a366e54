"""Decides which rows are copies of one event, for readouts and rollback rules."""

from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Booleans, Integers


def find_duplicates(
    key: npt.NDArray[np.integer],
    time: Integers,
    order: Callable[[Integers], Sequence[npt.NDArray[np.integer]]],
    within: int | Integers,
) -> Booleans:
    """Return which rows are duplicates: every row but the first among rows with the same hash in `key`.

    `order` returns the sort columns for the given rows. As in the join, two consecutive rows that are at least `within`
    µs apart are separate events.
    """
    rows = _find_suspects(key.view(np.uint64))
    rows = rows[np.lexsort([*reversed(order(rows)), key[rows]])]
    earlier = rows[:-1]
    later = rows[1:]
    is_near = np.abs(time[later] - time[earlier]) < np.broadcast_to(within, len(key))[earlier]

    is_duplicate = np.zeros(len(key), bool)
    is_duplicate[later] = is_near & (key[later] == key[earlier])
    return is_duplicate


def _find_suspects(hashes: npt.NDArray[np.uint64]) -> Integers:
    """Return the rows whose hash may equal another row's hash. This takes a sixth of the time of sorting."""
    suspects = np.arange(len(hashes))
    for shift in (0, 20, 40):  # each round keeps the rows that also collide in the next bits of the hash
        slots = (hashes >> shift).view(np.int64) & (1 << (2 * len(hashes)).bit_length()) - 1
        shared = np.flatnonzero((np.bincount(slots) > 1).take(slots))
        suspects = suspects.take(shared)
        hashes = hashes.take(shared)
    return suspects
