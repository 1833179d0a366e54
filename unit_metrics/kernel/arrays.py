"""Types and functions for the arrays of all layers."""

from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import Instant
from contracts.wire.partitioners import unit_hashes
from sinks.formats.arrays import Booleans, Integers, as_array, expand_ranges, to_mask

Floats = npt.NDArray[np.float64]

NEVER: Final = 2**62
"""An infinitely late time or long duration, in µs."""

_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)  # the multiplier of Fibonacci hashing


def hash_rows(*columns: npt.NDArray[np.integer] | Floats) -> Integers:
    """Return a hash of each row. All columns must have 64 bits."""
    mixed = np.zeros(len(columns[0]), np.uint64)
    for column in columns:
        mixed ^= column.view(np.uint64)
        mixed *= _MIXER
        mixed ^= mixed >> np.uint64(32)
    return (mixed * _MIXER).view(np.int64)


def hash_texts(texts: pa.ChunkedArray | pa.Array) -> Integers:
    """Return a hash of each text; 0 for null."""
    array = as_array(texts)
    if array.null_count == len(array):
        return np.zeros(len(array), np.int64)
    if pa.types.is_dictionary(array.type):
        hashes = hash_texts(array.dictionary).take(array.indices.fill_null(0).to_numpy())
    else:
        hashes = unit_hashes(array).view(np.int64)
    return np.asarray(np.where(array.is_valid(), hashes, 0) if array.null_count else hashes)


def find_hashes(wanted: Integers, hashes: Integers) -> Integers:
    """Return the first row of `hashes` that has each wanted hash, or -1. `hashes` must not be empty.

    A table with one row per slot finds most hashes in a fraction of the time of Arrow's `index_in`.
    """
    slot_bits = len(hashes).bit_length() + 1
    slots = hashes >> 64 - slot_bits  # a negative slot counts from the end
    own_rows = np.arange(len(hashes), dtype=np.int32)
    row_in_slot = np.zeros(1 << slot_bits, np.int32)
    row_in_slot[slots[::-1]] = own_rows[::-1]  # the last assignment to an element stays
    rows: Integers = row_in_slot[wanted >> 64 - slot_bits].astype(np.int64)

    missed = np.flatnonzero(hashes.take(rows) != wanted)
    displaced = np.flatnonzero(row_in_slot[slots] != own_rows)
    among_displaced = pc.index_in(wanted[missed], pa.array(hashes[displaced]))
    rows[missed] = pa.array(displaced).take(among_displaced).fill_null(-1).to_numpy()
    return rows


def number_hashes(hashes: Integers) -> Integers:
    """Return a number from 0 for each hash, in order of first appearance. Equal hashes get equal numbers."""
    return np.asarray(pa.array(hashes).dictionary_encode().indices, np.int64)


def is_set(column: pa.ChunkedArray | pa.Array) -> Booleans:
    """Return a column of booleans, with false for null."""
    array = as_array(column)
    return to_mask(array) & to_mask(array.is_valid()) if array.null_count else to_mask(array)


def order_by_unit(unit: Integers, time: Integers) -> Integers:
    """Return the rows in order of unit and time. Two plain sorts take a fifth of the time of `lexsort`."""
    by_time = np.argsort(time)
    bits = len(time).bit_length()
    ranked = np.sort(unit.take(by_time) << bits | np.arange(len(time)))
    return by_time.take(ranked & (1 << bits) - 1)


def unit_time_keys(unit: Integers, time: Integers | Instant) -> npt.NDArray[np.complex128]:
    """Return keys that sort by unit and time.

    Complex numbers sort by their real part first, and represent times in µs exactly.
    """
    keys = np.empty(len(unit), np.complex128)
    keys.real = unit
    keys.imag = time
    return keys


def latest_marked_row(is_marked: Booleans) -> Integers:
    """Return for each row the last marked row up to it, or 0. With `is_run_start`, that is the first row of its run."""
    return np.maximum.accumulate(np.arange(len(is_marked)) * is_marked)


def list_ranges(start: Integers, length: Integers) -> tuple[Integers, Integers]:
    """List all rows in the given ranges: return the index of each row's range, and the row."""
    return np.repeat(np.arange(len(start)), length), expand_ranges(start, length)


def min_by_group(values: npt.NDArray[np.integer], groups: Integers, count: int) -> npt.NDArray[Any]:
    """Return the minimum of each group; the largest value of the type for an empty group."""
    minima = np.full(count, np.iinfo(values.dtype).max, values.dtype)
    np.minimum.at(minima, groups, values)
    return minima


def max_by_group(values: Floats, groups: Integers, count: int) -> Floats:
    """Return the highest value of each of `count` groups; NaN for a group without values."""
    maxima = np.full(count, np.nan)
    np.fmax.at(maxima, groups, values)
    return maxima


def sum_by_group(values: Floats, groups: Integers, count: int) -> Floats:
    """Return the sum of each of `count` groups, without its NaNs; NaN for a group without values."""
    is_known = ~np.isnan(values)
    known_groups = groups[is_known]
    sums = np.bincount(known_groups, values[is_known], count)
    return np.where(np.bincount(known_groups, minlength=count) > 0, sums, np.nan)
