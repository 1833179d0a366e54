"""Which outcomes a correction is for."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import pyarrow as pa

from contracts.durations import Instant
from contracts.events import UNASSIGNED_EVENT
from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from contracts.times import format_time
from sinks.formats.arrays import Booleans, DictionaryColumn, map_lookup, to_microseconds


@dataclass(frozen=True)
class OutcomeSelection:
    """Selects outcomes by their event time, and by further criteria. An empty criterion matches every outcome."""

    since: Instant
    until: Instant
    events: Sequence[str] = ()
    flags: Sequence[str] = ()
    """The empty key selects the outcomes without a flag."""
    variations: Sequence[str] = ()
    attributes: Mapping[str, str] = field(default_factory=dict)

    @property
    def event_names(self) -> Sequence[str]:
        """The selected names. A request without a variation is a call outcome too, unless `flags` are given."""
        has_all_calls = DEFAULT_CALL_EVENT in self.events and not self.flags
        return [*self.events, UNASSIGNED_EVENT] if has_all_calls else self.events

    def matches(self, outcomes: pa.Table) -> Booleans:
        """Return which outcomes meet all criteria."""
        is_match = self.matches_except_attributes(outcomes)
        for name, value in self.attributes.items():
            is_match &= DictionaryColumn.encode(map_lookup(outcomes["attributes"], name)).where({value}.__contains__)
        return is_match

    def matches_except_attributes(self, outcomes: pa.Table) -> Booleans:
        time = to_microseconds(outcomes["event_time"])
        is_match = (time >= self.since) & (time < self.until)
        for column, names in (("event", self.event_names), ("flag_key", self.flags), ("variation", self.variations)):
            if names:
                is_match &= DictionaryColumn.encode(outcomes[column]).where(names.__contains__)
        return is_match

    def as_json(self) -> dict[str, Any]:
        """Return the criteria that are set, in the form that the ledger stores."""
        criteria = {
            "since": format_time(self.since, "microseconds"),
            "until": format_time(self.until, "microseconds"),
            "event": [*self.events],
            "flag": [*self.flags],
            "variation": [*self.variations],
            "where": dict(self.attributes),  # `evidence forget` erases IDs in fields of this name
        }
        return {name: criterion for name, criterion in criteria.items() if criterion}
