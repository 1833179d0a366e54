"""Decides which flags share a file, so that a question about one flag reads little of the others.

Readers skip a file that lacks their flag. But each further file costs an upload, so flags of similar size share a file
if there are many of them, and all small flags share another.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Final

import numpy as np
import pyarrow as pa

from sinks.formats.arrays import Booleans, DictionaryColumn

LARGE_IN_SEGMENTS: Final = 200
"""With fewer rows in a segment or in residue, a flag is small: its rows take little more than a file's schema."""

LARGE_IN_TABLES: Final = 4_000
"""The same for table files. It is higher, because each file slows the queries of all flags."""

_SIMILAR_RATIO: Final = 4
_MAX_OWN_FILES: Final = 3


def group_flags(rows_by_flag: Mapping[str, int], large_rows: int) -> list[frozenset[str]]:
    """Return the flags of each file, the largest first. A flag is small if it has fewer than `large_rows` rows.

    Flags are similar if they have at least a quarter of the rows of the largest. Up to three get a file each.
    For example, flags with 9,000, 7,000, 20 and 5 rows get three files, and fifty flags with 9,000 rows get one.
    """
    groups: list[frozenset[str]] = []
    remaining = dict(Counter(rows_by_flag).most_common())
    while (largest := max(remaining.values(), default=0)) >= large_rows:
        similar = [flag for flag, rows in remaining.items() if rows * _SIMILAR_RATIO >= largest]
        if len(similar) > _MAX_OWN_FILES:
            groups.append(frozenset(similar))
        else:
            groups += [frozenset([flag]) for flag in similar]
        for flag in similar:
            del remaining[flag]
    return [*groups, frozenset(remaining)] if remaining else groups


def count_flags(rows: pa.Table) -> dict[str, int]:
    """Return the number of rows of each flag key."""
    flags = DictionaryColumn.encode(rows["flag_key"])
    return dict(zip(flags.values, np.bincount(flags.codes).tolist(), strict=True))


def is_of_flags(rows: pa.Table, flags: frozenset[str]) -> Booleans:
    return DictionaryColumn.encode(rows["flag_key"]).where(flags.__contains__)
