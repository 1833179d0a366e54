"""Finds the times in which something did not come: a variation's traffic, or the rows of a metric's source.

The functions take, for each time slot, the chances for a hit and the hits. Rare is not absent: with few hits, they
find nothing.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Integers

SURELY_SOME: Final = 20
"""If the usual rate predicts more hits than this and none came, that is no chance: e^-20."""


def find_silences(chances: Integers, hits: Integers) -> list[slice]:
    """Return the runs of slots without a hit, where the rate of all other slots predicts many."""
    starts, ends = _runs_without(hits)
    chances_before = _running_total(chances)
    share = (chances_before[ends] - chances_before[starts]) / max(chances_before[-1], 1)

    is_silence = _surprise(share, hits.sum()) > SURELY_SOME
    return [*map(slice, starts[is_silence].tolist(), ends[is_silence].tolist())]


def find_own_silences(chances: Integers, hits: Integers, other_chances: Integers, other_hits: Integers) -> list[slice]:
    """Return the silences of one variation during which the other's rate predicts many hits too."""
    return [
        run
        for run in find_silences(chances, hits)
        if _surprise(chances[run].sum() / (chances[run].sum() + other_chances[run].sum()), other_hits[run].sum())
        > SURELY_SOME
    ]


def find_stops(chances: Integers, hits: Integers, burst: float) -> list[slice]:
    """Return the runs of slots without a hit, where the rate just before predicts many. Hits come `burst` at a time."""
    starts, ends = _runs_without(hits)
    chances_before, hits_before = _running_total(chances), _running_total(hits)
    length = chances_before[ends] - chances_before[starts]

    # The rate is that of an equally long stretch before the run, since a ramp changes it.
    earlier = np.searchsorted(chances_before, chances_before[starts] - length, "right").clip(1) - 1
    share = length / np.maximum(chances_before[ends] - chances_before[earlier], 1)

    is_stop = _surprise(share, hits_before[starts] - hits_before[earlier]) > SURELY_SOME * burst
    return [*map(slice, starts[is_stop].tolist(), ends[is_stop].tolist())]


def _runs_without(hits: Integers) -> tuple[Integers, Integers]:
    edges = np.flatnonzero(np.diff(np.concatenate([[0], hits == 0, [0]])))
    return edges[::2], edges[1::2]


def _running_total(counts: Integers) -> Integers:
    return np.concatenate([[0], np.cumsum(counts)])


def _surprise(share: npt.NDArray[np.float64], hits: Integers | np.int64) -> npt.NDArray[np.float64]:
    """Return -log of the probability that all hits miss a share of the chances; for a small one, the hits expected."""
    return np.asarray(-hits * np.log1p(-np.minimum(share, 1 - 1e-12)))
