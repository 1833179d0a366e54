"""Stores a shard's links between hours, and tracks which days must be compared again. Pure."""

from collections.abc import Callable, Collection, Iterable
from typing import Self

import msgspec
import numpy as np
from msgspec import structs

from export.index.links import LINK, Comparison, Links
from export.index.record_hashes import HOURS_PER_DAY
from sinks.formats.arrays import Booleans

DaySums = dict[int, tuple[int, int]]
"""By day since 1970: the sum of the hashes of all events, and of the events with a version."""


class DayLinks(msgspec.Struct, frozen=True):
    """A shard's links, grouped by day. Each method returns a changed copy."""

    packed: bytes = b""
    linked: DaySums = {}
    """The sums of each day at its last comparison with nearby days."""
    swept: DaySums = {}
    """The sums of each day at its last comparison with all days."""
    overused: frozenset[int] = frozenset()
    erasure: str = ""
    """The last `evidence forget` that all links reflect."""

    @property
    def rows(self) -> Links:
        return np.frombuffer(self.packed, LINK)

    def days_linked_with(self, days: Collection[int]) -> set[int]:
        return {*np.unique(self.rows["day"][np.isin(self.rows["hour"] // HOURS_PER_DAY, [*days])]).tolist()}

    def without_deleted(self, sums: DaySums, unread_days: set[int], erasure: str) -> Self:
        """Drop the links and sums of deleted days. `sums` has the days whose files are all read.

        Links to distant days normally stay until the next sweep. After `evidence forget`, changed days are compared
        again at once, since a distant hour may still show the attributes of a deleted correction.
        """
        days = sums.keys() | unread_days
        links = self._without(lambda own, other: ~np.isin(own, [*days]) | ~np.isin(other, [*days]))
        links = links.with_changed((self.linked.keys() | self.swept.keys()) - days)
        if erasure != self.erasure:
            links = links.with_changed((changed_days(sums, links.swept) | unread_days) & links.days_linked_with(days))
        return structs.replace(links, erasure=erasure)

    def with_comparison(self, found: Comparison, days: DaySums, others: Collection[int], *, is_sweep: bool) -> Self:
        """Replace the links within `days`, and between `days` and `others`, by the result of a comparison."""
        own_days, all_days = [*days], [*days, *others]

        def is_replaced(own: np.ndarray, other: np.ndarray) -> Booleans:
            has_own_day = np.isin(own, own_days) | np.isin(other, own_days)
            return has_own_day & np.isin(own, all_days) & np.isin(other, all_days)

        return structs.replace(
            self,
            packed=self._without(is_replaced).packed + found.links.tobytes(),
            linked=self.linked | days,
            swept=self.swept | days if is_sweep else self.swept,
            overused=self.overused.union(found.overused),
        )

    def with_changed(self, days: Iterable[int]) -> Self:
        """Mark days as changed, so that the next round compares them with nearby days and with their linked days."""
        changed = {*days}
        linked, swept = ({day: sums[day] for day in sums if day not in changed} for sums in (self.linked, self.swept))
        return structs.replace(self, linked=linked, swept=swept)

    def _without(self, is_dropped: Callable[[np.ndarray, np.ndarray], Booleans]) -> Self:
        """Drop each link for which `is_dropped(own day, other day)` is true."""
        kept = self.rows[~is_dropped(self.rows["hour"] // HOURS_PER_DAY, self.rows["day"])]
        return structs.replace(self, packed=kept.tobytes())


def changed_days(sums: DaySums, known: DaySums) -> set[int]:
    return {day for day, total in sums.items() if known.get(day) != total}
