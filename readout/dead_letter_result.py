"""The counts of dead letters, which the pages show. The field names are those of the JSON."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Literal

import msgspec

Excuse = Literal["copied", "unread", "outside", "other_variation", "foreign", "unrelated"]
"""Why a rejected record does not matter to a test."""


class DeadLetterCount(msgspec.Struct, frozen=True):
    """The dead letters of one reason, flag, variation, wrong field and topic."""

    reason: str
    flag_key: str | None
    """The flag that the records name, even if it is unknown."""
    variation: str | None
    field: str | None
    records: int
    in_last_hour: int
    newest: datetime
    example: str
    """The position of the newest dead letter, in the form that `evidence dlq show` takes."""
    first: datetime
    topic: str

    @property
    def fault(self) -> str:
        return f"{self.reason}: {self.field}" if self.field else self.reason


class OrphanCount(msgspec.Struct, frozen=True):
    """The events of one name whose units have no exposure, but which are no dead letters."""

    flag_key: str
    event: str
    records: int


class DeadLetterStep(msgspec.Struct, frozen=True):
    """The dead letters of one step of time, by fault, such as `schema_violation: unitId`."""

    at: datetime
    faults: Mapping[str, int]


class OpenDeadLetters(msgspec.Struct, frozen=True):
    """The dead letters that are not settled."""

    groups: Sequence[DeadLetterCount] = ()
    """The largest first, but those that may need no person last."""
    step: int = 60
    """Seconds per step."""
    steps: Sequence[DeadLetterStep] = ()
    """The last hour, day or two weeks, whichever is the first to have all letters."""
    complete_through: datetime | None = None
    """Records that were published after this time may be missing; null if that is unknown."""
