"""The `where` of a metric: which values a field must have for an event or a row to count."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Self

from contracts.wire_forms import as_number, as_text

OF_GUARDRAILS: Final = ("severity", "confirmed")
"""Fields of the contract that a condition on guardrail events may name, besides `value`. They are columns."""


@dataclass(frozen=True, slots=True)
class Condition:
    """One field with the values that count.

    Services write the same value as `5` or `"5"`, and as `true` or `"yes"`. Events keep it as a number if it can be
    one, and else as text among their attributes. So each value is here in both forms.
    """

    field: str
    texts: tuple[str, ...]
    numbers: tuple[float, ...]

    @classmethod
    def of(cls, field: str, values: Iterable[str | bool | float]) -> Self:
        given = [*values]
        numbers = (as_number(value) for value in given)
        return cls(
            field=field,
            texts=tuple(sorted({str(as_text(value)) for value in given})),
            numbers=tuple(sorted({float(number) for number in numbers if not isinstance(number, str)})),
        )

    def holds(self, texts: Mapping[str, str], numbers: Mapping[str, float]) -> bool:
        """Return whether an event with these attributes and values counts."""
        if self.field in numbers:
            return numbers[self.field] in self.numbers
        return texts.get(self.field) in self.texts
