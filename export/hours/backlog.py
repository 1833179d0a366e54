"""Chooses the order in which due hours are written, so that none waits forever. Pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

RECORDS_PER_QUERY: Final = 2_000_000
"""Hours are read together up to this size, because each query searches all of its files for copies."""


class Queue(NamedTuple):
    """The due hours of a table, in groups that are read together."""

    urgent: list[list[int]]
    """A step writes these even if it has no time left."""
    others: list[list[int]]


class Backlog:
    """Remembers for each table since which step its hours are due.

    A step writes the two newest groups of hours, the group that has waited longest, and further groups, the newest
    first, while there is time. In heavy traffic, the two newest groups alone are always due, and take all the time.
    """

    def __init__(self) -> None:
        self.step = 0
        self._due_since: dict[str, dict[int, int]] = {}

    def begin_step(self, due: Mapping[str, Iterable[int]]) -> None:
        """Note the hours that are due now, by table."""
        self.step += 1
        for table, hours in due.items():
            since = self._due_since.get(table, {})
            self._due_since[table] = {hour: since.get(hour, self.step) for hour in hours}

    def remove(self, table: str, written: Iterable[int]) -> None:
        for hour in written:
            del self._due_since[table][hour]

    def due(self, table: str) -> Collection[int]:
        return self._due_since[table].keys()

    def has_hours_since(self, step: int) -> bool:
        """Return whether an hour that was due in a step has not been written since."""
        return any(since <= step for of_table in self._due_since.values() for since in of_table.values())

    def longest_waiting(self, table: str, counts: Mapping[int, int]) -> list[int]:
        """Return a group of the hours that have waited longest, given their records. Among equals, the newest."""
        since = self._due_since[table]
        return next(_group(sorted(since, key=lambda hour: (since[hour], -hour)), counts), [])


def queue_hours(hours: Collection[int], counts: Mapping[int, int], overdue: Collection[int]) -> Queue:
    """Divide some due hours into groups. Those that are `overdue` are urgent, like the newest."""
    newest_first = sorted(hours, reverse=True)
    newest = [*_group(newest_first, counts)][:2]
    rest = newest_first[sum(map(len, newest)) :]
    return Queue(
        urgent=[*newest, *_group((hour for hour in rest if hour in overdue), counts)],
        others=[*_group((hour for hour in rest if hour not in overdue), counts)],
    )


def _group(hours: Iterable[int], counts: Mapping[int, int]) -> Iterator[list[int]]:
    """Divide hours into groups of up to `RECORDS_PER_QUERY` records, in their order. A larger hour stays alone."""
    group: list[int] = []
    records = 0
    for hour in hours:
        if group and records + counts.get(hour, 0) > RECORDS_PER_QUERY:
            yield group
            group = []
            records = 0
        group.append(hour)
        records += counts.get(hour, 0)
    if group:
        yield group
