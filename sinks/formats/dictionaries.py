"""Finds and drops the unused entries of dictionaries.

A filtered column keeps its whole dictionary, and Arrow and Parquet write all of it. A file would then have the texts of
rows that are in other files, or were forgotten.
"""

from collections import defaultdict
from functools import reduce
from itertools import groupby
from operator import attrgetter

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sinks.formats.arrays import Booleans, list_offsets, map_entries


def without_unused_entries(rows: pa.Table) -> pa.Table:
    """Return the rows with only the texts that they use in their dictionaries, also in the keys of maps."""
    for index, (field, column) in enumerate(zip(rows.schema, rows.columns, strict=True)):
        if _has_dictionary(field.type) and not _uses_all_entries([*map(_coded, column.chunks)]):
            # Chunks that share a dictionary are written faster.
            compacted = pa.chunked_array([*map(_compact, column.chunks)], field.type).unify_dictionaries()
            rows = rows.set_column(index, field, compacted)
    return rows


class UnusedEntries:
    """Collects the dictionary entries of a file that none of its rows uses."""

    def __init__(self) -> None:
        self._used = defaultdict[str, list[pa.Array]](list)
        self._unused = defaultdict[str, pa.Array](lambda: pa.array([], pa.string()))

    def add(self, rows: pa.Table) -> None:
        """Add the next rows of the file."""
        for name in (field.name for field in rows.schema if _has_dictionary(field.type)):
            for coded in map(_coded, rows[name].chunks):
                is_used = _is_used(coded)
                self._used[name].append(coded.dictionary.filter(is_used))
                if not is_used.all():
                    unused = coded.dictionary.filter(~is_used)
                    self._unused[name] = pa.concat_arrays([self._unused[name], unused]).unique()

    def texts(self) -> list[tuple[str, str]]:
        """Return each unused text with its column, except the empty text."""
        return [
            (name, text)
            for name, unused in self._unused.items()
            for text in unused.filter(pc.invert(pc.is_in(unused, pa.concat_arrays(self._used[name])))).to_pylist()
            if text
        ]


def _has_dictionary(kind: pa.DataType) -> bool:
    return bool(pa.types.is_dictionary(kind.key_type if pa.types.is_map(kind) else kind))


def _coded(chunk: pa.Array) -> pa.DictionaryArray:
    return map_entries(chunk)[0] if pa.types.is_map(chunk.type) else chunk


def _uses_all_entries(chunks: list[pa.DictionaryArray]) -> bool:
    """Neighbours with the same dictionary use it together. Hashing the texts would be slow for a large dictionary."""
    runs = (run for _, run in groupby(chunks, attrgetter("dictionary")))
    return all(reduce(np.logical_or, map(_is_used, run)).all() for run in runs)


def _is_used(coded: pa.DictionaryArray) -> Booleans:
    is_used = np.zeros(len(coded.dictionary), np.bool_)
    # The empty text begins each dictionary of a segment, and reveals nothing.
    is_used[:1] = coded.dictionary[:1].to_pylist() == [""]
    if len(is_used) <= 1:
        is_used |= coded.null_count < len(coded)
        return is_used

    codes = coded.indices.drop_null().to_numpy()
    is_used[codes[::64]] = True  # most dictionaries are small, so a sample has all their entries
    if not is_used.all():
        is_used[codes] = True
    return is_used


def _compact(chunk: pa.Array) -> pa.Array:
    if pa.types.is_map(chunk.type):
        keys, items, owners = map_entries(chunk)
        offsets = list_offsets(owners, len(chunk))
        return pa.MapArray.from_arrays(offsets, _compact(keys), items, chunk.type, mask=chunk.is_null())

    is_used = _is_used(chunk)
    new_codes = pa.array(np.cumsum(is_used) - 1, chunk.type.index_type)
    return pa.DictionaryArray.from_arrays(new_codes.take(chunk.indices), chunk.dictionary.filter(is_used), safe=False)
