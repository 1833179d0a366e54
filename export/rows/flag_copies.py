"""Finds the copies that several flags have of one attempt. Pure."""

from collections.abc import Callable

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import DictionaryColumn, Integers, is_run_start, list_offsets, map_entries
from unit_metrics.kernel.arrays import hash_rows, latest_marked_row, number_hashes
from unit_metrics.kernel.calls import NO_KEY


def number_copies(
    time: Integers, flag: Integers, read_units: Callable[[], Integers], event: Integers, request: Integers
) -> Integers:
    """Return a number from 0 for each attempt, which its copies share. All but `time` are hashes, or 0 if absent.

    Copies have the same time, and the same event ID or request ID. Their units may differ, as a user and a session do.
    Attempts of one flag are never copies. If a flag has several with one time and ID, as parallel calls are, the first
    of them is a copy of each other flag's first, and so on.
    """
    if not len(flag) or (flag == flag[0]).all():
        return np.arange(len(time))

    same_event = number_hashes(hash_rows(time, np.where(event != 0, event, np.arange(len(time)))))
    request_of_event = np.full(len(time), np.iinfo(np.int64).min)
    np.maximum.at(request_of_event, same_event[request != NO_KEY], request[request != NO_KEY])
    has_request = np.bincount(same_event, request != NO_KEY)[same_event] > 0
    key = number_hashes(hash_rows(time, np.where(has_request, request_of_event[same_event], same_event)))

    in_flag = number_hashes(hash_rows(key, flag))
    rows = np.flatnonzero(np.bincount(in_flag)[in_flag] > 1)
    if not len(rows):
        return key

    # Attempts that certainly have a copy come first, so that they meet it.
    unit = read_units()
    same_unit = number_hashes(hash_rows(key, unit))
    sizes = [-np.bincount(same)[same[rows]] for same in (same_event, same_unit)]
    rows = rows[np.lexsort([event[rows], unit[rows], *sizes[::-1], in_flag[rows]])]
    rank = np.zeros(len(time), np.int64)
    rank[rows] = np.arange(len(rows)) - latest_marked_row(is_run_start(in_flag[rows]))
    return number_hashes(hash_rows(key, rank))


def unite_maps(maps: pa.ChunkedArray, number: Integers, count: int) -> pa.MapArray:
    """Return a map for each number, with the first value that its rows have of each key. `number` is ascending."""
    keys, values, row = map_entries(maps)
    names = DictionaryColumn.encode(keys)
    _, kept = np.unique(number[row] * len(names.values) + names.codes, return_index=True)
    kept.sort()
    return pa.MapArray.from_arrays(list_offsets(number[row[kept]], count), keys.take(kept), values.take(kept))
