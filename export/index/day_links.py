"""The links of a shard, and how far each day has been compared. Pure."""

from collections.abc import Callable, Collection, Iterable
from typing import Self

import msgspec
import numpy as np
from msgspec import structs

from export.index.links import LINK, Comparison, Links
from export.index.record_hashes import HOURS_PER_DAY
from sinks.formats.arrays import Booleans

DaySums = dict[int, tuple[int, int]]
"""For some days since 1970: the sum of the hashes of their events, and of their versions."""


class DayLinks(msgspec.Struct, frozen=True):
    """Each method returns a changed copy."""

    packed: bytes = b""
    linked: DaySums = {}
    """Each day, as it was when it was last compared with the days near it."""
    swept: DaySums = {}
    """Each day, as it was when it was last compared with all days."""
    overused: frozenset[int] = frozenset()
    erasure: str = ""
    """The last `evidence forget` that all links reflect."""

    @property
    def rows(self) -> Links:
        return np.frombuffer(self.packed, LINK)

    def days_linked_with(self, days: Collection[int]) -> set[int]:
        return {*np.unique(self.rows["day"][np.isin(self.rows["hour"] // HOURS_PER_DAY, [*days])]).tolist()}

    def without_deleted(self, sums: DaySums, unread_days: set[int], erasure: str) -> Self:
        """Drop what is known of deleted days, given the sums of the days that are read.

        New records leave a day's links to distant days as they are, until the next sweep. After `evidence forget`, that
        would be too late: a distant hour may show the attributes of a correction.
        """
        days = sums.keys() | unread_days
        links = self._without(lambda own, other: ~np.isin(own, [*days]) | ~np.isin(other, [*days]))
        links = links.with_changed((self.linked.keys() | self.swept.keys()) - days)
        if erasure != self.erasure:
            links = links.with_changed((changed_days(sums, links.swept) | unread_days) & links.days_linked_with(days))
        return structs.replace(links, erasure=erasure)

    def with_comparison(self, found: Comparison, days: DaySums, others: Collection[int], *, is_sweep: bool) -> Self:
        """Replace the links among some days, and between them and others."""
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
        """Let the next round compare these days again, also with the distant days that they are linked with."""
        changed = {*days}
        linked, swept = ({day: sums[day] for day in sums if day not in changed} for sums in (self.linked, self.swept))
        return structs.replace(self, linked=linked, swept=swept)

    def _without(self, is_dropped: Callable[[np.ndarray, np.ndarray], Booleans]) -> Self:
        """Drop links by their two days."""
        kept = self.rows[~is_dropped(self.rows["hour"] // HOURS_PER_DAY, self.rows["day"])]
        return structs.replace(self, packed=kept.tobytes())


def changed_days(sums: DaySums, known: DaySums) -> set[int]:
    return {day for day, total in sums.items() if known.get(day) != total}
