"""The counts of dead letters, which the overview and the page of dead letters show."""

from typing import NamedTuple


class DeadLetterCount(NamedTuple):
    """The dead letters of one reason, flag, variation, wrong field and topic."""

    reason: str
    flag_key: str | None
    """The flag that the records name, even if it is unknown."""
    variation: str | None
    field: str | None
    records: int
    in_last_hour: int
    newest: int
    """The time of the newest dead letter, in µs."""
    example: str
    """The position of the newest dead letter, in the form that `evidence dlq show` takes."""
