"""The base of the tables that store each event as a few numbers, so that many days of events fit into memory."""

from dataclasses import dataclass, fields
from typing import Final, Self

import numpy as np
import pyarrow as pa

from contracts.flags import Contract
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, to_microseconds
from unit_metrics.kernel.arrays import hash_texts, order_by_unit

UNIT_HASH_COUNT: Final = 2**31
"""The number of distinct unit hashes."""

ANY_VARIATION: Final = -1
"""The variation of an event that names no flag."""


@dataclass
class EventRows:
    """Events in any order. Each field is a column, also in subclasses."""

    time: Integers
    """The event time in µs."""
    unit: Integers
    """A number below `UNIT_HASH_COUNT` that stands for the unit ID."""
    variation: Integers
    """The index of the variation among the sorted names."""

    def __len__(self) -> int:
        return len(self.time)

    @classmethod
    def select(cls, events: EventRows, rows: Integers) -> Self:
        """Return some rows of a table that has the columns of this class, and possibly more."""
        return cls(**{column.name: getattr(events, column.name).take(rows) for column in fields(cls)})

    def at(self, rows: Integers | Booleans) -> Self:
        """Return some of the events."""
        if rows.dtype == bool:
            return self if rows.all() else self.select(self, np.flatnonzero(rows))
        return self.select(self, np.asarray(rows, np.int64))

    def followed_by(self, *others: Self) -> Self:
        if not others:
            return self
        return type(self)(
            **{name: np.concatenate([vars(part)[name] for part in (self, *others)]) for name in vars(self)}
        )

    def by_unit(self, is_chosen: Booleans | None = None) -> Self:
        """Return all events, or the chosen events, in order of unit and time."""
        if is_chosen is None:
            return self.at(order_by_unit(self.unit, self.time))
        rows = np.flatnonzero(is_chosen)
        return self.at(rows[order_by_unit(self.unit[rows], self.time[rows])])

    def by_variation(self) -> Self:
        """Return the events in order of variation. Events of one variation keep their order."""
        return self.at(np.argsort(self.variation.astype(np.int16), kind="stable"))


def read_event_rows(contract: Contract, events: pa.Table) -> EventRows:
    """Return the time, unit and variation of each event. An absent or undeclared variation is `ANY_VARIATION`."""
    variation = np.full(len(events), ANY_VARIATION)
    if "variation" in events.column_names:
        numbers = {name: number for number, name in enumerate(sorted(contract.variations))}
        names = DictionaryColumn.encode(events["variation"])
        variation = names.map_to_integers(lambda name: numbers.get(name, ANY_VARIATION))

    return EventRows(to_microseconds(events["event_time"]), truncate_unit_hashes(read_unit_hashes(events)), variation)


def read_unit_hashes(events: pa.Table | pa.RecordBatch) -> Integers:
    """Return the hash of each event's unit. Rollback rules read these hashes in place of the IDs."""
    is_hashed = "unit_hash" in events.column_names
    return events["unit_hash"].to_numpy().view(np.int64) if is_hashed else hash_texts(events["unit_id"])


def truncate_unit_hashes(hashes: Integers) -> Integers:
    return (hashes >> 32) & (UNIT_HASH_COUNT - 1)
