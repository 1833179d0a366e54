"""Stores each event as a few numbers, so that many days of events fit into memory."""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats

UNIT_HASH_COUNT: Final = 2**31
"""The number of distinct unit hashes."""

EXPOSED: Final = np.nan
"""The placeholder in `EventArrays.value` that identifies an event as an exposure."""

IGNORED: Final = np.inf
"""The value of an event that a metric does not count. It may still make another event a duplicate."""

UNREADABLE_VALUE: Final = -np.inf
"""The value of an event whose field was not a number. The metric's `missing` does not apply to such an event."""

ALWAYS_SAMPLED_UNIT: Final = 0
"""The unit hash for events that sampling must always keep."""

ANY_VARIATION: Final = -1
"""The variation of an event that names no flag."""

UNTESTED: Final = -1
EXCLUDED: Final = -2
OFFLINE: Final = -3
"""Labels of exposures outside the test: not assigned at random, of an excluded segment, in the state `offline`."""


@dataclass(slots=True)
class EventArrays:
    """Events in any order. Columns that are not given are 0."""

    time: Integers
    """The event time in µs."""
    unit: Integers
    """A hash of the unit ID."""
    variation: Integers
    """The index of the variation among the sorted names."""
    value: Floats
    """The event's value. For a boolean, true is 1 and false is 0."""
    label: npt.NDArray[np.int16] = field(default_factory=lambda: np.empty(0, np.int16))
    """A code whose meaning depends on the kind of event.

    A reading has 1 if it belongs to a ratio's denominator, and otherwise 0. An exposure has the index of its segment,
    or a negative code such as `EXCLUDED` if it is outside the test.
    """
    key: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """A hash shared by the copies of an event, or by the attempts of a request; 0 if there are none."""
    rank: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """Orders the copies of an event. It is the checksum, or the order of arrival for an event without a flag."""
    version: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """The version of a relayed event. The highest version counts, whatever its rank."""

    def __post_init__(self) -> None:
        for name in ("label", "key", "rank", "version"):
            if not len(column := getattr(self, name)):
                setattr(self, name, np.zeros(len(self.time), column.dtype))

    def __len__(self) -> int:
        return len(self.time)

    @property
    def is_exposure(self) -> Booleans:
        return np.isnan(self.value)

    def at(self, rows: Integers | Booleans) -> Self:
        """Return some of the events."""
        if rows.dtype == bool:
            if rows.all():
                return self
            rows = np.flatnonzero(rows)
        return type(self)(*(getattr(self, name).take(rows) for name in _COLUMNS))

    def by_unit(self) -> Self:
        """Return the events in order of unit and time. Two plain sorts take a fifth of the time of `lexsort`."""
        by_time = np.argsort(self.time)
        bits = len(self).bit_length()
        ranked = np.sort(self.unit.take(by_time) << bits | np.arange(len(self)))
        return self.at(by_time.take(ranked & (1 << bits) - 1))

    def by_variation(self) -> Self:
        """Return the events in order of variation. Events of one variation keep their order."""
        return self.at(np.argsort(self.variation.astype(np.int16), kind="stable"))


_COLUMNS: Final = [column.name for column in fields(EventArrays)]
_EMPTY: Final = EventArrays(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0))


def concatenate(parts: Sequence[EventArrays]) -> EventArrays:
    """Return the events of all parts."""
    filled = [*filter(len, parts)]
    if len(filled) == 1:
        return filled[0]
    return EventArrays(*(np.concatenate([getattr(part, name) for part in (_EMPTY, *parts)]) for name in _COLUMNS))
