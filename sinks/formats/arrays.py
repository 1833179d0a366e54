"""Converts Arrow columns to and from the NumPy arrays that the join and the rollback rules compute with."""

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from contracts.metrics.conditions import Condition
from contracts.wire.columns import plain_type
from contracts.wire.markers import UNASSIGNED_ATTRIBUTE
from contracts.wire.spellings import call_field, other_spellings

Integers = npt.NDArray[np.int64]
Booleans = npt.NDArray[np.bool_]

Rows = slice | Integers
"""Some rows of an array. Selecting a slice copies nothing."""

_ZEROS: Final[Integers] = np.broadcast_to(np.int64(0), 2**48)
"""Read-only zeros that take no memory."""


@dataclass(frozen=True, slots=True)
class DictionaryColumn:
    """A dictionary-encoded column. Its methods call a function once per distinct value, instead of once per row."""

    codes: Integers
    values: Sequence[Any]

    @classmethod
    def encode(cls, column: pa.ChunkedArray | pa.Array) -> DictionaryColumn:
        """Encode an Arrow column. Null becomes the value None."""
        array = as_array(column)
        if array.null_count == len(array):
            return cls(_ZEROS[: len(array)], [None] if len(array) else [])
        if pa.types.is_signed_integer(array.type) and not array.null_count:
            numbers, codes = number_distinct(array.to_numpy())
            return cls(codes, numbers.tolist())
        if pa.types.is_boolean(array.type):  # needs no hash table
            array = pa.DictionaryArray.from_arrays(array.cast(pa.int8()), pa.array([False, True]), safe=False)

        coded = array if pa.types.is_dictionary(array.type) else array.dictionary_encode()
        values = coded.dictionary.to_pylist()
        if len(values) == 1 and not coded.null_count:
            return cls(_ZEROS[: len(array)], values)

        codes = (coded.indices.fill_null(len(values)) if coded.null_count else coded.indices).to_numpy()
        used_codes, codes = number_distinct(codes)  # a dictionary may have more texts than the column
        values.append(None)
        return cls(codes, [values[code] for code in used_codes.tolist()])

    def decode(self) -> list[Any]:
        """Return each row's value."""
        return [self.values[code] for code in self.codes.tolist()]

    def take(self, rows: Rows) -> DictionaryColumn:
        """Return the column for these rows."""
        return DictionaryColumn(take_rows(self.codes, rows), self.values)

    def zip_with(self, *others: DictionaryColumn) -> DictionaryColumn:
        """Combine this column with others into one column of tuples. Its values are the tuples that occur."""
        if not others:
            return self

        varying = [column for column in (self, *others) if len(column.values) > 1]
        codes = _ZEROS[: len(self.codes)]
        examples = codes[:1]  # a row with each code
        if varying:
            combined = reduce(_combine_codes, (column.codes for column in varying))
            distinct, codes = number_distinct(combined)
            examples = np.empty(len(distinct), np.int64)
            examples[codes] = np.arange(len(codes))

        first, *rest = (column.take(examples).decode() for column in (self, *others))
        first_tuples = (value if isinstance(value, tuple) else (value,) for value in first)
        return DictionaryColumn(codes, [(*left, *right) for left, *right in zip(first_tuples, *rest, strict=True)])

    def where(self, predicate: Callable[..., bool]) -> Booleans:
        """Return a mask of the rows whose value meets the predicate. A tuple is passed as separate arguments."""
        return self._by_row(np.array(self._map_values(predicate), np.bool_))

    def map_to_integers(self, function: Callable[..., int], dtype: npt.DTypeLike = np.int64) -> Integers:
        """Map each row's value to an integer."""
        return self._by_row(np.array(self._map_values(function), dtype))

    def map_to_values(self, function: Callable[..., Hashable]) -> DictionaryColumn:
        """Map each row's value to another value. Rows whose new values are equal get the same code."""
        codes: dict[Hashable, int] = {}
        new_codes = [codes.setdefault(value, len(codes)) for value in self._map_values(function)]
        return DictionaryColumn(self._by_row(np.array(new_codes, np.int64)), [*codes])

    def map_to_strings(self, function: Callable[..., str | None] = lambda text: text) -> pa.DictionaryArray:
        """Map each row's value to a string or None, and return a dictionary array."""
        strings = pa.array(self._map_values(function), pa.string()).dictionary_encode()
        return strings.take(pa.array(self.codes))

    def _map_values(self, function: Callable[..., Any]) -> list[Any]:
        return [function(*value) if isinstance(value, tuple) else function(value) for value in self.values]

    def _by_row(self, by_value: npt.NDArray[Any]) -> npt.NDArray[Any]:
        return np.full(len(self.codes), by_value[0]) if len(by_value) == 1 else by_value.take(self.codes)


def number_distinct(keys: npt.NDArray[np.integer]) -> tuple[Integers, Integers]:
    """Return the distinct keys, and each key's index among them. For example, 7, 4, 7 gives (4, 7) and (1, 0, 1)."""
    lowest, highest = (int(keys.min()), int(keys.max())) if len(keys) else (0, -1)
    if highest <= lowest:  # many columns have one value
        return np.arange(lowest, highest + 1), _ZEROS[: len(keys)]
    if highest - lowest > len(keys):  # too sparse for a table of all possible keys
        coded = pa.array(keys).dictionary_encode()
        return coded.dictionary.to_numpy().astype(np.int64), coded.indices.to_numpy().astype(np.int64)

    numbers = np.subtract(keys, lowest, dtype=np.int64) if lowest else keys.astype(np.int64, copy=False)
    if highest == lowest + 1:  # as for two variations
        return np.array([lowest, highest], np.int64), numbers
    is_used = np.zeros(highest - lowest + 1, bool)
    is_used[numbers] = True
    return np.flatnonzero(is_used) + lowest, numbers if is_used.all() else (np.cumsum(is_used) - 1).take(numbers)


def _combine_codes(left: Integers, right: Integers) -> Integers:
    """Return a number for each pair of codes."""
    if left.max(initial=0) >= 2**31:  # the result might overflow
        _, left = number_distinct(left)
    return left * (np.int64(right.max(initial=0)) + 1) + right


def as_array(column: pa.ChunkedArray | pa.Array) -> pa.Array:
    """Return a column in one piece. Unlike `combine_chunks`, this does not copy a single chunk."""
    if not isinstance(column, pa.ChunkedArray):
        return column
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def to_microseconds(column: pa.ChunkedArray | pa.Array) -> Integers:
    """Return times as µs since the epoch."""
    return as_array(column).view(pa.int64()).to_numpy(zero_copy_only=False)  # type: ignore[no-any-return]


def to_mask(column: pa.BooleanArray) -> Booleans:
    """Convert booleans without nulls. Arrow's own conversion takes ten times as long."""
    _, bits = column.buffers()
    is_set = np.unpackbits(np.frombuffer(bits or b"", np.uint8), count=column.offset + len(column), bitorder="little")
    return is_set[column.offset :].view(np.bool_)


def is_in_sorted(values: npt.NDArray[Any], members: npt.NDArray[Any]) -> Booleans:
    """Like `np.isin`, for `members` that are in ascending order and not empty."""
    return np.asarray(members.take(members.searchsorted(values), mode="clip") == values)


def filter_array(array: npt.NDArray[Any], is_kept: Booleans) -> npt.NDArray[Any]:
    """Like `array[is_kept]`, but without a copy if all rows are kept."""
    return array if is_kept.all() else array[is_kept]


def take_rows(array: npt.NDArray[Any], *selections: Rows) -> npt.NDArray[Any]:
    """Like `array[first][second]` for two selections, but up to twice as fast."""
    for rows in selections:
        array = array[rows] if isinstance(rows, slice) else array.take(rows)
    return array


def rows_of(is_selected: Booleans) -> Rows:
    """Return the selected rows, as a slice if they are consecutive."""
    count = int(np.count_nonzero(is_selected))
    first = int(is_selected.argmax()) if count else 0
    consecutive = slice(first, first + count)
    return consecutive if is_selected[consecutive].all() else np.flatnonzero(is_selected)


def is_run_start(*keys: npt.NDArray[np.generic]) -> Booleans:
    """Return a mask of the rows that start a run of equal keys."""
    is_first = np.zeros(len(keys[0]), bool)
    is_first[:1] = True
    for key in keys:
        is_first[1:] |= key[1:] != key[:-1]
    return is_first


def equals_neighbour(*keys: npt.NDArray[np.generic]) -> Booleans:
    """Return a mask of the rows whose keys all equal the keys of the previous or the next row."""
    shared = ~is_run_start(*keys)
    shared[:-1] |= shared[1:]
    return shared


def expand_ranges(starts: npt.NDArray[np.integer], sizes: npt.NDArray[np.integer]) -> Integers:
    """Return all rows in some ranges. For example, the starts 7 and 2 with the sizes 2 and 3 give 7, 8, 2, 3, 4."""
    rows: Integers = np.repeat(starts - np.cumsum(sizes, dtype=np.int64) + sizes, sizes)
    rows += np.arange(len(rows))
    return rows


def map_entries(maps: pa.ChunkedArray | pa.Array) -> tuple[pa.Array, pa.Array, Integers]:
    """Return the key, the value and the row number of every map entry. A null map has no entries."""
    lists = as_entry_lists(maps)
    keys, values = lists.flatten().flatten()
    return keys, values, pc.list_parent_indices(lists).to_numpy()


def map_lookup(maps: pa.ChunkedArray | pa.Array, key: str) -> pa.Array:
    """Return the value of a key in each map, or in each list of entries; null if the map lacks the key."""
    lists = as_entry_lists(maps)
    keys, values = lists.flatten().flatten()
    matches = _find_text(keys, key)
    if not len(matches):
        return pa.nulls(len(maps), values.type)
    if len(matches) == len(maps):  # a map has each key once
        return pc.take(values, matches, boundscheck=False)

    entry_of_row = np.full(len(maps), -1)
    entry_of_row[pc.list_parent_indices(lists).to_numpy()[matches]] = matches
    return values.take(pa.array(entry_of_row, mask=entry_of_row < 0))


def id_lookup(attributes: pa.ChunkedArray | pa.Array, name: str) -> pa.Array:
    """Return an attribute such as `customer_id`. An empty text is no ID: Go and Protobuf write it for a guest."""
    ids = map_lookup(attributes, name)
    is_empty = pc.equal(ids, "")
    return pc.if_else(is_empty, None, ids.cast(pa.string())) if is_empty.true_count else ids


def has_unassigned_mark(events: pa.Table | pa.RecordBatch) -> Booleans:
    """Return which events without a flag are the feedback of a run without an assignment."""
    return np.asarray(map_lookup(events["attributes"], UNASSIGNED_ATTRIBUTE).is_valid())


def number_lookup(values: pa.ChunkedArray | pa.Array, field: str) -> pa.Array:
    """Return a field among each event's values, in any accepted spelling; null if the event lacks the field."""
    numbers = map_lookup(values, field)
    if numbers.null_count and call_field(field):
        names, _ = as_entry_lists(values).flatten().flatten()
        for name in other_spellings(field, names.unique().to_pylist()):
            numbers = pc.coalesce(numbers, map_lookup(values, name))
    return numbers


def as_entry_lists(maps: pa.ChunkedArray | pa.Array) -> pa.ListArray:
    """Return maps as lists of entries, without a copy."""
    array = as_array(maps)
    if not pa.types.is_map(array.type):
        return array
    return array.view(pa.list_(pa.struct([array.type.key_field, array.type.item_field])))


def _find_text(texts: pa.Array, text: str) -> Integers:
    """Return the rows that have a text. `texts` must have no nulls."""
    if not pa.types.is_dictionary(texts.type):
        return np.flatnonzero(to_mask(pc.equal(texts, text)))
    code = texts.dictionary.index(text).as_py()
    return np.flatnonzero(texts.indices.to_numpy() == code) if code >= 0 else np.zeros(0, np.int64)


def meet_conditions(conditions: Iterable[Condition], events: pa.Table) -> Booleans:
    """Return which events meet all conditions, by their `values` and `attributes`."""
    is_met = np.ones(len(events), np.bool_)
    for condition in conditions:
        texts = DictionaryColumn.encode(map_lookup(events["attributes"], condition.field))
        numbers = DictionaryColumn.encode(number_lookup(events["values"], condition.field))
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
