"""Summaries of units, and how the summaries of two slices merge into the summary of both."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import reduce
from typing import Any

import numpy as np
import numpy.typing as npt

from contracts.durations import Duration
from sinks.formats.arrays import Integers, is_run_start


def merge_all[Summary](summaries: Iterable[Summary]) -> Summary:
    """Merge at least one summary. See `merge`."""
    return reduce(merge, summaries)


def merge(left: Any, right: Any) -> Any:  # noqa: ANN401 - any summary
    """Return the summary of two sets of units that have no unit in common.

    Dictionaries merge by key, and lists and tuples by position. None stands for no units. All other summaries are
    added with `+`. For example, `{"pro": (2, 9.5)}` and `{"pro": (1, 0.5), "free": (4, 0)}` merge into
    `{"pro": (3, 10.0), "free": (4, 0)}`.
    """
    if left is None or right is None:
        return right if left is None else left
    if isinstance(left, dict):
        return {**left, **{key: merge(left.get(key), summary) for key, summary in right.items()}}
    if isinstance(left, list | tuple):
        items = [merge(*pair) for pair in zip(left, right, strict=True)]
        return getattr(type(left), "_make", type(left))(items)  # a named tuple has `_make`
    return left + right


@dataclass(frozen=True, slots=True)
class Extent:
    """The lowest and the highest of some numbers."""

    low: float
    high: float

    @staticmethod
    def of(numbers: npt.NDArray[np.number]) -> Extent | None:
        """Return the extent of an array; None if the array is empty."""
        return Extent(numbers.min().item(), numbers.max().item()) if len(numbers) else None

    @property
    def is_constant(self) -> bool:
        return self.low == self.high

    def __add__(self, other: Extent) -> Extent:
        return Extent(min(self.low, other.low), max(self.high, other.high))


@dataclass(frozen=True, slots=True)
class TimeCounts:
    """How many units fall into each step of time, such as each minute. Steps without units are left out."""

    starts: Integers
    """The start of each step in µs, ascending."""
    counts: Integers

    @staticmethod
    def of(times: Integers, step: Duration) -> TimeCounts:
        """Count ascending times in steps of `step` µs."""
        steps = times // step
        first_rows = np.flatnonzero(is_run_start(steps))
        return TimeCounts(steps[first_rows] * step, np.diff(first_rows, append=len(times)))

    @property
    def total(self) -> int:
        return int(self.counts.sum())

    def at(self, starts: Integers) -> Integers:
        """Return the count of each step in `starts`, which must be ascending and include all steps with units."""
        counts = np.zeros(len(starts), np.int64)
        counts[np.searchsorted(starts, self.starts)] = self.counts
        return counts

    def __add__(self, other: TimeCounts) -> TimeCounts:
        starts = np.concatenate([self.starts, other.starts])
        order = np.argsort(starts, kind="stable")  # merges the two sorted halves in linear time
        starts = starts[order]
        first_rows = np.flatnonzero(is_run_start(starts))
        counts = np.concatenate([self.counts, other.counts])[order]
        return TimeCounts(starts[first_rows], np.add.reduceat(counts, first_rows))


def align_counts(control: TimeCounts, candidate: TimeCounts) -> tuple[Integers, Integers]:
    """Return the steps in which either variation has units, and an array with a row of counts for each variation."""
    starts = (control + candidate).starts
    return starts, np.array([control.at(starts), candidate.at(starts)])
