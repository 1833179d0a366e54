"""The content of the pipeline's page. The field names are those of its JSON, and must not change."""

from collections.abc import Mapping, Sequence
from datetime import datetime

from msgspec import Struct

from readout.dead_letter_result import OpenDeadLetters, OrphanCount
from sinks.pipeline_health import PipelineHealth


class RecordFlow(Struct, frozen=True, kw_only=True):
    """What became of all records that the lake has read."""

    read: Mapping[str, int]
    """By topic. The other counts, except `facts`, add up to the same total."""
    facts: int
    joined: int
    """The records in these facts."""
    open: int
    """The records whose window is still open."""
    by_unit: int
    """The events that name no flag."""
    unjoined: Mapping[str, int]
    refused: Mapping[str, int]
    """By reason."""
    other: Mapping[str, int]
    """Offsets that were rerouted, removed or lost, or that had no record."""


class ExportOverview(Struct, frozen=True, kw_only=True):
    """A destination of `evidence export tables`."""

    place: str
    format: str
    complete_through: datetime | None
    """`events_once` has each record that was published before this time, and has it once; null if that is not known."""
    events_through: datetime | None
    """It lacks no record from before this time, but a distant copy may wait for a sweep."""
    is_running: bool
    problem: str | None
    """Set if the export should be running, but is silent, fails or is behind."""
    fix: str | None


class PipelineOverview(Struct, frozen=True, kw_only=True):
    """The pipeline at one time. A part that is not known is null."""

    as_of: datetime
    health: PipelineHealth
    records: RecordFlow | None
    checkpoints: Mapping[int, datetime]
    """The time of each partition's last checkpoint. A partition without new records needs none."""
    dead_letters: OpenDeadLetters | None
    orphans: Sequence[OrphanCount] | None
    exports: Sequence[ExportOverview] | None
