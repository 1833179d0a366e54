"""The result of `evidence unit`. The field names are also the names in its JSON."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, Literal

import msgspec

from contracts.flag_files.exclusions import Exclusion
from contracts.wire.columns import Kind

LeftOut = Literal["uncovered", "interrupted"]


class RecordOfUnit(msgspec.Struct, frozen=True, kw_only=True):
    """A record and its fate. Fields that the lake does not keep are null."""

    time: datetime
    """The event time; for a refused record, the time of the Kafka record."""
    topic: str
    partition: int
    offset: int
    fate: str
    """`joined`, `open`, `unjoined`, `refused`, or `by_unit` if the record names a unit but no flag."""
    reason: str | None = None
    """Why it is unjoined or refused."""
    kind: Kind | None = None
    event: str | None = None
    flag_key: str | None = None
    variation: str | None = None
    mismatched: bool | None = None
    """Whether the record names another variation than its window."""
    values: Mapping[str, float] | None = None
    model_route: str | None = None
    prompt_version: str | None = None
    retrieval_profile: str | None = None
    fallback_used: bool | None = None
    failed: bool | None = None
    guardrail: str | None = None
    severity: str | None = None
    confirmed: bool | None = None
    trace_id: str | None = None
    settings: str | None = None
    user_request_id: str | None = None
    own_time: datetime | None = None
    """When a correction is dated, if that is not `time`, which it has from its original."""

    @property
    def place(self) -> str:
        """The record's position in Kafka, in the form that `evidence dlq show` takes."""
        return f"{self.topic}/{self.partition}/{self.offset}"


class UnitWindow(msgspec.Struct, frozen=True, kw_only=True):
    """A fact window, either closed as a fact or still open."""

    variation: str
    start: datetime
    end: datetime
    is_open: bool
    """Whether the window is not closed yet, so that there is no fact."""
    state: str | None
    epoch: int | None
    marks: Sequence[str]
    metrics: Mapping[str, float]
    """The metric values of the fact."""


class MetricOfUnit(msgspec.Struct, frozen=True, kw_only=True):
    """A metric as the readout has it for the unit."""

    name: str
    kind: str
    unit: str | None
    """The attribute that names the metric's unit, such as `customer_id`; null for the assigned unit."""
    value: float | None
    known: datetime
    """When the metric's window ends."""
    is_known: bool
    problem: str | None
    """Why the table that the metric reads gives no value."""
    records: Sequence[str]
    """The positions of the records that the value comes from."""
    is_deleted: bool = False
    """Whether there is no value because events of that time were deleted."""
    measured_in: str | None = None
    left_out: LeftOut | None = None
    """Why the readout takes no value: the source had a gap, or a variation stopped during the window."""


class UnitUnderFlag(msgspec.Struct, frozen=True, kw_only=True):
    """The unit under one flag."""

    flag_key: str | None
    """None for records that name no known flag. If the unit has exactly one flag, such records are shown under it."""
    counts_as: str | None
    """The variation that the unit counts for in the readout; null if it does not count."""
    why: str
    """Why the unit does not count, or caveats if it does."""
    windows: Sequence[UnitWindow] = ()
    metrics: Sequence[MetricOfUnit] = ()
    records: Sequence[RecordOfUnit] = ()
    exclusions: Sequence[Exclusion] = ()
    """The exclusions that keep the unit out: names in `segments`, or objects with `attribute` and `value`."""
    missing_segment: str | None = None
    """The flag's `eligibleSegment`, if the unit does not count because it is not in that segment."""


class PathOfUnit(msgspec.Struct, frozen=True, kw_only=True):
    """All that the lake knows of a unit."""

    unit_id: str
    flags: Sequence[UnitUnderFlag]


REASONS: Final[Mapping[str, str]] = {
    "late": "came after its window had closed",
    "duplicate": "repeats another record",
    "outside_window": "came after the end of the window",
    "no_exposure": "outside the window of any exposure",
    "tombstone": "has no value",
    "not_json": "is not JSON",
    "bad_framing": "has a broken envelope",
    "too_large": "is too large",
    "schema_violation": "has a missing or wrong field",
    "unknown_flag": "names a flag without a flag file",
    "unknown_variation": "names a variation that the flag file does not have",
    "future_timestamp": "has a time in the future",
    "misplaced": "was in the wrong partition",
    "internal": "triggered an internal error",
    "rerouted": "was in the wrong partition, and was copied to the right partition",
}
"""The description of a record for each reason code."""
