"""Fact windows: which exposures open a window, and which window contains an instant.

All units are handled at once, in `n log n` steps, whether there are many small ones or a single large one. Units are
numbers, and so are assignments: a unit with one of its variations. Times are µs since the epoch, intervals half-open.
"""

from dataclasses import dataclass, replace

import numpy as np

from contracts.durations import Duration, Instant
from sinks.formats.arrays import Booleans, Integers, equals_neighbour, is_run_start


class GroupedInstants:
    """Instants in groups, such as the starts of the windows of each unit.

    Each pair of group and instant is encoded as one number, so that one sorted array can be searched for all groups.
    """

    def __init__(self, group: Integers, instant: Integers) -> None:
        """Take the instants in any order; groups are numbers from 0 on."""
        self._groups = 0
        self._first = 0
        last = 0
        if len(instant):
            self._groups = int(group.max()) + 1
            self._first = int(instant.min())
            last = int(instant.max())
        self._width = last - self._first + 2
        self._sorted_instants = None
        # Keys must fit into 64 bits. A million units over several months would overflow, so use the instants' ranks
        # then.
        if (self._groups + 1) * self._width >= 2**63:
            self._sorted_instants = np.sort(instant)
            self._width = len(instant) + 1
        self._keys = np.sort(self.key(group, instant), kind="stable")  # the stable sort is fast if it is sorted already

    def key(self, group: Integers, instant: Integers | Instant) -> Integers:
        """Return sort keys that order by group and then by instant, comparable with the keys of the stored instants."""
        if self._sorted_instants is None:
            offset: Integers = np.clip(instant - self._first, 0, self._width - 1)
        else:
            offset = np.searchsorted(self._sorted_instants, instant)
        # Clamp group numbers above the highest stored group. Their keys still sort after all stored keys.
        return np.minimum(group, self._groups) * self._width + offset

    def count_before(self, group: Integers, instant: Integers | Instant) -> Integers:
        """For each pair of group and instant, count the stored pairs that sort before it: by group, then by instant."""
        return np.searchsorted(self._keys, self.key(group, instant))


@dataclass(frozen=True, slots=True)
class JoinWindows:
    """Fact windows `[start, end)`, sorted by assignment and start. The windows of one assignment do not overlap."""

    unit: Integers
    assignment: Integers
    """A number for each window's pair of unit and variation. The numbers ascend by unit, then by variation name."""
    start: Integers
    end: Integers
    opener: Integers
    """The exposure that opened each window; -1 for windows of earlier closes."""

    @classmethod
    def sorted(
        cls, unit: Integers, assignment: Integers, start: Integers, end: Integers, opener: Integers
    ) -> JoinWindows:
        return cls(unit, assignment, start, end, opener).at(np.lexsort((start, assignment)))

    def at(self, rows: Integers) -> JoinWindows:
        return JoinWindows(self.unit[rows], self.assignment[rows], self.start[rows], self.end[rows], self.opener[rows])

    def __len__(self) -> int:
        return len(self.unit)

    def merge(self, others: JoinWindows) -> JoinWindows:
        if not len(self):
            return others
        names = ("unit", "assignment", "start", "end", "opener")
        return JoinWindows.sorted(*(np.concatenate([getattr(self, name), getattr(others, name)]) for name in names))

    def of_assignment(self, assignment: Integers, time: Integers) -> Integers:
        """For each assignment (unit and variation) and time, return the index of the window that contains it, or -1."""
        if not len(self):
            return np.full(len(assignment), -1)
        # Windows of one assignment do not overlap, so only the last window that has started can contain the time. The
        # search may also return a window of an earlier assignment, or -1.
        latest = GroupedInstants(self.assignment, self.start).count_before(assignment, time + 1) - 1
        return np.where((latest >= 0) & (self.assignment[latest] == assignment) & (time < self.end[latest]), latest, -1)

    def of_unit(self, unit: Integers, time: Integers) -> Integers:
        """For each unit and time, return the index of the unit's earliest window that contains the time, or -1.

        Windows with the same start are ordered by variation.
        """
        windows = self._windows_of_units(unit)
        if not len(windows):
            return np.full(len(unit), -1)
        windows = windows[np.lexsort((self.start[windows], self.unit[windows]))]
        ends = GroupedInstants(self.unit[windows], self.end[windows])
        # Find the unit's first window that ends after each time. The ends are not sorted, so search their running
        # maximum.
        latest_end = np.maximum.accumulate(ends.key(self.unit[windows], self.end[windows]))
        first: Integers = np.append(windows, -1)[np.searchsorted(latest_end, ends.key(unit, time + 1))]
        return np.where((first >= 0) & (self.unit[first] == unit) & (self.start[first] <= time), first, -1)

    def upcoming(
        self, unit: Integers, assignment: Integers, time: Integers, *, within: Duration, since: Instant
    ) -> Integers:
        """For each time, return the index of a window that starts at most `within` later, or -1.

        A window of the same unit and variation is preferred; otherwise the unit's earliest window is used. Only windows
        that last at least `within` and end after `since` count. Call this only for times that lie in no window of their
        unit.
        """
        # Shorter windows are excluded. Such a window could close before a window of another variation opens that could
        # take the same event, and the result would then depend on the order of arrival.
        windows = self._windows_of_units(unit)
        windows = windows[(self.end[windows] - self.start[windows] >= within) & (self.end[windows] > since)]
        earlier = self.at(windows)
        earlier = replace(earlier, start=earlier.start - within)
        same_variation = earlier.of_assignment(assignment, time)
        found = np.where(same_variation >= 0, same_variation, earlier.of_unit(unit, time))
        return np.asarray(np.append(windows, -1)[found])

    def any_ended(self, unit: Integers, after: Integers, through: Integers | Instant) -> Booleans:
        """For each given unit, return whether any of its windows ended in the interval `(after, through]`."""
        windows = self._windows_of_units(unit)
        ends = GroupedInstants(self.unit[windows], self.end[windows])
        return ends.count_before(unit, through + 1) > ends.count_before(unit, after + 1)

    def crossing(self) -> Booleans:
        """Return which windows overlap a window of another variation of their unit."""
        is_crossing = np.zeros(len(self), np.bool_)
        shared_rows = np.flatnonzero(equals_neighbour(self.unit))
        unit = self.unit[shared_rows]
        start = self.start[shared_rows]
        end = self.end[shared_rows]
        # The windows that overlap a window are all that start before its end, minus all that end by its start. Counting
        # this way avoids comparing every pair of windows.
        started = GroupedInstants(unit, start).count_before(unit, end)
        ended = GroupedInstants(unit, end).count_before(unit, start + 1)
        overlapping = started - ended
        # Each window overlaps itself. Any other overlapping window must belong to another variation.
        is_crossing[shared_rows] = overlapping > 1
        return is_crossing

    def _windows_of_units(self, unit: Integers) -> Integers:
        """Return the indices of the windows that belong to these units."""
        is_wanted = np.zeros(max(unit.max(initial=0), self.unit.max(initial=0)) + 1, np.bool_)
        is_wanted[unit] = True
        return np.flatnonzero(is_wanted[self.unit])


def find_openers(assignment: Integers, start: Integers, end: Integers) -> Booleans:
    """Return which exposures open a window, given the start and end of the window that each exposure would open.

    Exposures must be sorted by assignment and time. An assignment's first exposure opens a window, and so does the
    first exposure at or after each window's end. With windows of length 10, exposures at 0, 4, 12 and 21 open windows
    at 0 and 12.
    """
    is_opener = is_run_start(assignment)
    shared_rows = np.flatnonzero(equals_neighbour(assignment))
    assignment = assignment[shared_rows]
    start = start[shared_rows]
    end = end[shared_rows]
    opens = np.append(is_opener[shared_rows], True)
    # Link each exposure to the exposure that would open the next window. Following the links one by one would take as
    # many steps as an assignment has windows.
    next_opener = np.append(GroupedInstants(assignment, start).count_before(assignment, end), len(shared_rows))
    # Pointer jumping: after n rounds, the first 2**n windows of every assignment are found.
    while not opens[next_opener[opens]].all():
        opens[next_opener[opens]] = True
        next_opener = next_opener[next_opener]
    is_opener[shared_rows] = opens[:-1]
    return is_opener
