"""The grammar of `where`, for flag files, source files and imports: which values a field must have.

Two texts match if they are equal. Where either side is a number or a boolean, both are compared as numbers, since
services write the same value as `5` or `"5"`, and as `true`, `1` or `"yes"`. Empty text is no value.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Final, Self
from uuid import UUID

from pydantic import AfterValidator, WithJsonSchema

from contracts.wire.forms import as_number
from contracts.wire.spellings import find_number

GUARDRAIL_CONDITION_FIELDS: Final = ("severity", "confirmed")
"""The standard fields of guardrail events that a condition may name, besides `value`. They are stored as columns."""

BOOLEAN_WORDS: Final = {
    **dict.fromkeys(["true", "t", "yes", "y", "on"], 1.0),
    **dict.fromkeys(["false", "f", "no", "n", "off"], 0.0),
}

_MAX_NUMBER: Final = 1e308

_TYPES: Final = ["string", "number", "boolean", "null"]
_VALUES: Final = {"type": [*_TYPES, "array"], "items": {"type": _TYPES}, "minItems": 1}
_NEGATION: Final = {
    "type": "object",
    "properties": {"not": _VALUES},
    "required": ["not"],
    "additionalProperties": False,
}


@dataclass(frozen=True, slots=True)
class Condition:
    """A field with the values that it must have, or must not have if `is_negated`."""

    field: str
    texts: tuple[str, ...]
    numbers: tuple[float, ...]
    """Booleans are 1 and 0. Integers stay exact, since they may be IDs."""
    has_null: bool = False
    is_negated: bool = False

    @classmethod
    def of(cls, field: str, wanted: object) -> Self:
        """Read a value, a list of values, or `{not: …}` with either. Raises ValueError for anything else."""
        is_negated = False
        if isinstance(wanted, Mapping) and wanted.keys() == {"not"}:
            is_negated = True
            wanted = wanted["not"]

        values = wanted if isinstance(wanted, list | tuple) else [wanted]
        if not values:
            raise ValueError("is empty; add at least one entry")
        if not all(isinstance(value, str | int | float | None) for value in values):
            raise ValueError("must be text, a number, true or false, null, a list of these, or {not: …}")

        texts = {value for value in values if isinstance(value, str) and value}
        numbers = {+value for value in values if isinstance(value, int | float)}
        if not all(abs(number) < _MAX_NUMBER for number in numbers):
            raise ValueError("must be a finite number")
        return cls(field, tuple(sorted(texts)), tuple(sorted(numbers)), None in values or "" in values, is_negated)

    @property
    def quoted_numbers(self) -> list[float]:
        """The numbers that `texts` represent, such as 5 for "5"."""
        return [number for number in map(_read_number, self.texts) if number is not None]

    @property
    def passing_texts(self) -> tuple[str, ...]:
        """Texts that certainly meet the condition. Looking one up is faster than `matches`."""
        return () if self.is_negated else self.texts

    @property
    def needs_field(self) -> bool:
        """Whether the condition uses neither `null` nor `not`, and so assumes that events have the field."""
        return not (self.has_null or self.is_negated)

    def matches(self, value: object) -> bool:
        """Return whether a field with this value meets the condition.

        An object or a list is not null, but equals no listed value.
        """
        if value is None or value == "":
            is_listed = self.has_null
        elif isinstance(value, str):
            is_listed = value in self.texts or (bool(self.numbers) and _read_number(value) in self.numbers)
        elif isinstance(value, Decimal):
            return self.matches(_read_number(str(value)))
        elif isinstance(value, UUID | date):
            return self.matches(value.isoformat() if isinstance(value, date) else str(value))
        else:
            is_listed = value in self.numbers or value in self.quoted_numbers
        return is_listed != self.is_negated

    def holds(self, texts: Mapping[str, str], numbers: Mapping[str, float]) -> bool:
        """Return whether an event with these text attributes and numeric values meets the condition."""
        return self.matches_stored(texts.get(self.field), find_number(numbers, self.field))

    def matches_stored(self, text: str | None, number: float | None) -> bool:
        """Return whether a field of a stored event meets the condition.

        The field may be stored as an attribute (`text`), as a value (`number`), or as both. With both, the number is
        compared, unless the text is the original spelling of that number, such as "1.10".
        """
        if number is None or (text is not None and as_number(text) == number):
            return self.matches(text)
        return self.matches(number)


def _read_number(text: str) -> float | None:
    number = as_number(text)
    if isinstance(number, str):
        return BOOLEAN_WORDS.get(text.strip().lower())
    exact = Decimal(text) if text.removeprefix("-").isdigit() else None
    return float(number) if exact is None else int(exact)


def _validate(wanted: object) -> object:
    Condition.of("", wanted)
    return wanted


WhereValue = Annotated[Any, AfterValidator(_validate), WithJsonSchema({"anyOf": [_VALUES, _NEGATION]})]
"""The type of one entry of `where`, as it is written in YAML files."""
