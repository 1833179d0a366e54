"""Counts units in sliding windows, for all windows at once, and computes how unlikely their share is. Pure.

A window ends at a whole multiple of `STEP`, begins its length before that, and excludes its end.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Final, Self, assert_never

import numpy as np
import numpy.typing as npt

from contracts.aggregates import Aggregate
from sinks.formats.arrays import Booleans, Integers, is_first

STEP: Final = 20_000_000
"""µs between the ends of two windows."""

Floats = npt.NDArray[np.float64]

NEVER: Final = 2**62

_HASH_BITS: Final = 32
"""More than those of the hash of a unit."""

_MIXER: Final = np.uint64(0x9E3779B97F4A7C15)  # of Fibonacci hashing


@dataclass(frozen=True, slots=True)
class Observations:
    """The events that a rule reads, in any order: time, unit, variation and value of each."""

    time: Integers
    """µs."""
    unit: Integers
    """A hash of the unit ID."""
    variation: Integers
    """By the order of the names."""
    value: Floats
    """Yes is 1, no is 0."""

    def __len__(self) -> int:
        """Return the number of events."""
        return len(self.time)

    def at(self, rows: Integers | Booleans) -> Self:
        """Return some of the events."""
        return type(self)(*(getattr(self, field.name)[rows] for field in fields(self)))


def without_outliers(seen: Observations) -> Observations:
    """Return the events without the first and last hundredth: some clocks are wrong by years."""
    low, high = np.quantile(seen.time, (0.01, 0.99)) if len(seen) else (0, 0)
    return seen.at((seen.time >= low) & (seen.time <= high))


def together(parts: Sequence[Observations]) -> Observations:
    """Return the events of all parts."""
    time, unit, variation = (
        np.concatenate([np.empty(0, np.int64), *(getattr(part, name) for part in parts)])
        for name in ("time", "unit", "variation")
    )
    return Observations(time, unit, variation, np.concatenate([np.empty(0), *(part.value for part in parts)]))


def by_unit(seen: Observations) -> Observations:
    """Return the events sorted by variation, unit and time."""
    return seen.at(np.lexsort((seen.time, seen.variation << _HASH_BITS | seen.unit)))


def each_once(seen: Observations) -> Observations:
    """Return the events sorted as by `by_unit`, without copies: an event that is sent again has its time and value."""
    seen = by_unit(seen.at(np.argsort(tiebreaks(seen), kind="stable")))
    return seen.at(is_first(seen.variation, seen.unit, seen.time, seen.value))


def tiebreaks(seen: Observations) -> npt.NDArray[np.uint64]:
    """Return a hash of each event. It orders those of one time without favouring a value, and copies side by side."""
    mixed = np.zeros(len(seen), np.uint64)
    for column in (seen.unit, seen.time, seen.value.astype(float)):
        mixed = (mixed ^ column.view(np.uint64)) * _MIXER
        mixed ^= mixed >> np.uint64(_HASH_BITS)
    return mixed * _MIXER


def units_seen(seen: Observations, window: int, aggregate: Aggregate) -> tuple[Observations, Integers]:
    """Return each unit's value at each of its events, and until when (µs, included) a window has it with that value.

    The value is the aggregate of the unit's values in the window that ends with the event. So a window counts each unit
    once, whatever it has done. A unit counts separately in each variation. The events are sorted as by `by_unit`.
    """
    is_new = is_first(seen.unit, seen.variation)
    following = np.append(np.where(is_new, NEVER, seen.time)[1:], NEVER)[: len(seen)]
    value = aggregates_so_far(seen, np.cumsum(is_new), window, aggregate)
    return Observations(seen.time, seen.unit, seen.variation, value), np.minimum(seen.time + window, following)


def counted(seen: Observations, until: Integers, weights: Floats | None, variations: int, windows: Integers) -> Floats:
    """Return how many units each window has in each variation, or the sum of their weights.

    `seen` and `until` come from `units_seen`. The result has a row for each variation.
    """
    first, count = int(windows[0]) // STEP, len(windows)
    begins = np.clip(seen.time // STEP + 1 - first, 0, count)
    over = np.clip(until // STEP + 1 - first, 0, count)
    place, size = seen.variation * (count + 1), variations * (count + 1)
    change = np.bincount(place + begins, weights, size) - np.bincount(place + over, weights, size)
    return np.cumsum(change.reshape(variations, count + 1), axis=1)[:, :count].astype(float)


def surprise(units: Floats, affected: Floats, share: float) -> Floats:
    """Return -log10 of the chance that so many units or more are affected, if each is with probability `share`.

    The chance is that of the binomial tail, or a little more: Stirling's bound for its first term, and a geometric
    series for the others. 0 where no more are affected than expected.
    """
    is_more = affected > share * units
    units, affected = units[is_more], affected[is_more]
    with np.errstate(divide="ignore", invalid="ignore"):
        found = affected / units
        log_tail = -units * (_times_log(found, found / share) + _times_log(1 - found, (1 - found) / (1 - share)))
        log_tail -= np.log(np.maximum(2 * math.pi * units * found * (1 - found), 1)) / 2
        log_tail -= np.log1p(-(1 - found) * share / (found * (1 - share)))
    result = np.zeros(is_more.shape)
    result[is_more] = np.maximum(-log_tail / math.log(10), 0)
    return result


def _times_log(factor: Floats, ratio: Floats) -> Floats:
    return np.where(factor > 0, factor * np.log(np.where(factor > 0, ratio, 1)), 0.0)


def aggregates_so_far(seen: Observations, arm: Integers, window: int, aggregate: Aggregate) -> Floats:
    """Return the aggregate of each event and those of its arm in the window before; arms ascend from 1."""
    row = np.arange(len(seen))
    first = np.maximum.accumulate(np.where(is_first(arm), row, 0))
    early = np.flatnonzero(seen.time - seen.time[first] >= window)  # the arm has events before the window
    if len(early):
        since = seen.time - seen.time.min()
        place = arm * (since.max() // 1_000 + window // 1_000 + 1) + since // 1_000
        first[early] = np.searchsorted(place, place[early] - window // 1_000, side="right")

    def total(values: Floats | Booleans) -> Floats:
        sums = np.append(0, np.cumsum(values))
        return np.asarray(sums[row + 1] - sums[first], float)

    match aggregate:
        case "first" | "last":
            value = seen.value[first] if aggregate == "first" else seen.value
        case "count":
            value = (row - first + 1).astype(float)
        case "any" | "happened":
            value = (total(seen.value > 0) > 0).astype(float)
        case "all":
            value = (total(seen.value <= 0) == 0).astype(float)
        case "sum":
            value = total(seen.value)
        case "mean":
            value = total(seen.value) / (row - first + 1)
        case "max" | "min":
            sign = 1 if aggregate == "max" else -1
            value = sign * _greatest(sign * seen.value, arm)
        case _:
            assert_never(aggregate)
    return value


def _greatest(values: Floats, arm: Integers) -> Floats:
    """Return the greatest value so far of each arm: by rank, each arm above the one before."""
    order = np.argsort(values, kind="stable")
    rank = np.empty_like(order)
    rank[order] = np.arange(len(values))
    found: Floats = values[order[np.maximum.accumulate(rank + arm * len(values)) % len(values)]]
    return found
