"""Finds the times in which something did not come: a variation's traffic, or the rows of a metric's source.

`has_stopped` is the test, for readouts and for signals. The other functions apply it to time slots, and take the
chances for a hit and the hits in each. Rare is not absent: with few hits, they find nothing.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Booleans, Integers

SURELY_SOME: Final = 20
"""If the usual rate predicts this many hits and none came, that is no chance: e^-20.

The test is repeated every few seconds for weeks, and the usual rate is only an estimate.
"""

_STRAYS: Final = 0.02
"""The share of the expected hits that counts as none. Some services have a cached flag, or name a wrong variation."""

_Counts = npt.NDArray[np.float64] | Integers | float


def has_stopped(expected: _Counts, came: _Counts = 0, burst: float = 1) -> Booleans:
    """Return where next to no hits came, although so many were expected that this is no chance.

    Hits come `burst` at a time, like the calls of a unit, and a burst counts once.
    """
    return np.asarray((expected >= SURELY_SOME * burst) & is_next_to_none(came, expected))


def is_next_to_none(came: _Counts, expected: _Counts) -> Booleans:
    """Return where the hits that came are only strays."""
    return np.asarray(came <= _STRAYS * expected)


def find_silences(chances: Integers, hits: Integers) -> list[slice]:
    """Return the runs of slots without a hit, where the rate of all other slots predicts many."""
    starts, ends = _runs_without(hits)
    chances_before = running_total(chances)
    share = (chances_before[ends] - chances_before[starts]) / max(chances_before[-1], 1)

    is_silence = has_stopped(_surprise(share, hits.sum()))
    return [*map(slice, starts[is_silence].tolist(), ends[is_silence].tolist())]


def find_own_silences(chances: Integers, hits: Integers, other_chances: Integers, other_hits: Integers) -> list[slice]:
    """Return the silences of one variation during which the other's rate predicts many hits too."""

    def is_own(run: slice) -> bool:
        share = chances[run].sum() / (chances[run].sum() + other_chances[run].sum())
        return bool(has_stopped(_surprise(share, other_hits[run].sum())))

    return [*filter(is_own, find_silences(chances, hits))]


def find_stops(chances: Integers, hits: Integers, burst: float) -> list[slice]:
    """Return the runs of slots without a hit, where the rate just before predicts many. Hits come `burst` at a time."""
    starts, ends = _runs_without(hits)
    chances_before, hits_before = running_total(chances), running_total(hits)
    length = chances_before[ends] - chances_before[starts]

    # The rate is that of an equally long stretch before the run, since a ramp changes it.
    earlier = np.searchsorted(chances_before, chances_before[starts] - length, "right").clip(1) - 1
    share = length / np.maximum(chances_before[ends] - chances_before[earlier], 1)

    is_stop = has_stopped(_surprise(share, hits_before[starts] - hits_before[earlier]), burst=burst)
    return [*map(slice, starts[is_stop].tolist(), ends[is_stop].tolist())]


def _runs_without(hits: Integers) -> tuple[Integers, Integers]:
    edges = np.flatnonzero(np.diff(np.concatenate([[0], hits == 0, [0]])))
    return edges[::2], edges[1::2]


def running_total(counts: Integers) -> Integers:
    return np.concatenate([[0], np.cumsum(counts)])


def _surprise(share: npt.NDArray[np.float64], hits: Integers | np.int64) -> npt.NDArray[np.float64]:
    """Return -log of the probability that all hits miss a share of the chances; for a small one, the hits expected."""
    return np.asarray(-hits * np.log1p(-np.minimum(share, 1 - 1e-12)))
