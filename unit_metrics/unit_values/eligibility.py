"""Decides which exposures a flag file leaves out of its test."""

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import Contract, unit_kind
from sinks.formats.arrays import Booleans, DictionaryColumn


def find_excluded(contract: DictionaryColumn, segments: pa.ListArray) -> Booleans:
    """Return which exposures name an excluded segment, or name segments but not the eligible segment."""
    row = pc.list_parent_indices(segments).to_numpy()
    named = contract.take(row).zip_with(DictionaryColumn.encode(segments.flatten()))
    is_excluded = np.zeros(len(segments), bool)
    is_excluded[row[named.where(lambda contract, _: contract.eligible_segment is not None)]] = True
    is_excluded[row[named.where(lambda contract, segment: segment == contract.eligible_segment)]] = False
    is_excluded[row[named.where(lambda contract, segment: segment in contract.exclusions)]] = True
    return is_excluded


def is_other_unit(contract: Contract, assignment_unit: str | None) -> bool:
    """Return whether an exposure's assignment unit differs from the unit in the flag file."""
    return assignment_unit is not None and contract.unit not in {None, unit_kind(assignment_unit)}
