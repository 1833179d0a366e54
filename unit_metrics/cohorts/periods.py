"""Divides a test into periods of constant observed split, so that only units that arrived together are compared.

Pooling a ramp would compare control's early units with the candidate's late ones (Simpson's paradox). Outcomes play no
part in finding the periods.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import numpy as np
import numpy.typing as npt

from contracts.durations import MINUTE, Instant
from sinks.formats.arrays import Integers
from unit_metrics.experiments.silences import find_silences
from unit_metrics.tasks.summaries import TimeCounts, align_counts

_MIN_LIKELIHOOD_GAIN: Final = 12.0
"""The gain in log-likelihood needed to start a new period.

A constant split reaches it by chance in about 1 of 10,000 tests.
"""

_MIN_ACTIVE_SHARE: Final = 0.005
"""A variation with less than this share of a period's units counts as switched off.

This applies only if its share was over ten times as large in another period.
"""


@dataclass(frozen=True, slots=True)
class Period:
    """A time span with a constant split of units between control and a candidate."""

    since: Instant
    until: Instant
    """From the start of the first unit's minute to the end of the last unit's minute."""
    control: int
    candidate: int
    """How many units entered each variation."""
    weight: float
    """The inverse-variance weight n0·n1/(n0+n1), such as 90 for 900 and 100 units; 0 if a variation was off."""


def find_periods(control: TimeCounts, candidate: TimeCounts, edits: Iterable[int] = ()) -> list[Period]:
    """Return the periods, given both variations' units per minute, and the times of edits that start a period."""
    minutes, counts = align_counts(control, candidate)

    cuts = {0, len(minutes), *np.searchsorted(minutes, [*edits]).tolist()}
    for find_cuts in (find_changes, _find_interruptions, find_changes):
        for start, end in pairwise(sorted(cuts)):
            cuts.update(find_cuts(counts, start, end))

    pieces = [*pairwise(sorted(cuts))]
    units = [counts[:, start:end].sum(axis=1).tolist() for start, end in pieces]
    best_balance = max((min(pair) / sum(pair) for pair in units), default=0)
    return [
        Period(
            since=int(minutes[start]),
            until=int(minutes[end - 1]) + MINUTE,
            control=in_control,
            candidate=in_candidate,
            weight=_weight(in_control, in_candidate, best_balance),
        )
        for (start, end), (in_control, in_candidate) in zip(pieces, units, strict=True)
    ]


def _weight(control: int, candidate: int, best_balance: float) -> float:
    balance = min(control, candidate) / (control + candidate)
    if balance < min(_MIN_ACTIVE_SHARE, best_balance / 10):
        return 0.0
    return control * candidate / (control + candidate)


def find_changes(counts: Integers, start: int, end: int) -> Iterator[int]:
    """Yield the minutes at which the split changes, by binary segmentation."""
    pending = [(start, end)]
    while pending:
        start, end = pending.pop()
        so_far = counts[:, start:end].cumsum(axis=1)
        before = so_far[:, :-1]
        whole = so_far[:, -1:]
        gain = _log_likelihood(before) + _log_likelihood(whole - before) - _log_likelihood(whole)
        if gain.max(initial=0) > _MIN_LIKELIHOOD_GAIN:
            cut = start + int(gain.argmax()) + 1
            pending += [(start, cut), (cut, end)]
            yield cut


def _find_interruptions(counts: Integers, start: int, end: int) -> Iterator[int]:
    """Yield the minutes at which a variation stops or resumes; binary segmentation overlooks a short rollback."""
    for units in counts[:, start:end]:
        for run in find_silences(counts[:, start:end].sum(axis=0), units):
            yield from (start + run.start, start + run.stop)


def _log_likelihood(counts: Integers) -> npt.NDArray[np.float64]:
    shares = np.maximum(counts, 1) / np.maximum(counts.sum(axis=0), 1)
    return np.asarray((counts * np.log(shares)).sum(axis=0))
