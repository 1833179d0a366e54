"""The fields `cap` and `cuped` of a metric, which reduce the variance between units."""

import math
import re
from dataclasses import dataclass
from typing import Annotated, Final, Self

from pydantic import BeforeValidator, WithJsonSchema

from contracts.durations import DAY, Duration, parse_duration

DEFAULT_HISTORY: Final = 14 * DAY
MAX_HISTORY: Final = 90 * DAY

IMPORTED_HISTORY_MARK: Final = ".before."
"""Stands between a metric's event and its flag in the name of an outcome from `evidence import --before`."""

IMPORTED_HISTORY_ID: Final = "before-"
"""Precedes the metric's name in the `eventId` of such an outcome."""

_PERCENTILE: Final = r"p([5-9][0-9](?:\.[0-9]{1,4})?)"


@dataclass(frozen=True, slots=True)
class Cap:
    """The highest value that a unit may have."""

    amount: float
    """In the metric's own unit, or a quantile such as 0.999."""
    is_quantile: bool

    @classmethod
    def of(cls, value: object) -> Self:
        """Return the cap that a flag file names; raises ValueError for anything else."""
        match value:
            case str() if percentile := re.fullmatch(_PERCENTILE, value):
                return cls(float(percentile[1]) / 100, is_quantile=True)
            case int() | float() if not isinstance(value, bool) and 0 < value < math.inf:
                return cls(float(value), is_quantile=False)
        raise ValueError("must be a number above 0 such as 500, or a percentile from p50 such as p99.9")


def _parse_history(value: object) -> Duration:
    if isinstance(value, bool):
        return DEFAULT_HISTORY if value else 0
    if isinstance(value, str) and 0 < (length := parse_duration(value)) <= MAX_HISTORY:
        return length
    raise ValueError("must be false, or a duration of at most 90d such as 28d")


CapField = Annotated[
    Cap,
    BeforeValidator(Cap.of),
    WithJsonSchema(
        {
            "anyOf": [{"type": "string", "pattern": f"^{_PERCENTILE}$"}, {"type": "number"}],
            "examples": [500, "p99.9"],
        }
    ),
]
"""A pydantic field: a number or a percentile in the file, a `Cap` in Python."""

HistoryField = Annotated[
    Duration,
    BeforeValidator(_parse_history),
    WithJsonSchema({"type": ["string", "boolean"], "examples": ["28d", False]}),
]
"""A pydantic field: a duration or a boolean in the file, microseconds in Python. 0 stands for `false`."""
