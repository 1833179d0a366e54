"""The forms in which services pass the IDs of units, events, traces and requests."""

from contextlib import suppress
from numbers import Integral
from typing import cast
from uuid import UUID

Id = str | UUID | int


def id_text[Other](value: UUID | int | Other) -> str | Other:
    """Return a UUID in its standard form, and an integer in decimal. Any other value stays as it is. Raises nothing."""
    kind = type(value)  # unlike `isinstance`, this cannot raise
    if issubclass(kind, UUID):
        return str(value)
    if kind is not bool and issubclass(kind, Integral):
        with suppress(ValueError):  # Python refuses to print thousands of digits
            return str(int(cast("int", value)))
    return cast("Other", value)
