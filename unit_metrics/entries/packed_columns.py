"""Stores the columns of entries in as few bytes as possible, without changing any value."""

from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from sinks.formats.arrays import DictionaryColumn, Integers, Rows, expand_ranges, take_rows

_LISTS_PER_PIECE: Final = 10_000  # limits the memory of the row numbers, which take 8 bytes per number


class _Constant(NamedTuple):
    """A column in which all rows are equal. This is common, because most kinds of incident never occur."""

    value: np.generic


class _Narrowed(NamedTuple):
    """A column of numbers that fit into a smaller type. For example, most counts fit into one byte."""

    numbers: npt.NDArray[Any]
    original_type: np.dtype[Any]


type PackedColumn = _Constant | _Narrowed | DictionaryColumn | pa.Array


def pack(column: pa.ChunkedArray, order: Integers) -> PackedColumn:
    """Return a column for `unpack`, with its rows in this order."""
    if pa.types.is_dictionary(column.type):
        coded = DictionaryColumn.encode(column)
        return DictionaryColumn(coded.codes.astype(np.min_scalar_type(len(coded.values))).take(order), coded.values)
    if pa.types.is_list_view(column.type):
        return _pack_lists(column, order)
    if not pa.types.is_primitive(column.type):
        return column.combine_chunks().take(order)
    return pack_array(column.to_numpy(), order)


def pack_array(numbers: npt.NDArray[Any], *order: Rows) -> PackedColumn:
    """Like `pack`, for a NumPy array. Python objects stay as they are."""
    if numbers.dtype == object:
        return _Narrowed(take_rows(numbers, *order), numbers.dtype)
    if len(numbers) and numbers.min() == numbers.max():
        return _Constant(numbers[0])
    return _Narrowed(take_rows(_narrow(numbers), *order), numbers.dtype)


def unpack(column: PackedColumn, rows: Rows) -> Any:  # noqa: ANN401 - the type depends on the column
    """Return some rows of a column. A slice must have a start and a stop.

    Numbers become a NumPy array, with NaN for no value. Dictionary-encoded texts become a `DictionaryColumn`. IDs and
    lists stay Arrow arrays, and the numbers in lists keep their smaller type.
    """
    if isinstance(column, _Constant):
        return np.full(count_rows(rows), column.value)
    if isinstance(column, _Narrowed):
        return take_rows(column.numbers, rows).astype(column.original_type, copy=False)
    if isinstance(column, DictionaryColumn):
        return column.take(rows)
    return column[rows] if isinstance(rows, slice) else column.take(rows)


def count_rows(rows: Rows) -> int:
    return rows.stop - rows.start if isinstance(rows, slice) else len(rows)


def _pack_lists(column: pa.ChunkedArray, order: Integers) -> pa.ListViewArray:
    """Store lists one after the other, so that the numbers of consecutive rows can be read without a copy."""
    lists = column.combine_chunks().take(order)
    numbers = _narrow(lists.values.to_numpy())
    starts = lists.offsets.to_numpy()
    sizes = lists.sizes.to_numpy()

    pieces = (slice(first, first + _LISTS_PER_PIECE) for first in range(0, len(lists) + 1, _LISTS_PER_PIECE))
    ordered = np.concatenate([numbers.take(expand_ranges(starts[piece], sizes[piece])) for piece in pieces])
    return pa.ListViewArray.from_arrays(np.cumsum(sizes, dtype=np.int32) - sizes, sizes, ordered, mask=lists.is_null())


@np.errstate(invalid="ignore", over="ignore")
def _narrow(numbers: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Convert numbers to the smallest type that holds them exactly."""
    highest = numbers.max(initial=0)  # NaN if any number is NaN
    types: list[npt.DTypeLike] = [np.min_scalar_type(int(highest))] if highest < 2**32 else []
    if numbers.dtype == np.float64:
        types.append(np.float32)

    for smaller_type in types:
        narrowed = numbers.astype(smaller_type)
        if narrowed.itemsize < numbers.itemsize and ((narrowed == numbers) | np.isnan(numbers)).all():
            return narrowed
    return numbers
