"""The entries of `exclusions` in a flag file: who does not take part in a test.

exclusions:
  - staff                   # exposures that name `staff` in `segments`
  - {plan: enterprise}      # exposures with this value of an attribute
  - {region: [eu, uk]}      # the same as two entries
  - {plan: null}            # exposures without the attribute
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from pydantic import BeforeValidator, Discriminator, Tag, WithJsonSchema

from contracts.events import Name
from contracts.wire.forms import as_text

_PLAIN_WORD: Final = re.compile(r"(?!(true|false|null)$)[a-z_][\w.-]*", re.ASCII | re.IGNORECASE)
"""Text that YAML reads as text without quotes."""


@dataclass(frozen=True, slots=True)
class AttributeValue:
    """The exposures that have one value of an attribute. The value None stands for those without the attribute."""

    attribute: str
    value: str | None

    def __str__(self) -> str:
        return f"no {self.attribute}" if self.value is None else f"{self.attribute} {self.value}"


Exclusion = str | AttributeValue
"""A name in the `segments` of exposures, or a value of an attribute."""


def read_exclusions(entries: Iterable[str | Mapping[str, Iterable[str | None]]]) -> tuple[Exclusion, ...]:
    """Return the exclusions that valid entries stand for, one per value."""
    exclusions: list[Exclusion] = []
    for entry in entries:
        if isinstance(entry, str):
            exclusions.append(entry)
        else:
            exclusions += [AttributeValue(name, value) for name, values in entry.items() for value in values]
    return tuple(dict.fromkeys(exclusions))


def exclusions_line(exclusions: Iterable[Exclusion]) -> str:
    """Return the line of a flag file for these exclusions, such as `exclusions: [staff, {plan: enterprise}]`."""
    return f"exclusions: [{', '.join(map(write_entry, dict.fromkeys(exclusions)))}]"


def write_entry(exclusion: Exclusion) -> str:
    """Return a name, or a value of an attribute, as the entry of a list in a flag file."""
    if isinstance(exclusion, str):
        return _write_text(exclusion)
    return f"{{{_write_text(exclusion.attribute)}: {_write_text(exclusion.value)}}}"


def _write_text(text: str | None) -> str:
    """Return a YAML scalar. Values come from events, so anything but a plain word is quoted and escaped."""
    if text is None:
        return "null"
    if _PLAIN_WORD.fullmatch(text):
        return text
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in quoted)


def _read_attribute(entry: Mapping[str, object]) -> dict[str, tuple[object, ...]]:
    """Return an entry with a tuple of values. Numbers and booleans become text, as in the attributes of events."""
    if len(entry) != 1:
        raise ValueError("must name one attribute; write an entry for each, such as [{plan: enterprise}, {region: eu}]")

    [(name, wanted)] = entry.items()
    values = tuple(map(as_text, wanted if isinstance(wanted, list) else [wanted]))
    if not values or not all(isinstance(value, str | None) for value in values):
        raise ValueError("must have a value or a list of values, such as {plan: enterprise} or {plan: [team, pro]}")
    return {name: values}


_SCALARS: Final = ["string", "number", "boolean", "null"]
_ATTRIBUTE_SCHEMA: Final = {
    "type": "object",
    "minProperties": 1,
    "maxProperties": 1,
    "additionalProperties": {"type": [*_SCALARS, "array"], "items": {"type": _SCALARS}, "minItems": 1},
}

ExclusionEntry = Annotated[
    Annotated[Name, Tag("[segment]")]
    | Annotated[
        dict[Name, tuple[str | None, ...]],
        BeforeValidator(_read_attribute),
        WithJsonSchema(_ATTRIBUTE_SCHEMA),
        Tag("[attribute]"),
    ],
    Discriminator(lambda entry: "[attribute]" if isinstance(entry, dict) else "[segment]"),
]
"""The type of one entry of `exclusions`, as it is written in flag files."""

ExcludedUnit = Annotated[str, BeforeValidator(as_text), WithJsonSchema({"type": ["string", "integer"]})]
"""The type of one entry of `excludedUnits`. A number becomes text, as in the `unitId` of events."""
