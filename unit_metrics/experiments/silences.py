"""Finds silences: times without a variation's traffic, or without rows from a metric's source.

`has_stopped` is a Poisson test for a count of zero, used by readouts and signals. The other functions apply it to time
slots, each with a number of trials (such as units) and of hits (such as units with a rating). If 10% of units are
rated, 300 units in a row without a rating are a silence, because 30 ratings were expected. 100 such units are not.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from sinks.formats.arrays import Booleans, Integers

MIN_EXPECTED_HITS: Final = 20
"""If the usual rate predicts this many hits, the probability of getting none is e^-20.

The test is repeated every few seconds for weeks, and the usual rate is only an estimate.
"""

_MAX_STRAY_SHARE: Final = 0.02
"""Up to this share of the expected hits counts as no hits.

Stray hits come from services that have cached the flag, or that report a wrong variation.
"""

_Counts = npt.NDArray[np.float64] | Integers | float


def has_stopped(expected: _Counts, observed: _Counts = 0, burst: float = 1) -> Booleans:
    """Return where almost no hits were observed, although too many were expected for that to be chance.

    Hits come `burst` at a time, like the calls of a unit, and a burst counts once.
    """
    return np.asarray((expected >= MIN_EXPECTED_HITS * burst) & is_negligible(observed, expected))


def is_negligible(observed: _Counts, expected: _Counts) -> Booleans:
    """Return where the observed hits are a negligible share of the expected hits."""
    return np.asarray(observed <= _MAX_STRAY_SHARE * expected)


def find_silences(trials: Integers, hits: Integers) -> list[slice]:
    """Return the runs of slots without a hit, where the rate of all other slots predicts many hits."""
    starts, ends = _runs_without(hits)
    trials_before = running_total(trials)
    share = (trials_before[ends] - trials_before[starts]) / max(trials_before[-1], 1)

    is_silence = has_stopped(_surprisal(share, hits.sum()))
    return [*map(slice, starts[is_silence].tolist(), ends[is_silence].tolist(), strict=True)]


def find_one_sided_silences(
    trials: Integers, hits: Integers, other_trials: Integers, other_hits: Integers
) -> list[slice]:
    """Return the ranges of time slots in which only one variation is silent.

    The other variation must have so many hits in the same slots that chance cannot explain the difference.
    """

    def is_one_sided(run: slice) -> bool:
        share = trials[run].sum() / (trials[run].sum() + other_trials[run].sum())
        return bool(has_stopped(_surprisal(share, other_hits[run].sum())))

    return [*filter(is_one_sided, find_silences(trials, hits))]


def find_stops(trials: Integers, hits: Integers, burst: float) -> list[slice]:
    """Return the runs of slots without a hit, where the rate just before predicts many hits.

    Hits come `burst` at a time.
    """
    starts, ends = _runs_without(hits)
    trials_before = running_total(trials)
    hits_before = running_total(hits)
    length = trials_before[ends] - trials_before[starts]

    # Take the rate from an equally long span just before the run, because a ramp-up changes the rate.
    earlier = np.searchsorted(trials_before, trials_before[starts] - length, "right").clip(1) - 1
    share = length / np.maximum(trials_before[ends] - trials_before[earlier], 1)

    is_stop = has_stopped(_surprisal(share, hits_before[starts] - hits_before[earlier]), burst=burst)
    return [*map(slice, starts[is_stop].tolist(), ends[is_stop].tolist(), strict=True)]


def _runs_without(hits: Integers) -> tuple[Integers, Integers]:
    edges = np.flatnonzero(np.diff(np.concatenate([[0], hits == 0, [0]])))
    return edges[::2], edges[1::2]


def running_total(counts: Integers | Booleans) -> Integers:
    return np.concatenate([[0], np.cumsum(counts)])


def _surprisal(share: npt.NDArray[np.float64] | float, hits: Integers | np.int64) -> npt.NDArray[np.float64]:
    """Return -log of the probability that randomly placed hits all miss a given `share` of the trials.

    For a small share, this equals the expected number of hits.
    """
    return np.asarray(-hits * np.log1p(-np.minimum(share, 1 - 1e-12)))
