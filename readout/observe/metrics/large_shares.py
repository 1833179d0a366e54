"""Finds the IDs, of units or of customers, that have a large share of a sum over a variation's units.

This takes two rounds of tasks. An ID with 5% of the whole sum must have 5% of the sum of at least one block. So in the
first round each block nominates such IDs, and the second round sums only the nominees.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.metrics.intervals import ControlAndCandidate
from readout.observe.metrics.samples import Subset
from readout.thresholds import DOMINANT_SHARE, MIN_UNITS_FOR_ABSENCE
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.kernel.arrays import Floats

IdKey = str | int | None
"""The value of an attribute, or the hash of an ID."""

ReadAmounts = Callable[[UnitGroup], Floats]
"""Returns what each unit of a block adds to a sum. No amount is negative."""


class IdColumn(NamedTuple):
    """A column of entries that has IDs: the unit's own, or an attribute that is stored as text or as a hash."""

    kind: Literal["unit", "text", "hash"]
    attribute: str

    def has_any(self, group: UnitGroup, keys: Sequence[IdKey]) -> Booleans:
        """Return which units have one of these IDs."""
        if self.kind == "text":
            return group.attribute(self.attribute).where(keys.__contains__)
        return np.isin(self._hashes(group), np.array(keys, np.uint64))

    def keys_with_sum(self, group: UnitGroup, amounts: Floats, minimum: float) -> list[IdKey]:
        """Return the IDs whose units' amounts add up to at least `minimum`."""
        if self.kind == "text":
            column = group.attribute(self.attribute)
            is_large = np.bincount(column.codes, amounts) >= minimum
            return [*compress(column.values, is_large)]
        if self.kind == "unit":  # a group has each unit once
            return [*self._hashes(group)[amounts >= minimum].tolist()]

        coded = pa.array(self._hashes(group)).dictionary_encode()  # numbers the distinct IDs, as `bincount` needs
        is_large = np.bincount(coded.indices.to_numpy(), amounts) >= minimum
        return [*coded.dictionary.to_numpy()[is_large].tolist()]

    def _hashes(self, group: UnitGroup) -> npt.NDArray[np.uint64]:
        return group["unit"] if self.kind == "unit" else group.id_hashes(self.attribute)


_Id = tuple[IdColumn, IdKey]


class _Nomination(NamedTuple):
    """The sum of a variation's amounts, and the IDs that may have a large share of it."""

    total: float
    contributing_units: int
    nominees: dict[_Id, None]


@dataclass(frozen=True)
class LargeShares:
    """The shares of the nominated IDs, in each variation's sum."""

    by_id: Mapping[_Id, ControlAndCandidate[float]]

    def influential_keys(self, column: IdColumn) -> list[IdKey]:
        """Return a column's IDs that have at least `DOMINANT_SHARE` of either variation's sum, the largest first."""
        shares = {key: max(pair) for (id_column, key), pair in self.by_id.items() if id_column == column}
        keys = [key for key, share in shares.items() if share >= DOMINANT_SHARE]
        # Rounding keeps equal shares in the same order, in whichever order the tasks have added them up.
        return sorted(keys, key=lambda key: (-round(shares[key], 12), str(key)))

    def combined_shares(self, column: IdColumn, keys: Sequence[IdKey]) -> ControlAndCandidate[float]:
        """Return the share of these IDs together, in each variation."""
        pairs = [self.by_id[column, key] for key in keys]
        return ControlAndCandidate(sum(pair.control for pair in pairs), sum(pair.candidate for pair in pairs))


def find_large_shares(cohort: Cohort, amounts: ReadAmounts, columns: Sequence[IdColumn]) -> LargeShares:
    """Return the shares of all IDs in these columns that may be influential.

    If only a few units of a variation contribute, large shares are normal. All its shares then count as 0.
    """
    nominations = cohort.summarise(_nominate, amounts, columns)
    # An infinite total turns all shares of a variation into 0.
    totals = [side.total if side.contributing_units >= MIN_UNITS_FOR_ABSENCE else np.inf for side in nominations]
    nominees = [*(nominations.control.nominees | nominations.candidate.nominees)]
    if not nominees or min(totals) == np.inf:
        return LargeShares({})

    control, candidate = (
        [amount / total for amount in sums]
        for sums, total in zip(cohort.summarise(_sum_by_id, amounts, nominees), totals, strict=True)
    )
    return LargeShares(dict(zip(nominees, map(ControlAndCandidate, control, candidate, strict=True), strict=True)))


def without_ids(column: IdColumn, keys: Sequence[IdKey]) -> Subset:
    """Return the subset of the units that have none of these IDs."""
    return partial(_rows_without, column=column, keys=keys)


def _nominate(group: UnitGroup, read_amounts: ReadAmounts, columns: Sequence[IdColumn]) -> _Nomination:
    """Return a block's total amount, and the IDs that have at least `DOMINANT_SHARE` of that total."""
    amounts = read_amounts(group)
    total = float(amounts.sum())
    if not total:
        return _Nomination(0.0, 0, {})

    minimum = DOMINANT_SHARE * total * (1 - 1e-9)  # a rounding error must not lose an ID with exactly that share
    nominees = [(column, key) for column in columns for key in column.keys_with_sum(group, amounts, minimum)]
    return _Nomination(total, int(np.count_nonzero(amounts)), dict.fromkeys(nominees))


def _sum_by_id(group: UnitGroup, read_amounts: ReadAmounts, ids: Sequence[_Id]) -> list[float]:
    amounts = read_amounts(group)
    return [float(amounts[column.has_any(group, [key])].sum()) for column, key in ids]


def _rows_without(group: UnitGroup, column: IdColumn, keys: Sequence[IdKey]) -> Integers:
    return np.flatnonzero(~column.has_any(group, keys))
