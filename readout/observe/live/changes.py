"""Finds since when a flag's recent requests have been as they are now. Pure.

A total over a change misleads. A minute of total outage is 2% of an hour. And if the candidate's share grows while the
provider gets slower, the faster candidate looks slower (Simpson's paradox). Changes are found in the requests, because
a flag service may change the split without telling the pipeline. No verdict and no rollback depends on them.

These count as a change:

- A new state or step of the release, or a significant change in the variations' shares of the units.
- After that, a variation's unusable, fallback, slow or expensive requests become at least twice or half as likely,
  significantly. Slow and expensive mean over twice the median. If several have changed, the most widespread sets the
  time.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import SECOND, Instant
from contracts.times import to_datetime
from readout.live_result import Outage
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.call_outcomes import MAX_DURATION
from unit_metrics.kernel.requests import Ending, Requests

_MIN_EVIDENCE: Final = 10
"""The log-likelihood ratio that shows a change. Three failures after 100 answers have 13.6."""

_HARM_FACTOR: Final = 2
"""A harm has changed if its odds have doubled or halved. A request is slow or expensive at twice the median."""

_MIN_OUTAGE_REQUESTS: Final = 5

_OUTAGE_ENDINGS: Final = (Ending.FAILED, Ending.REFUSED, Ending.FILTERED, Ending.EMPTY)
"""Some healthy features cancel or truncate most of their requests, so those endings show no outage."""


class LastChange(NamedTuple):
    """When a share last changed, and the share since then. The time is 0 if it has not changed."""

    time: Instant
    share: float


def end_times(requests: Requests) -> Integers:
    """Return when each request ended. By their start, the newest requests would lack those that still run."""
    duration = np.fmax(requests.latency * 1_000 - (requests.start - requests.first_start), 0)
    return requests.start + np.minimum(duration, MAX_DURATION).astype(np.int64)


def split_since(requests: Requests) -> Instant:
    """Return since when the variations have had their present shares of the units; 0 if they have not changed."""
    by_time = np.argsort(requests.start)
    variations = np.unique(requests.variation)

    # A unit counts once in each variation, so that a busy user does not look like a change.
    first_rows = []
    for variation in variations:
        rows = by_time[requests.variation[by_time] == variation]
        first_rows.append(rows[np.unique(requests.unit[rows], return_index=True)[1]])
    entries = requests.at(np.concatenate(first_rows))
    return max(last_change(entries.start, entries.variation == variation).time for variation in variations)


def harm_since(requests: Requests) -> Instant:
    """Return since when the most widespread of the harms that have changed has been as it is now; 0 without any."""
    changes = []
    for variation in np.unique(requests.variation):
        own = requests.at(requests.variation == variation)
        changes += [change for change in _harm_changes(own) if change.time]
    return max(changes, key=lambda change: change.share).time if changes else 0


def find_outage(requests: Requests) -> Outage | None:
    """Return the outage of one variation, if most of its newest requests, and most of their units, got no answer."""
    times = end_times(requests)
    is_unanswered = np.isin(requests.ending, _OUTAGE_ENDINGS)
    change = last_change(times, is_unanswered, _HARM_FACTOR)
    is_present = times >= change.time
    is_lost = is_present & is_unanswered
    lost_units, units = (len(np.unique(requests.unit[rows])) for rows in (is_lost, is_present))
    if 2 * change.share <= 1 or 2 * lost_units <= units or is_lost.sum() < _MIN_OUTAGE_REQUESTS:
        return None
    since = int(times[is_present].min()) // SECOND * SECOND
    return Outage(to_datetime(since), requests=int(is_present.sum()), without_answer=int(is_lost.sum()))


def last_change(times: Integers, is_marked: Booleans, factor: float = 1) -> LastChange:
    """Return when the share of marked items last changed significantly, and by at least a factor in its odds.

    This is binary segmentation: it cuts the time where the two parts differ most, and goes on with the later part.
    """
    first_second = int(times.min()) // SECOND
    positions = times // SECOND - first_second
    seconds = np.flatnonzero(np.bincount(positions))
    totals = np.bincount(positions)[seconds].astype(float)
    marked = np.bincount(positions, is_marked)[seconds].astype(float)

    start = 0
    while cut := _best_cut(totals[start:], marked[start:], factor):
        start += cut
    time = (first_second + int(seconds[start])) * SECOND if start else 0
    return LastChange(time, float(marked[start:].sum() / totals[start:].sum()))


def _harm_changes(requests: Requests) -> Iterator[LastChange]:
    """Yield the last change in one variation's share of unusable, fallback, slow and expensive requests."""
    times = end_times(requests)
    yield last_change(times, ~requests.is_usable, _HARM_FACTOR)
    yield last_change(times, requests.fallback, _HARM_FACTOR)
    for values in (requests.latency, requests.cost):
        is_known = requests.is_usable & ~np.isnan(values)
        if is_known.any():
            is_high = values[is_known] > _HARM_FACTOR * np.median(values[is_known])
            yield last_change(times[is_known], is_high, _HARM_FACTOR)


def _best_cut(totals: Floats, marked: Floats, factor: float) -> int:
    """Return the index at which the share of marked items changes most clearly; 0 if it does not change."""
    other = totals - marked
    marked_before, other_before = np.cumsum(marked)[:-1], np.cumsum(other)[:-1]
    marked_after, other_after = marked.sum() - marked_before, other.sum() - other_before

    with_cut = _log_likelihood(marked_before, other_before) + _log_likelihood(marked_after, other_after)
    evidence = with_cut - _log_likelihood(marked.sum(keepdims=True), other.sum(keepdims=True))

    rise, fall = marked_after * other_before, marked_before * other_after  # their quotient is the odds ratio
    evidence[np.maximum(rise, fall) < factor * np.minimum(rise, fall)] = 0
    return int(evidence.argmax()) + 1 if evidence.max(initial=0) >= _MIN_EVIDENCE else 0


def _log_likelihood(marked: Floats, other: Floats) -> Floats:
    """Return the binomial log-likelihood of two counts at their own share. A count of 0 adds nothing."""
    total = marked + other
    of_marked, of_other = (count * np.log(np.maximum(count, 1) / total) for count in (marked, other))
    return np.asarray(of_marked + of_other)
