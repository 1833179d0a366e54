"""Describes which entries to read."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from unit_metrics.population.traffic import ALL_TIME, TimeSpan
from unit_metrics.query.metrics import EventName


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
    """Whether entries have the ID of their unit, and the individual values of all per-call metrics."""
    only: str | None = None
    """If set, only the unit with this ID is read."""
    grows_until: int = ALL_TIME.until
    """From this time on, only events within a metric's `minimumWindow` count."""

    @property
    def scope_bits(self) -> Iterator[tuple[int, int]]:
        """Each time at which a scope begins or ends, with a bit mask of the scopes active just before it."""
        for time in sorted({time for spans in self.scopes.values() for span in spans for time in span}):
            lasts = (any(span.since < time <= span.until for span in spans) for spans in self.scopes.values())
            yield time, sum(1 << number for number, is_lasting in enumerate(lasts) if is_lasting)
