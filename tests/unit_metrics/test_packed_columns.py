"""Packing a column makes it smaller, and changes no value."""

import pickle

import numpy as np
import pyarrow as pa
import pytest

from unit_metrics.entries.packed_columns import pack, unpack

ROWS = 3_000

BYTES_PER_ROW = [
    ([7, 7], np.int32, 0),
    ([0, 255], np.int32, 1),
    ([0, 256], np.int32, 2),
    ([1, 65_535], np.float64, 2),
    ([1, 65_536], np.float64, 4),
    ([1, 2**32 - 1], np.float64, 4),
    ([1, 2**32 + 1], np.float64, 8),
    ([-1, 1], np.int32, 4),
    ([-1, 1], np.float64, 4),
    ([0.5, np.nan, -np.inf, np.inf], np.float64, 4),
    ([1, np.nan], np.float64, 4),
    ([0.1, 1], np.float64, 8),
    ([1e300, 1], np.float64, 8),
    ([1, 2**64 - 1], np.uint64, 8),
    ([True, False], np.bool_, 1),
]


@pytest.mark.parametrize(("values", "dtype", "size"), BYTES_PER_ROW)
def test_numbers_take_the_smallest_type_that_holds_them(values, dtype, size):
    numbers = np.resize(np.array(values, dtype), ROWS)
    order = np.random.default_rng(1).permutation(ROWS)
    packed = pack(pa.chunked_array([numbers[:10], numbers[10:]]), order)

    assert len(pickle.dumps(packed)) // ROWS == size
    for rows in (slice(5, 100), np.array([9, 2, 2])):
        np.testing.assert_array_equal(unpack(packed, rows), numbers[order][rows], strict=True)


@pytest.mark.parametrize("count", [0, 4, 5])
@pytest.mark.parametrize("scale", [1, 0.1])
def test_overlapping_lists_are_stored_one_after_the_other(monkeypatch, count, scale):
    monkeypatch.setattr("unit_metrics.entries.packed_columns._LISTS_PER_PIECE", 2)
    is_null = pa.array([False, False, True, False, False])
    lists = pa.ListViewArray.from_arrays([0, 1, 3, 2, 5], [3, 2, 0, 4, 1], np.arange(6.0) * scale, mask=is_null)[:count]
    order = np.arange(count)[::-1]

    unpacked = unpack(pack(pa.chunked_array([lists]), order), slice(0, count))
    assert unpacked.to_pylist() == lists.to_pylist()[::-1]
    assert unpacked.values == unpacked.flatten()
