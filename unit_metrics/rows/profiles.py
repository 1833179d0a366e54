r"""Stores the attributes or the segments of a call in one string of bytes, and reads them back.

Calls are copied several times on their way to entries, and Arrow copies a string much faster than a map or a list. Each
text ends with the byte 0xFF, which UTF-8 never has: `{plan: free}` becomes `plan\xfffree\xff`.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sinks.formats.arrays import as_entry_lists, to_mask

ATTRIBUTES: Final = pa.map_(pa.string(), pa.string())
SEGMENTS: Final = pa.list_(pa.string())

_END: Final = b"\xff"


def encode_attributes(maps: pa.Array) -> pa.BinaryArray:
    """Return the bytes of each map, or of each list of entries. A null map has no attributes."""
    lists = as_entry_lists(maps)
    keys, values = lists.flatten().flatten()
    return _join(lists, keys, values)


def encode_segments(lists: pa.ListArray) -> pa.BinaryArray:
    """Return the bytes of each list. A null list has no segments."""
    return _join(lists, lists.flatten())


def decode_attributes(encoded: pa.BinaryArray, names: Sequence[str] | None) -> pa.MapArray:
    """Return the maps, with only the attributes that have these names. None keeps all attributes."""
    lists = decode_segments(encoded)
    is_kept = np.arange(len(lists.values)) % 2 == 0  # keys and values alternate
    if names is not None:
        is_kept &= to_mask(pc.is_in(lists.values, pa.array(names, pa.string())))
    keys = np.flatnonzero(is_kept)
    offsets = pa.array(keys.searchsorted(lists.offsets), pa.int32())
    return pa.MapArray.from_arrays(offsets, lists.values.take(keys), lists.values.take(keys + 1))


def decode_segments(encoded: pa.BinaryArray) -> pa.ListArray:
    """Return the lists of texts. Null stays null."""
    pieces = pc.split_pattern(encoded.fill_null(b""), _END)
    offsets = pieces.offsets.to_numpy()
    texts = np.delete(np.arange(offsets[-1]), offsets[1:] - 1)  # the last piece of each row is empty
    text_offsets = pa.array(offsets - np.arange(len(offsets)), pa.int32())
    return pa.ListArray.from_arrays(text_offsets, pieces.values.take(texts).view(pa.string()), mask=encoded.is_null())


def _join(lists: pa.ListArray, *columns: pa.Array) -> pa.BinaryArray:
    """Concatenate the texts of each list. `columns` has the texts of all items, such as their keys and their values."""
    words: list[pa.Array] = []
    codes = np.empty((len(columns[0]), len(columns)), np.int32)
    for number, column in enumerate(columns):
        is_coded = pa.types.is_dictionary(column.type)
        first_code = sum(map(len, words))
        codes[:, number] = first_code + (column.indices.to_numpy() if is_coded else np.arange(len(column)))
        words.append((column.dictionary if is_coded else column).cast(pa.binary()))
    ended_words = pc.binary_join_element_wise(pa.concat_arrays(words), b"", _END)
    texts = pc.take(ended_words, codes.ravel(), boundscheck=False)

    # The texts of a list are adjacent in memory, so other offsets make one string of them.
    _, text_offsets, data = texts.buffers()
    sizes = pc.list_value_length(lists).fill_null(0).to_numpy()
    offsets = np.frombuffer(text_offsets, np.int32).take(np.append(0, sizes.cumsum() * len(columns)))
    return pa.Array.from_buffers(pa.binary(), len(lists), [None, pa.py_buffer(offsets), data])
