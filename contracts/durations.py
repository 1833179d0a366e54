"""The types of times, and durations as people write them: `90s`, `1h30m`, `7d`, or ISO 8601 such as `PT10M`."""

import re
from typing import Annotated, Final

from pydantic import BeforeValidator, WithJsonSchema

Instant = int
"""A point in time, in microseconds since the Unix epoch. The monotonic clock, `mono`, has its own epoch."""

Duration = int
"""A length of time, in microseconds."""

SECOND: Final = 1_000_000
MINUTE: Final = 60 * SECOND
HOUR: Final = 60 * MINUTE
DAY: Final = 24 * HOUR

_MAX_DURATION: Final = 100 * 366 * DAY  # a century; added to an event time, it still fits 64 bits

_UNITS: Final = {"us": 1, "ms": 1_000, "s": 1_000_000, "m": MINUTE, "h": HOUR, "d": DAY, "w": 7 * DAY}
_PART: Final = re.compile(r"([0-9]+)(?:\.([0-9]+))?(us|ms|[smhdw])", re.IGNORECASE)

_N: Final = "[0-9]{1,18}"
_SECONDS: Final = rf"{_N}(?:\.[0-9]{{1,6}})?S"
_PATTERN: Final = (
    rf"^(?:(?:{_N}w)?(?:{_N}d)?(?:{_N}h)?(?:{_N}m)?(?:{_N}s)?(?:{_N}ms)?(?:{_N}us)?"
    rf"|P(?:{_N}W)?(?:{_N}D)?(?:T(?:{_N}H(?:{_N}M)?(?:{_SECONDS})?|{_N}M(?:{_SECONDS})?|{_SECONDS}))?)$"
)
"""Matches both notations, also in JSON Schemas. It matches "" and "P" too, which `_MIN_LENGTH` rules out."""
_MIN_LENGTH: Final = 2


def parse_duration(text: str) -> Duration:
    """Parse a duration.

    Accepts whole numbers with `us`, `ms`, `s`, `m`, `h`, `d`, `w`, largest unit first and each at most once (`1h30m`),
    and ISO 8601 durations of weeks, days, hours, minutes and seconds (`PT0.5S`; months and years have no fixed length).
    Raises ValueError for anything else, and for more than a century.
    """
    if len(text) < _MIN_LENGTH or not re.fullmatch(_PATTERN, text):
        raise ValueError(f"{text[:64]!r} is not a duration; write it as 90s, 10m, 24h, 7d, 1h30m or PT10M")
    parts = _PART.findall(text)  # only seconds may have a fraction
    total = sum(int(whole) * _UNITS[unit.lower()] + int(fraction.ljust(6, "0")) for whole, fraction, unit in parts)
    if total > _MAX_DURATION:
        raise ValueError(f"{text[:64]!r} is longer than a century")
    return total


def format_duration(microseconds: Duration) -> str:
    """Format a duration for a flag file, in the largest unit (up to days) that gives a whole number: 90m, 7d."""
    unit = next(name for name in ("d", "h", "m", "s", "ms", "us") if microseconds % _UNITS[name] == 0)
    return f"{microseconds // _UNITS[unit]}{unit}"


def _from_text(value: object) -> int:
    if not isinstance(value, str):
        raise ValueError("is not a duration; write it as 90s, 10m, 24h or 7d")  # noqa: TRY004 -- pydantic reads ValueError
    return parse_duration(value)


DurationText = Annotated[
    Duration,
    BeforeValidator(_from_text),
    WithJsonSchema({"type": "string", "minLength": _MIN_LENGTH, "pattern": _PATTERN, "examples": ["10m", "24h"]}),
]
"""A pydantic field: text in the file, microseconds in Python."""
