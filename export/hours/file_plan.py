"""Decides which hours of a daily table share a file, and which files are due. Pure."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from export.destination.layout import folder_of, hours_of, is_whole_day, key_of_day, key_of_hour
from export.destination.table import TableFile
from export.index.record_hashes import HOURS_PER_DAY

DIGEST_DIGITS: Final = 10

LARGE_DAY: Final = 50_000
"""A day with this many records has a file per hour. Rewriting it whole would make each round four times dearer."""


class PlannedFile(NamedTuple):
    """A file that a table should have, and those of its hours that have rows."""

    digest: str
    hours: list[int]


def find_small_days(counts: Mapping[int, int], days: Iterable[int]) -> set[int]:
    """Return those of the days that get a single file, given the records of each hour.

    The day after a large day counts as large, so that a large service need not split its day each morning.
    """
    records = Counter[int]()
    for hour, count in counts.items():
        records[hour // HOURS_PER_DAY] += count
    return {day for day in days if max(records[day - 1], records[day]) < LARGE_DAY}


def plan_files(digests: Mapping[int, str], whole_days: Collection[int]) -> dict[str, PlannedFile]:
    """Return the files of some hours, by key. A day's digest is the sum of its hours' digests."""
    files = {}
    by_day = defaultdict[int, list[int]](list)
    for hour in sorted(digests):
        if hour // HOURS_PER_DAY in whole_days:
            by_day[hour // HOURS_PER_DAY].append(hour)
        else:
            files[key_of_hour(hour)] = PlannedFile(digests[hour], [hour])

    for day, hours in by_day.items():
        total = sum(int(digests[hour], 16) for hour in hours) % 16**DIGEST_DIGITS
        files[key_of_day(day)] = PlannedFile(f"{total:0{DIGEST_DIGITS}x}", hours)
    return files


def is_current(digest: str, planned: str) -> bool:
    """Return whether a file has the planned digest. In files of version 0.14.0, ten further digits precede it."""
    return digest[-DIGEST_DIGITS:] == planned


@dataclass(frozen=True)
class FilePlan:
    """The files that a table has, and the files that it should have."""

    existing: Mapping[str, TableFile]
    """They were listed before the plan's snapshot, so another export's newer files are not removed."""
    planned: Mapping[str, PlannedFile]
    first_known_hour: int
    frozen: Collection[str] = ()
    """The keys of the files that stay as they are, like those of unknown days."""

    def due_hours(self) -> list[int]:
        return [hour for key, file in self.planned.items() if self._is_due(key) for hour in file.hours]

    def key_of(self, hour: int) -> str | None:
        """Return the key of the file that has an hour's rows once it is written; None if the hour has no rows."""
        if hour >= self.first_known_hour:
            return self._keys.get(hour)
        keys = key_of_day(hour // HOURS_PER_DAY), key_of_hour(hour)
        return next(filter(self.existing.__contains__, keys), None)

    def keys_of(self, hours: Iterable[int]) -> set[str]:
        return {*filter(None, map(self.key_of, hours))}

    def published_with(self, hours: Iterable[int]) -> set[int]:
        """Return some planned hours, with all other hours of their files, and of the days that change their layout."""
        keys = self.keys_of(hours)
        for folder in self._changing.keys() & map(folder_of, keys):
            keys.update(self._changing[folder])
        return {hour for key in keys for hour in self.planned[key].hours}

    def kept(self, new: Collection[str]) -> set[str]:
        """Return the existing files that stay beside some new files. A day keeps its old layout until it is written."""
        unwritten = self._changing.keys() - map(folder_of, new)
        return {key for key in self.existing if key in self.planned or folder_of(key) in unwritten or self._stays(key)}

    def _is_due(self, key: str) -> bool:
        if self._changing and folder_of(key) in self._changing:
            return True
        has_digest = key in self.existing and is_current(self.existing[key].digest, self.planned[key].digest)
        return not has_digest and key not in self.frozen

    def _stays(self, key: str) -> bool:
        """Return whether a file is frozen, or in the folder of an unknown day. Another writer may have merged it."""
        is_frozen = bool(hours_of(key)) and key in self.frozen and folder_of(key) not in self._changing
        return is_frozen or hours_of(f"{folder_of(key)}/00").start < self.first_known_hour

    @cached_property
    def _keys(self) -> dict[int, str]:
        return {hour: key for key, file in self.planned.items() for hour in file.hours}

    @cached_property
    def _changing(self) -> dict[str, list[str]]:
        """The planned keys of each day that has a file of the other layout, by folder."""
        changing = {}
        for key in self.existing.keys() - self.planned.keys():
            if (hours := hours_of(key)) and hours.start >= self.first_known_hour:
                whole_day = key_of_day(hours.start // HOURS_PER_DAY)
                others = map(key_of_hour, hours) if is_whole_day(key) else [whole_day]
                if planned := [other for other in others if other in self.planned]:
                    changing[folder_of(key)] = planned
        return changing
