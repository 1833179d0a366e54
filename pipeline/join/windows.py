"""Metric windows: which ones exposures open, and which of them hold an instant.

All units are handled at once, in `n log n` steps, whether there are many small ones or a single large one. Units are
numbers, and so are assignments: a unit with one of its variations. Times are µs since the epoch, intervals half-open.
"""

from dataclasses import dataclass, replace

import numpy as np

from sinks.formats.arrays import Booleans, Integers, is_first, is_shared


class Timeline:
    """Instants in groups, such as the starts of the windows of each unit.

    A group and an instant are one number, so that a single sorted array answers for all groups at once.
    """

    def __init__(self, group: Integers, instant: Integers) -> None:
        """Take the instants in any order; groups are numbers from 0 on."""
        self._groups, self._first, last = 0, 0, 0
        if len(instant):
            self._groups, self._first, last = int(group.max()) + 1, int(instant.min()), int(instant.max())
        self._width = last - self._first + 2
        self._ranked = None
        # Keys must fit 64 bits. With months of a million units they would not, so instants become their ranks.
        if (self._groups + 1) * self._width >= 2**63:
            self._ranked, self._width = np.sort(instant), len(instant) + 1
        self._keys = np.sort(self.key(group, instant), kind="stable")  # the stable sort is fast if it is sorted already

    def key(self, group: Integers, instant: Integers | int) -> Integers:
        """Return numbers that compare with those of the instants as group and instant do."""
        if self._ranked is None:
            offset: Integers = np.clip(instant - self._first, 0, self._width - 1)
        else:
            offset = np.searchsorted(self._ranked, instant)
        # Groups without an instant may have higher numbers. They all come after the last instant.
        return np.minimum(group, self._groups) * self._width + offset

    def before(self, group: Integers, instant: Integers | int) -> Integers:
        """Return how many instants of its group, and of all groups with lower numbers, are before each instant."""
        return np.searchsorted(self._keys, self.key(group, instant))


@dataclass(frozen=True, slots=True)
class Windows:
    """Metric windows `[start, end)`, sorted by assignment and start. Those of one assignment do not overlap."""

    unit: Integers
    assignment: Integers
    """Numbered like the units, then like the names of variations."""
    start: Integers
    end: Integers
    opener: Integers
    """The exposure that opened it, -1 if an earlier close has closed it."""

    @classmethod
    def sorted(
        cls, unit: Integers, assignment: Integers, start: Integers, end: Integers, opener: Integers
    ) -> "Windows":
        return cls(unit, assignment, start, end, opener).at(np.lexsort((start, assignment)))

    def at(self, rows: Integers) -> "Windows":
        return Windows(self.unit[rows], self.assignment[rows], self.start[rows], self.end[rows], self.opener[rows])

    def __len__(self) -> int:
        return len(self.unit)

    def joined_by(self, others: "Windows") -> "Windows":
        if not len(self):
            return others
        names = ("unit", "assignment", "start", "end", "opener")
        return Windows.sorted(*(np.concatenate([getattr(self, name), getattr(others, name)]) for name in names))

    def of_assignment(self, assignment: Integers, time: Integers) -> Integers:
        """Return the window of the assignment that holds each time, -1 without one."""
        if not len(self):
            return np.full(len(assignment), -1)
        # Windows of one assignment do not overlap, so only the last one that has started by then can hold the time. It
        # may be one of an earlier assignment, or none.
        latest = Timeline(self.assignment, self.start).before(assignment, time + 1) - 1
        return np.where((latest >= 0) & (self.assignment[latest] == assignment) & (time < self.end[latest]), latest, -1)

    def of_unit(self, unit: Integers, time: Integers) -> Integers:
        """Return the first window of the unit, by start and assignment, that holds each time, -1 without one."""
        windows = self._of(unit)
        if not len(windows):
            return np.full(len(unit), -1)
        windows = windows[np.lexsort((self.start[windows], self.unit[windows]))]
        ends = Timeline(self.unit[windows], self.end[windows])
        # The latest end so far. The window that first takes it beyond a time is the first that can hold this time.
        reached = np.maximum.accumulate(ends.key(self.unit[windows], self.end[windows]))
        first = np.append(windows, -1)[np.searchsorted(reached, ends.key(unit, time + 1))]
        return np.where((first >= 0) & (self.unit[first] == unit) & (self.start[first] <= time), first, -1)

    def upcoming(self, unit: Integers, assignment: Integers, time: Integers, *, within: int, since: int) -> Integers:
        """Return the window that would hold each time if all began `within` earlier, -1 without one.

        Of the assignment, or else the first of the unit, of which no window may hold the time as it is. Counts only
        windows that last no less, and end after `since`.
        """
        # A shorter window could close before another variation's opens that is in reach of the same event. Then the
        # order of arrival would decide which of them takes it.
        windows = self._of(unit)
        windows = windows[(self.end[windows] - self.start[windows] >= within) & (self.end[windows] > since)]
        earlier = self.at(windows)
        earlier = replace(earlier, start=earlier.start - within)
        own = earlier.of_assignment(assignment, time)
        return np.append(windows, -1)[np.where(own >= 0, own, earlier.of_unit(unit, time))]

    def ended(self, unit: Integers, after: Integers, through: Integers | int) -> Booleans:
        """Return whether a window of the unit ended in each `(after, through]`."""
        windows = self._of(unit)
        ends = Timeline(self.unit[windows], self.end[windows])
        return ends.before(unit, through + 1) > ends.before(unit, after + 1)

    def crossing(self) -> Booleans:
        """Return which windows overlap one of another variation of their unit."""
        found = np.zeros(len(self), np.bool_)
        several = np.flatnonzero(is_shared(self.unit))
        unit, start, end = self.unit[several], self.start[several], self.end[several]
        # Those that start before its end, less those that have ended by its start: no window is compared with another.
        overlapping = Timeline(unit, start).before(unit, end) - Timeline(unit, end).before(unit, start + 1)
        # Each overlaps itself. Others can only be of another variation, as those of one assignment do not overlap.
        found[several] = overlapping > 1
        return found

    def _of(self, unit: Integers) -> Integers:
        """Return the windows of these units: few, where most units have a single window."""
        is_asked = np.zeros(max(unit.max(initial=0), self.unit.max(initial=0)) + 1, np.bool_)
        is_asked[unit] = True
        return np.flatnonzero(is_asked[self.unit])


def opening(assignment: Integers, start: Integers, end: Integers) -> Booleans:
    """Return which exposures open a window, given the one that each would open; they are sorted by assignment and time.

    The first exposure of an assignment opens one, and then the first at or after the end of each window.
    """
    found = is_first(assignment)
    several = np.flatnonzero(is_shared(assignment))
    assignment, start, end = assignment[several], start[several], end[several]
    opens = np.append(found[several], True)
    # The exposure that would open the next window, if this one opened one. To follow these links one at a time takes as
    # many steps as an assignment has windows.
    next_opener = np.append(Timeline(assignment, start).before(assignment, end), len(several))
    # Each round doubles the steps: after n of them, the first 2**n windows of every assignment are found.
    while not opens[next_opener[opens]].all():
        opens[next_opener[opens]] = True
        next_opener = next_opener[next_opener]
    found[several] = opens[:-1]
    return found
