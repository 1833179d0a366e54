"""Decides which rows are copies of one event, for readouts and rollback rules."""

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from contracts.durations import Duration
from sinks.formats.arrays import Booleans, Integers, equals_neighbour

OFFSET_BITS: Final = 48
"""More bits than any offset has. Records arrived in the order of `generation << OFFSET_BITS | offset`."""


def find_duplicates(
    key: npt.NDArray[np.integer],
    time: Integers,
    order: Callable[[Integers], Sequence[npt.NDArray[np.integer]]],
    within: Duration | Integers,
) -> Booleans:
    """Return which rows are duplicates: every row but the first among rows with the same hash in `key`.

    `order` returns the sort columns for the given rows. As in the join, two consecutive rows that are at least `within`
    µs apart are separate events.
    """
    rows = find_repeated(key)
    rows = rows[np.lexsort([*reversed(order(rows)), key[rows]])]
    earlier = rows[:-1]
    later = rows[1:]
    is_near = np.abs(time[later] - time[earlier]) < np.broadcast_to(within, len(key))[earlier]

    is_duplicate = np.zeros(len(key), bool)
    is_duplicate[later] = is_near & (key[later] == key[earlier])
    return is_duplicate


def rank_versions(versions: npt.NDArray[np.float64]) -> Integers:
    """Return positive integers in the order of the events' versions, and 0 for NaN, which means no version.

    A version may have a fraction, as a time in seconds does. The bits of non-negative doubles sort like their values.
    """
    bits = np.where(versions > 0, versions, 0.0).view(np.int64)
    return np.where(np.isnan(versions), 0, bits + 1)


def find_repeated(hashes: npt.NDArray[np.integer]) -> Integers:
    """Return the rows whose hash may equal another row's hash, in ascending order.

    Each row's number replaces the last bits of its hash, because `sort` takes a third of the time of `argsort`.
    """
    bits = len(hashes).bit_length()
    numbered = np.sort(hashes.view(np.uint64) >> bits << bits | np.arange(len(hashes), dtype=np.uint64))
    return np.sort(numbered[equals_neighbour(numbered >> bits)] & (1 << bits) - 1).astype(np.int64)
