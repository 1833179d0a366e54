"""Parses event times into microseconds since the epoch in UTC, singly or as a column, with the same results.

A text must have a date, a time and a zone. Besides RFC 3339, the variants of common serializers are accepted: without
seconds, with a decimal comma, and with the zone as `+0000`, `+00` or `UTC`, after a space or before its name in
brackets. Fractions are truncated to microseconds. Leap seconds are refused.
"""

import re
from datetime import UTC, date, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Final, Literal

from contracts.durations import DAY, MINUTE, Instant, parse_duration
from contracts.errors import SettingsError
from contracts.lazy_modules import LazyModule

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt
    import pyarrow as pa
    import pyarrow.compute as pc
else:
    np = LazyModule("numpy")
    pa = LazyModule("pyarrow")
    pc = LazyModule("pyarrow.compute")

MIN_TIME: Final = 946_684_800_000_000  # 2000-01-01T00:00:00Z: earlier times come from clocks that were never set
MAX_TIME: Final = (
    253_402_300_799_999_999  # the last microsecond of the year 9999; Python and SQL cannot print later ones
)

UNSET_TIMES: Final = frozenset({"", "0001-01-01T00:00:00Z", "0001-01-01T00:00:00"})
"""The texts that services write for a time that was never set. Go and .NET write the year 1."""

_YEAR_2100: Final = 4_102_444_800_000_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_EPOCH_DAY: Final = _EPOCH.toordinal()
_TIME: Final = re.compile(
    r"([0-9]{4})-([0-9]{2})-([0-9]{2})[Tt ]"
    r"([01][0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9])(?:[.,]([0-9]+))?)?"
    r" ?(?:[Zz]|[Uu][Tt][Cc]|([+-])([01][0-9]|2[0-3])(?::?([0-5][0-9]))?)(?:\[[^\[\]]*\])?"
)

_TIME_OF_DAY: Final = re.compile(r"([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?")

_ARROW_SAFE_TIME: Final = (
    r"^2[01][0-9]{2}-((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)[T ]"
    r"([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](\.[0-9]{1,9})?(Z|[+-]([01][0-9]|2[0-3])(:?[0-5][0-9])?)\z"
)
"""Times that Arrow is sure to parse; February 29 is left out. One invalid text would fail the whole cast."""


@lru_cache(maxsize=128)
def parse_time(text: str) -> Instant:
    """Return the microseconds since the epoch of one time; raises ValueError for anything else."""
    match = _TIME.fullmatch(text)
    if match is None:
        raise ValueError("not a time with a zone, such as 2026-06-07T10:15:30Z")
    year, month, day, hour, minute, second, fraction, sign, zone_hour, zone_minute = match.groups()
    days = date(int(year), int(month), int(day)).toordinal() - _EPOCH_DAY
    minutes = days * 1440 + int(hour) * 60 + int(minute)
    if sign:
        offset_minutes = int(zone_hour) * 60 + int(zone_minute or 0)
        minutes -= offset_minutes if sign == "+" else -offset_minutes
    return (minutes * 60 + int(second or 0)) * 1_000_000 + int((fraction or "")[:6].ljust(6, "0"))


def parse_time_or_age(text: str | None, now: Instant) -> Instant | None:
    """Return a time, given as RFC 3339 or as its age, such as `2h`; SettingsError for other text."""
    if text is None:
        return None
    for parse in (parse_time, lambda age: now - parse_duration(age)):
        try:
            return parse(text)
        except ValueError:
            continue
    raise SettingsError(f"{text[:80]!r} is not a time; write 2026-06-07T10:15:30Z, or an age such as 2h")


def parse_time_range(since: str | None, until: str | None, now: Instant) -> tuple[Instant | None, Instant | None]:
    """Return the times of --since and --until. Like `parse_time_or_age`, but also accept a time of day in UTC.

    That means its last occurrence, and for `until` its first occurrence after `since`. So at 00:30, `23:50` to `00:40`
    begins yesterday and ends today.
    """

    def parse(text: str | None, earliest: Instant) -> Instant | None:
        match = _TIME_OF_DAY.fullmatch(text or "")
        if match is None:
            return parse_time_or_age(text, now)
        hour, minute, second = map(int, match.groups("0"))
        time_of_day = (hour * 60 + minute) * MINUTE + second * 1_000_000
        return earliest + (time_of_day - earliest) % DAY

    last_day = now - DAY + 1
    start = parse(since, last_day)
    return start, parse(until, last_day if start is None else start)


def parse_times(texts: pa.StringArray) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
    """Return the microseconds of a column of texts without nulls, and which of them `parse_time` accepts.

    A text that is not accepted has 0 microseconds. Raises nothing for any text.
    """
    times = np.zeros(len(texts), dtype=np.int64)
    is_usual = pc.match_substring_regex(texts, _ARROW_SAFE_TIME)
    accepted = np.array(is_usual, dtype=np.bool_)
    usual = pc.cast(texts.filter(is_usual), pa.timestamp("ns", tz="UTC")).view(pa.int64()).to_numpy()
    times[accepted] = usual // 1_000

    others = np.flatnonzero(~accepted)
    for row, text in zip(others.tolist(), texts.take(others).to_pylist(), strict=True):
        try:
            times[row] = parse_time(text)
        except ValueError:
            continue
        accepted[row] = True
    return times, accepted


def epoch_time(number: float) -> Instant | None:
    """Convert a Unix time in seconds, milliseconds, microseconds or nanoseconds to microseconds.

    The unit is inferred from the magnitude, for times from 2000 to 2100. Other numbers give None.
    """
    for factor in (1_000_000, 1_000, 1):
        if MIN_TIME <= number * factor < _YEAR_2100:
            return round(number * factor)
    if MIN_TIME * 1_000 <= number < _YEAR_2100 * 1_000:
        return round(number * 0.001)
    return None


def record_time(milliseconds: int) -> Instant:
    """Return a Kafka record's own time.

    Producers may send any 64-bit number, such as -1 for none or microseconds in place of milliseconds. Times before
    1970 and after 9999 are clamped, so that every library can store and print them.
    """
    return max(0, min(milliseconds, MAX_TIME // 1000)) * 1000


def to_datetime(microseconds: Instant) -> datetime:
    """Return the time as a datetime in UTC, clamped to the years 1970 to 9999."""
    return _EPOCH + timedelta(microseconds=max(0, min(microseconds, MAX_TIME)))


def to_microseconds(time: datetime) -> Instant:
    """Return a time with a zone as microseconds since the epoch."""
    return (time - _EPOCH) // timedelta(microseconds=1)


def format_minute(microseconds: Instant) -> str:
    """Return a time in UTC for people, such as `2026-06-07 10:16`."""
    return format_time(microseconds)[:16].replace("T", " ")


def format_time(microseconds: Instant, timespec: Literal["milliseconds", "microseconds"] = "milliseconds") -> str:
    """Return the time as RFC 3339 in UTC, truncated, and clamped to the years 1970 to 9999."""
    seconds, fraction = divmod(max(0, min(microseconds, MAX_TIME)), 1_000_000)
    if timespec == "milliseconds":
        return f"{_format_seconds(seconds)}.{fraction // 1_000:03}Z"
    return f"{_format_seconds(seconds)}.{fraction:06}Z"


@lru_cache(maxsize=128)
def _format_seconds(seconds: int) -> str:
    """Return date and time without a zone. It is cached: it takes 2 µs, and successive events share their second."""
    return (_EPOCH + timedelta(seconds=seconds)).isoformat().removesuffix("+00:00")
