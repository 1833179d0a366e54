"""Converts Arrow columns to and from the NumPy arrays that the join and the rollback rules compute with."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import compress
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import plain_type
from contracts.conditions import Condition

Integers = npt.NDArray[np.int64]
Booleans = npt.NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class DictionaryColumn:
    """A dictionary-encoded column. Its methods call a function once per distinct value, instead of once per row."""

    codes: Integers
    values: Sequence[Any]

    @classmethod
    def encode(cls, column: pa.ChunkedArray | pa.Array) -> "DictionaryColumn":
        """Encode an Arrow column. Null becomes the value None."""
        coded = as_array(column).dictionary_encode()
        codes = (coded.indices.fill_null(len(coded.dictionary)) if coded.null_count else coded.indices).to_numpy()
        values = [*coded.dictionary.to_pylist(), None]
        if len(codes) and codes.min() == codes.max():  # many columns have one value
            return cls(np.zeros_like(codes), [values[codes[0]]])
        is_used = np.bincount(codes, minlength=len(values)) > 0  # a dictionary may have more texts than the column
        if not is_used[:-1].all():
            codes = (np.cumsum(is_used) - 1).take(codes)
        return cls(codes, [*compress(values, is_used)])

    def take(self, rows: Integers | slice) -> "DictionaryColumn":
        """Return the column for these rows."""
        return DictionaryColumn(self.codes[rows], self.values)

    def zip_with(self, *others: "DictionaryColumn") -> "DictionaryColumn":
        """Combine this column with others into one column of tuples."""
        return reduce(_zip_columns, others, self)

    def where(self, predicate: Callable[..., bool]) -> Booleans:
        """Return a mask of the rows whose value meets the predicate. A tuple is passed as separate arguments."""
        # With 32-bit codes, `take` is twice as fast as indexing with brackets.
        return np.array(self._map_values(predicate), np.bool_).take(self.codes)

    def map_to_integers(self, function: Callable[..., int]) -> Integers:
        """Map each row's value to an integer."""
        return np.array(self._map_values(function), np.int64).take(self.codes)

    def map_to_strings(self, function: Callable[..., str | None] = lambda text: text) -> pa.DictionaryArray:
        """Map each row's value to a string or None, and return a dictionary array."""
        strings = pa.array(self._map_values(function), pa.string()).dictionary_encode()
        return strings.take(pa.array(self.codes))

    def _map_values(self, function: Callable[..., Any]) -> list[Any]:
        return [function(*value) if isinstance(value, tuple) else function(value) for value in self.values]


def _zip_columns(left: DictionaryColumn, right: DictionaryColumn) -> DictionaryColumn:
    # Encode only the pairs that occur. The possible pairs may far outnumber the rows.
    pairs = pa.array(left.codes * np.int64(len(right.values)) + right.codes).dictionary_encode()
    code_pairs = [divmod(pair, len(right.values)) for pair in pairs.dictionary.to_pylist()]

    left_tuples = [value if isinstance(value, tuple) else (value,) for value in left.values]
    values = [(*left_tuples[left_code], right.values[right_code]) for left_code, right_code in code_pairs]
    return DictionaryColumn(pairs.indices.to_numpy(), values)


def as_array(column: pa.ChunkedArray | pa.Array) -> pa.Array:
    """Return a column in one piece. Unlike `combine_chunks`, this does not copy a single chunk."""
    if not isinstance(column, pa.ChunkedArray):
        return column
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def to_microseconds(column: pa.ChunkedArray) -> Integers:
    """Return times as µs since the epoch."""
    return column.cast(pa.int64()).to_numpy()  # type: ignore[no-any-return]


def is_run_start(*keys: npt.NDArray[np.generic]) -> Booleans:
    """Return a mask of the rows that start a run of equal keys."""
    first = np.ones(len(keys[0]), bool)
    if len(first):
        first[1:] = np.logical_or.reduce([key[1:] != key[:-1] for key in keys])
    return first


def equals_neighbour(*keys: npt.NDArray[np.generic]) -> Booleans:
    """Return a mask of the rows whose keys all equal the keys of the previous or the next row."""
    shared = ~is_run_start(*keys)
    shared[:-1] |= shared[1:]
    return shared


def map_entries(maps: pa.ChunkedArray) -> tuple[pa.Array, pa.Array, Integers]:
    """Return the key, the value and the row number of every map entry. A null map has no entries."""
    array = as_array(maps)
    lists = array.cast(pa.list_(pa.struct([("key", array.type.key_type), ("value", array.type.item_type)])))
    keys, values = lists.flatten().flatten()
    return keys, values, pc.list_parent_indices(lists).to_numpy()


def map_lookup(maps: pa.ChunkedArray, key: str) -> pa.Array:
    """Return the value of a key in each map; null if the map lacks the key."""
    keys, values, row = map_entries(maps)
    if pa.types.is_dictionary(keys.type):
        is_key = np.asarray(pc.equal(keys.dictionary, key)).take(keys.indices.to_numpy())
    else:
        is_key = np.asarray(pc.equal(keys, key))
    matches = np.flatnonzero(is_key)
    if not len(matches):
        return pa.nulls(len(maps), values.type)
    entry_of_row = np.full(len(maps), -1)
    entry_of_row[row[matches]] = matches
    return values.take(pa.array(entry_of_row, mask=entry_of_row < 0))


def meet_conditions(conditions: Iterable[Condition], events: pa.Table) -> Booleans:
    """Return which events meet all conditions, by their `values` and `attributes`."""
    is_met = np.ones(len(events), np.bool_)
    for condition in conditions:
        texts = DictionaryColumn.encode(map_lookup(events["attributes"], condition.field))
        numbers = DictionaryColumn.encode(map_lookup(events["values"], condition.field))
        is_met &= texts.zip_with(numbers).where(condition.matches_stored)
    return is_met


def list_offsets(entry_rows: Integers, row_count: int) -> pa.Array:
    """Return the offsets of an Arrow list or map column, given the ascending row number of each element."""
    return pa.array(np.append(0, np.cumsum(np.bincount(entry_rows, minlength=row_count))), pa.int32())


def build_table(
    rows: pa.Table, overrides: Mapping[str, pa.ChunkedArray | pa.Array | str | int], schema: pa.Schema
) -> pa.Table:
    """Build a table of this schema, taking each column from `overrides` if it is there, and otherwise from `rows`.

    Strings may stay dictionary-encoded.

    A string or number in `overrides` is repeated in all rows.
    """
    columns = []
    fields = []
    for field in schema:
        column = overrides[field.name] if field.name in overrides else rows[field.name]
        if isinstance(column, str | int):
            column = pa.repeat(pa.scalar(column, field.type), len(rows))
        columns.append(column)
        fields.append(field.with_type(column.type) if plain_type(column.type) == field.type else field)
    return pa.table(columns, names=schema.names).cast(pa.schema(fields))
