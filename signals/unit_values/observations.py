"""The few numbers per event that a rollback rule keeps for a metric."""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final, Self, cast

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.calls import Codes
from unit_metrics.kernel.event_rows import EventRows

EXPOSED: Final = np.nan
"""The placeholder in `EventArrays.value` that identifies an event as an exposure."""

IGNORED: Final = np.inf
"""The value of an event that a metric does not count. It may still make another event a duplicate."""

UNREADABLE_VALUE: Final = -np.inf
"""The value of an event whose field was not a number. The metric's `missing` does not apply to such an event."""

ALWAYS_SAMPLED_UNIT: Final = 0
"""The unit hash for events that sampling must always keep."""

UNTESTED: Final = -1
EXCLUDED: Final = -2
OFFLINE: Final = -3
"""Labels of exposures outside the test: not assigned at random, of an excluded segment, in the state `offline`."""


type Observations = Any
"""What a rule keeps of events, which only that rule reads: `EventArrays`, or `CallEvents` for a rule on requests."""


@dataclass
class EventArrays(EventRows):
    """Exposures and readings. Columns that are not given are 0."""

    value: Floats
    """The event's value. For a boolean, true is 1 and false is 0."""
    label: npt.NDArray[np.int16] = field(default_factory=lambda: np.empty(0, np.int16))
    """A code whose meaning depends on the kind of event.

    A reading has 1 if it belongs to a ratio's denominator, and otherwise 0. An exposure has the index of its segment,
    or a negative code such as `EXCLUDED` if it is outside the test.
    """
    key: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """A hash shared by the copies of an event; 0 if there are none."""
    rank: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """The order of publication of an event without a flag. An exposure has the `request_code` of its trace here."""
    checksum: Codes = field(default_factory=lambda: np.empty(0, np.int32))
    version: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """The version of an outcome."""
    subject: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """A hash shared by an outcome and its corrections; 0 for a change from the relay."""
    request_code: Codes = field(default_factory=lambda: np.empty(0, np.int32))
    """As in `unit_metrics.kernel.outside_events`. An exposure has that of its `userRequestId`."""

    def __post_init__(self) -> None:
        for name, column in vars(self).items():
            if not len(column):
                setattr(self, name, np.zeros(len(self.time), column.dtype))

    @classmethod
    def empty(cls) -> Self:
        return cls(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0))

    @property
    def is_exposure(self) -> Booleans:
        return np.isnan(self.value)

    @property
    def has_versions(self) -> Booleans:
        """Which outcomes have a version, or share their subject with one that has. They are needed at any age."""
        if not self.version.any():
            return np.zeros(len(self), bool)
        return np.isin(self.subject, self.subject[(self.version > 0) & (self.subject != 0)])


@dataclass
class StepArrays(EventArrays):
    """The observations of a metric that counts requests. The added columns are as in `Attempts` and `TimedOutcomes`."""

    copy: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    """A hash shared by the copies of an exposure, whose `key` may be its trace."""
    call_id: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    request_key: Integers = field(default_factory=lambda: np.empty(0, np.int64))
    marks: Codes = field(default_factory=lambda: np.empty(0, np.uint8))
    is_from_client: Booleans = field(default_factory=lambda: np.empty(0, bool))
    latency: Floats = field(default_factory=lambda: np.empty(0))
    cost: Floats = field(default_factory=lambda: np.empty(0))
    tokens: Floats = field(default_factory=lambda: np.empty(0))
    bill_rule: Codes = field(default_factory=lambda: np.empty(0, np.int8))


def without_step_columns(events: EventArrays) -> EventArrays:
    """Return the same arrays without those of `StepArrays`, so that a later selection copies less."""
    return EventArrays(*(getattr(events, column.name) for column in fields(EventArrays)))


def concatenate[Rows: EventRows](parts: Sequence[Rows]) -> Rows:
    """Return the events of all parts, in the type of the parts. There must be at least one part, which may be empty."""
    filled = [*filter(len, parts)] or parts[:1]
    if any(isinstance(part, StepArrays) for part in filled):  # the other part of a ratio lacks their columns
        filled = [cast("Rows", StepArrays(**vars(part))) for part in filled]

    first, *others = filled
    return first.followed_by(*others)
