"""Columns of Arrow tables as arrays of numbers, with which the join and the rollback rules compute."""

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
class Coded:
    """A column as numbers into its distinct values, so that a rule is called once for each value, not for each row."""

    codes: Integers
    values: Sequence[Any]

    @classmethod
    def of(cls, column: pa.ChunkedArray | pa.Array) -> "Coded":
        """Return a column of texts; None stands for null."""
        coded = as_array(column).dictionary_encode()
        codes = (coded.indices.fill_null(len(coded.dictionary)) if coded.null_count else coded.indices).to_numpy()
        values = [*coded.dictionary.to_pylist(), None]
        if len(codes) and codes.min() == codes.max():  # many columns have one value
            return cls(np.zeros_like(codes), [values[codes[0]]])
        is_used = np.bincount(codes, minlength=len(values)) > 0  # a dictionary may have more texts than the column
        if not is_used[:-1].all():
            codes = (np.cumsum(is_used) - 1).take(codes)
        return cls(codes, [*compress(values, is_used)])

    def at(self, rows: Integers | slice) -> "Coded":
        """Return the column for these rows."""
        return Coded(self.codes[rows], self.values)

    def paired(self, *others: "Coded") -> "Coded":
        """Return this column and others as one, whose values are tuples: the combinations that occur."""
        return reduce(_pair, others, self)

    def where(self, rule: Callable[..., bool]) -> Booleans:
        """Return for which rows the rule holds. It takes a value, or all values of a combination."""
        return np.array(self._answers(rule), np.bool_).take(self.codes)  # twice as fast as an index of 32 bits

    def numbers(self, rule: Callable[..., int]) -> Integers:
        """Return the number that the rule gives for each row."""
        return np.array(self._answers(rule), np.int64).take(self.codes)

    def texts(self, rule: Callable[..., str | None] = lambda text: text) -> pa.DictionaryArray:
        """Return the answers, which are texts or None, as dictionary codes."""
        answers = pa.array(self._answers(rule), pa.string()).dictionary_encode()
        return answers.take(pa.array(self.codes))

    def _answers(self, rule: Callable[..., Any]) -> list[Any]:
        return [rule(*value) if isinstance(value, tuple) else rule(value) for value in self.values]


def _pair(one: Coded, other: Coded) -> Coded:
    # Only the pairs that occur: all that are possible may be far more than there are rows.
    pairs = pa.array(one.codes * np.int64(len(other.values)) + other.codes).dictionary_encode()
    numbers = [divmod(pair, len(other.values)) for pair in pairs.dictionary.to_pylist()]
    before = [value if isinstance(value, tuple) else (value,) for value in one.values]
    return Coded(pairs.indices.to_numpy(), [(*before[this], other.values[that]) for this, that in numbers])


def as_array(column: pa.ChunkedArray | pa.Array) -> pa.Array:
    """Return a column in one piece. Unlike `combine_chunks`, this does not copy a single chunk."""
    if not isinstance(column, pa.ChunkedArray):
        return column
    return column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()


def times(column: pa.ChunkedArray) -> Integers:
    """Return times as µs since the epoch."""
    return column.cast(pa.int64()).to_numpy()  # type: ignore[no-any-return]


def is_first(*keys: npt.NDArray[np.generic]) -> Booleans:
    """Return where any of the keys differs from the entry before."""
    first = np.ones(len(keys[0]), bool)
    if len(first):
        first[1:] = np.logical_or.reduce([key[1:] != key[:-1] for key in keys])
    return first


def is_shared(*keys: npt.NDArray[np.generic]) -> Booleans:
    """Return where all keys equal those of the entry before or after."""
    shared = ~is_first(*keys)
    shared[:-1] |= shared[1:]
    return shared


def entries(maps: pa.ChunkedArray) -> tuple[pa.Array, pa.Array, Integers]:
    """Return the keys and values of all maps, and the row of each; a null map has none."""
    array = as_array(maps)
    lists = array.cast(pa.list_(pa.struct([("key", array.type.key_type), ("value", array.type.item_type)])))
    keys, values = lists.flatten().flatten()
    return keys, values, pc.list_parent_indices(lists).to_numpy()


def lookup(maps: pa.ChunkedArray, key: str) -> pa.Array:
    """Return the value of a key in each map; null without it."""
    keys, values, row = entries(maps)
    if pa.types.is_dictionary(keys.type):
        is_key = np.asarray(pc.equal(keys.dictionary, key)).take(keys.indices.to_numpy())
    else:
        is_key = np.asarray(pc.equal(keys, key))
    places = np.flatnonzero(is_key)
    if not len(places):
        return pa.nulls(len(maps), values.type)
    place_of_row = np.full(len(maps), -1)
    place_of_row[row[places]] = places
    return values.take(pa.array(place_of_row, mask=place_of_row < 0))


def meet(conditions: Iterable[Condition], events: pa.Table) -> Booleans:
    """Return which events meet all conditions, by their `values` and `attributes`."""
    is_met = np.ones(len(events), np.bool_)
    for condition in conditions:
        texts = Coded.of(lookup(events["attributes"], condition.field))
        numbers = Coded.of(lookup(events["values"], condition.field))
        is_met &= texts.paired(numbers).where(condition.matches_stored)
    return is_met


def offsets(row: Integers, rows: int) -> pa.Array:
    """Return where the entries of each row begin in a list or map, given the row of each entry, ascending."""
    return pa.array(np.append(0, np.cumsum(np.bincount(row, minlength=rows))), pa.int32())


def table_of(
    rows: pa.Table, others: Mapping[str, pa.ChunkedArray | pa.Array | str | int], schema: pa.Schema
) -> pa.Table:
    """Return the columns of the schema, from `others` or else from `rows`; texts may stay dictionary codes.

    A text or number in `others` is the value of all rows.
    """
    columns, fields = [], []
    for field in schema:
        column = others[field.name] if field.name in others else rows[field.name]
        if isinstance(column, str | int):
            column = pa.repeat(pa.scalar(column, field.type), len(rows))
        columns.append(column)
        fields.append(field.with_type(column.type) if plain_type(column.type) == field.type else field)
    return pa.table(columns, names=schema.names).cast(pa.schema(fields))
