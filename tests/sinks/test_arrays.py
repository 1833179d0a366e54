"""Dictionary-encoded columns, and lookups in maps."""

import numpy as np
import pyarrow as pa
import pytest

from sinks.formats.arrays import (
    DictionaryColumn,
    expand_ranges,
    map_lookup,
    number_distinct,
    rows_of,
    take_rows,
    to_mask,
)


@pytest.mark.parametrize(
    "keys", [[], [5, 5], [5, 4], [6, 4, 6], [7, 4, 7], [7, 4, 6, 5], [7, 4, 7, 7, 4], [-2, 0, -1], [2**40, 0, 2**40]]
)
def test_each_key_gets_its_index_among_the_distinct_keys(keys):
    distinct, codes = number_distinct(np.array(keys, np.int64))
    assert (sorted(distinct), distinct[codes].tolist()) == (sorted({*keys}), keys)


@pytest.mark.parametrize(
    "values",
    [[], [None], ["a", "a"], ["b", None, "a", "b"], [True, None], [False, True], [1.5, 2], [7, 4, 7], [7, None]],
)
def test_a_column_has_exactly_the_values_that_occur(values):
    for array in (pa.array(values), pa.array(values[:1] + values).dictionary_encode()[1:] if values else pa.array([])):
        column = DictionaryColumn.encode(array)
        assert (column.decode(), len(column.values)) == (values, len({*values}))


@pytest.mark.parametrize("distinct_counts", [(1, 1), (1, 3), (3, 1, 2), (200,) * 10])  # 200 ** 10 exceeds 64 bits
def test_zipped_columns_have_exactly_the_tuples_that_occur(distinct_counts):
    rng = np.random.default_rng(1)
    columns = [rng.integers(count, size=500) for count in distinct_counts]
    for rows in (np.arange(500), np.arange(2), np.arange(0)):  # `take` leaves values that no row has
        first, *others = (DictionaryColumn.encode(pa.array(column)).take(rows) for column in columns)
        expected = [*zip(*(column[rows].tolist() for column in columns), strict=True)]
        zipped = first.zip_with(*others)
        assert (zipped.decode(), len(zipped.values)) == (expected, len({*expected}))


@pytest.mark.parametrize("key_type", [pa.string(), pa.dictionary(pa.int32(), pa.string())])
def test_a_key_is_found_in_maps_and_in_lists_of_entries(key_type):
    rows = [{"a": 1.0}, None, {"b": 2.0, "a": 3.0}, {"a": 4.0, "b": 5.0}, {}]
    maps = pa.array(rows, pa.map_(pa.string(), pa.float64())).cast(pa.map_(key_type, pa.float64()))
    lists = maps.view(pa.list_(pa.struct([maps.type.key_field, maps.type.item_field])))
    for column in (maps, lists):
        for part in (slice(0, 5), slice(2, 4), slice(1, 2), slice(0, 0)):
            for key in "abc":
                assert map_lookup(column[part], key).to_pylist() == [(row or {}).get(key) for row in rows[part]]


def test_ranges_may_be_empty_and_overlap():
    assert expand_ranges(np.array([7, 9, 6]), np.array([2, 0, 3])).tolist() == [7, 8, 6, 7, 8]


@pytest.mark.parametrize(
    ("pattern", "is_slice"),
    [("", True), ("...", True), ("xxx", True), (".xx.", True), ("x.x", False), (".xx.x", False)],
)
def test_consecutive_rows_become_a_slice(pattern, is_slice):
    is_selected = np.array([letter == "x" for letter in pattern], bool)
    numbers = np.arange(len(pattern)) * 10
    rows = rows_of(is_selected)
    assert isinstance(rows, slice) == is_slice
    assert take_rows(numbers, rows).tolist() == numbers[is_selected].tolist()
    assert take_rows(numbers, rows, slice(1, None)).tolist() == numbers[is_selected][1:].tolist()


@pytest.mark.parametrize("part", [slice(0, 0), slice(0, 20), slice(3, 5), slice(9, 20), slice(20, 20)])
def test_booleans_become_a_mask_at_any_offset(part):
    values = [number % 3 == 0 for number in range(20)]
    assert to_mask(pa.array(values)[part]).tolist() == values[part]
