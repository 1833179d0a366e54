"""Describes which entries to read."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from contracts.durations import Instant
from contracts.flag_files.fields import EventSubject
from sinks.formats.arrays import Integers
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan, is_during
from unit_metrics.lake.metrics import EventName

ID_RECOUNTS: Final = ("all events", "first copies", "last copies")
"""The scopes in which doubted IDs are overruled; see `unit_metrics.entries.doubted_ids`."""

BILL_RECOUNTS: Final = {BillRule.COPIES: "bills as copies", BillRule.FURTHER_CALLS: "bills as further calls"}
"""The scopes in which doubted bills follow another rule."""

OUTSIDE_RECOUNTS: Final[Mapping[EventSubject, str]] = {"unit": "with outside events", "request": "no outside events"}
"""The recounts in which each metric without an `about` has one of its values; see `kernel.outside_events`.

They can hide harm in recent traffic too, so each scope has them, under the name of `recount_in`.
"""


def recount_in(scope: str, recount: str) -> str:
    return f"{scope}, {recount}"


@dataclass(frozen=True, slots=True)
class EntryQuery:
    """Which entries to read."""

    scopes: Mapping[str, Sequence[TimeSpan]]
    """The time spans of at most eight scopes, by name.

    A scope is a part of the release, such as the A/B test or the last day. A unit has one entry in each scope in which
    it was exposed.
    """
    variations: Sequence[str]
    """The compared variations; control is first."""
    unit: str | None = None
    """The attribute that names the unit, such as `customer_id`; None for the assigned unit."""
    attributes: Sequence[str] = ()
    ids: Sequence[str] = ()
    """Attributes with too many distinct values to keep as text. Entries store only their hashes."""
    segments: Sequence[str] = ()
    """Names in the `segments` of exposures; at most eight."""
    flagless_events: Collection[EventName] = ()
    """The events that may name no flag."""
    unreadable_metrics: Collection[str] = ()
    """The metrics whose table is known to be unreadable. A task fails if it cannot read any other table."""
    with_ids: bool = False
    """Whether entries have the ID of their unit, all their `retries`, and the single values of all per-call metrics."""
    with_profiles: bool = False
    """Whether entries have all `attributes` and `segments` of their exposure, as `profiles` encodes them."""
    only: tuple[str, ...] = ()
    """If there are any, only the units with these IDs are read. Their entries also list their counted readings."""
    grows_until: Instant = ALL_TIME.until
    """From this time on, only events within a metric's `minimumWindow` count."""
    with_recounts: bool = False
    """Whether units are also counted in the other ways of `recounts`."""
    outages: Mapping[str, Sequence[TimeSpan]] = field(default_factory=dict)
    """Further recounts by name. Each leaves its times out of all variations, like the state `offline`."""

    @property
    def recounts(self) -> dict[str, str]:
        """The names of the scopes that count the units of another scope in another way, each with that scope."""
        if not self.with_recounts:
            return {}
        of_first = dict.fromkeys([*ID_RECOUNTS, *BILL_RECOUNTS.values(), *self.outages], next(iter(self.scopes)))
        of_each = {recount_in(scope, name): scope for scope in self.scopes for name in OUTSIDE_RECOUNTS.values()}
        return of_first | of_each

    @property
    def scope_bits(self) -> dict[str, int]:
        """The number of each scope's bit in the entries' column `scopes`. Recounts follow the other scopes."""
        return {scope: bit for bit, scope in enumerate([*self.scopes, *self.recounts])}

    @property
    def in_column_order(self) -> Self:
        """The same query, with its names in the order of their numbered columns and bits.

        Callers list names by frequency. Stored rows must stay valid when two names swap their ranks.
        """
        return replace(self, attributes=sorted(self.attributes), ids=sorted(self.ids), segments=sorted(self.segments))

    def scopes_at(self, times: Integers) -> npt.NDArray[np.uint8]:
        """Return for each time a bit for each scope that contains it."""
        bits = np.zeros(len(times), np.uint8)
        for number, spans in enumerate(self.scopes.values()):
            bits |= is_during(spans, times).view(np.uint8) * np.uint8(1 << number)
        return bits
