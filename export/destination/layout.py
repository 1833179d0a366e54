"""The two layouts of a day in a daily table: one file, or a file per hour. Readers must never see both. Pure."""

from collections import defaultdict
from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from functools import cache
from typing import Final, NamedTuple

from contracts.durations import DAY, HOUR
from contracts.times import to_datetime, to_microseconds

WHOLE_DAY: Final = "day"
"""The name of a day's only file, in the place of an hour such as `07`."""


class FileChange(NamedTuple):
    """The keys to publish and to remove."""

    new: set[str]
    removed: set[str]


@cache
def key_of_hour(hour: int) -> str:
    return f"{to_datetime(hour * HOUR):dt=%Y-%m-%d/%H}"


def folder_of_day(day: int) -> str:
    return f"{to_datetime(day * DAY):dt=%Y-%m-%d}/"


@cache
def key_of_day(day: int) -> str:
    return folder_of_day(day) + WHOLE_DAY


@cache
def hours_of(key: str) -> range:
    """Return the hours since 1970 of a file; none for another writer's file."""
    folder, _, name = key.partition("/")
    first_hour, count = ("00", DAY // HOUR) if name == WHOLE_DAY else (name, 1)
    try:
        start = datetime.fromisoformat(f"{folder.removeprefix('dt=')}T{first_hour}")
    except ValueError:
        return range(0)
    first = to_microseconds(start.replace(tzinfo=UTC)) // HOUR
    return range(first, first + count)


def folder_of(key: str) -> str:
    return key.rpartition("/")[0]


def is_whole_day(key: str) -> bool:
    return key.endswith(f"/{WHOLE_DAY}")


def fit_change(current: Iterable[str], new: Collection[str], removed: Collection[str]) -> FileChange:
    """Fit a change to the keys that a table has now, since another export may have changed a day's layout.

    A day's file replaces all its hours. Hours replace a day's file only if the change removes that file, because only
    then does it have all hours. Otherwise they are left out, and the next round finds the day due.
    """
    by_folder = defaultdict[str, set[str]](set)
    for key in current:
        by_folder[folder_of(key)].add(key)

    change = FileChange({*new}, {*removed})
    for key in new:
        others = by_folder[folder_of(key)] - {key}
        if is_whole_day(key):
            change.removed.update(others)
        elif any(map(is_whole_day, others.difference(removed))):
            change.new.remove(key)
    return change
