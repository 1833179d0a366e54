"""Margins of flag files: how much worse a metric may get, as in `10%` of control or `0.01` in the metric's own unit."""

import math
import re
from dataclasses import dataclass
from typing import Annotated, Final, Self

from pydantic import BeforeValidator, WithJsonSchema

_PER_CENT: Final = re.compile(r"([0-9]{1,6}(?:\.[0-9]{1,6})?) ?%")
_PROBLEM: Final = "must be a share of control such as 10%, or a number above 0 in the metric's own unit such as 0.01"


@dataclass(frozen=True, slots=True)
class Margin:
    """How much worse than control a metric may be."""

    amount: float
    """Always positive: 0.1 for a relative margin of 10%, or 0.01 for an absolute margin of one percentage point."""
    is_relative: bool

    @classmethod
    def of(cls, value: object) -> Self:
        """Return the margin that a flag file names; raises ValueError for anything else."""
        match value:
            case str() if percent := _PER_CENT.fullmatch(value.strip()):
                amount = float(percent[1]) / 100
                is_relative = True
            case int() | float() if not isinstance(value, bool):
                amount = float(value)
                is_relative = False
            case _:
                raise ValueError(_PROBLEM)
        if not 0 < amount < math.inf:
            raise ValueError(_PROBLEM)
        return cls(amount, is_relative)

    def in_unit_of(self, control: float) -> float:
        """Return the margin in the metric's own unit, given control's value."""
        return self.amount * abs(control) if self.is_relative else self.amount

    def problem_for_share(self, goal: str) -> str | None:
        """Return an error message if this margin is so large that a proportion could never exceed it."""
        # A bad rate can rise by more than 100%, for example from 1% to 3%.
        if self.amount < 1 or (self.is_relative and goal == "decrease"):
            return None
        points = 5 if self.is_relative or self.amount >= 100 else self.amount  # noqa: PLR2004 - percent
        return f"the margin {self} is too large for a proportion; for a {points:g}-point margin, write {points / 100:g}"

    def __str__(self) -> str:
        """Return the margin as it is written in a flag file."""
        return f"{self.amount * 100:g}%" if self.is_relative else f"{self.amount:g}"


DEFAULT_MARGIN: Final = Margin(0.1, is_relative=True)
"""The margin of a guardrail metric whose flag file sets no margin."""

MarginField = Annotated[
    Margin,
    BeforeValidator(Margin.of),
    WithJsonSchema(
        {
            "anyOf": [{"type": "string", "pattern": "^[0-9]{1,6}(\\.[0-9]{1,6})? ?%$"}, {"type": "number"}],
            "examples": ["10%", 0.01],
        }
    ),
]
"""A pydantic field: text or a number in the file, a `Margin` in Python."""
