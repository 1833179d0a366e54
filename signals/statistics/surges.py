r"""A *surge* is a stretch of time in which too many requests of a variation were harmed. Pure.

All window rules ask a surge the same questions: when it began, whether it has lasted, whether it goes on, and when
it is over. `target` asks whether a rollback would help.

The answers come from one curve, a CUSUM of log-likelihood ratios. It rises with each harmed request, and falls with
each healthy request. The surge is the curve's greatest rise:

                     peak
                    /    \        has lasted: the rise is clear even without its worst 25 seconds
    \             /        \      goes on:    the curve has hardly fallen since its peak
      \         /
        \ __  /
           began

A request has two times, and harm must show in both. By its end alone, the usual timeouts would look like an outage once
traffic stops. By its start alone, the usual quick errors would, because slow answers have not arrived yet.
"""

import math
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.durations import MINUTE, SECOND, Duration, Instant
from signals.statistics.spans import SpanShares, binomial_surprise, divergence, find_onset
from signals.statistics.windows import STEP
from sinks.formats.arrays import Booleans, Integers, is_run_start
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

BLIP: Final = 25 * SECOND
"""Harm that fits into this time is a *blip*: 20 seconds of trouble, plus the requests that were under way."""

RECENT_SPANS: Final = 40 * SECOND * 2 ** np.arange(5)
"""The time spans in which rules look for a surge: 40 seconds to 11 minutes."""

_SUSPICIOUS_SURPRISE: Final = 3.0
"""A p-value of 0.001: with a limit of 5%, three failures among four requests."""

_CLEAR_RISE: Final = math.log(1_000)
"""The rise that makes a surge. In a total outage with a limit of 5%, that is three or four failures."""

_HAS_STOPPED: Final = math.log(100)
"""The fall at which a surge no longer goes on. After a total outage, that is seven healthy requests."""

_HAS_RECOVERED: Final = math.log(1_000_000)
_MIN_RECOVERY: Final = MINUTE
"""The evidence and the time that a recovery needs. After a total outage, the evidence is 26 healthy requests."""

_EDGE_REQUESTS: Final = 2
"""How many harmed requests at the end of a surge may be usual failures that happened to follow it."""

_ALMOST_ALL: Final = 7 / 8
_MIN_SHARE: Final = 1e-6


class SpanCounts(NamedTuple):
    """The weight of all requests and of the harmed requests, by time span and sliding window."""

    total: Floats
    harmed: Floats

    @property
    def share(self) -> Floats:
        """The harmed share; 0 without requests."""
        return self.harmed / np.maximum(self.total, _MIN_SHARE)

    def stand_out(self, limit: Floats | float) -> Booleans:
        """Return where the share is so far above `limit` that it is worth looking for a surge."""
        return binomial_surprise(self.total, self.harmed, _clip(limit)) >= _SUSPICIOUS_SURPRISE


@dataclass(frozen=True)
class RequestLog:
    """The requests of one variation, in order of their end. For a rule on a metric, each outcome is a request."""

    start: Integers
    end: Integers
    unit: Integers
    harm: Floats
    """1 for a harmed request, and 0 for a healthy request."""
    weight: Floats
    """A unit's requests within the length of a blip count once together, so that a script cannot decide."""

    @classmethod
    def of(cls, start: Integers, end: Integers, unit: Integers, harm: Floats) -> Self:
        """Take requests in order of unit and start."""
        burst = np.cumsum(is_run_start(unit, start // BLIP)) - 1
        return cls(start, end, unit, harm, 1 / np.bincount(burst)[burst]).at(np.argsort(end))

    def without_harm_before(self, time: Instant) -> Self:
        """Count the requests that began before `time` as healthy."""
        return replace(self, harm=self.harm * (self.start >= time))

    def at(self, rows: Integers | Booleans | slice) -> Self:
        return type(self)(*(getattr(self, column.name)[rows] for column in fields(self)))

    def ended_in(self, span: TimeSpan) -> Self:
        return self.at(slice(*np.searchsorted(self.end, span)))

    def began_in(self, span: TimeSpan) -> Self:
        rows = slice(np.searchsorted(self.end, span.since), None)
        return self.at(rows).at((self.start[rows] >= span.since) & (self.start[rows] < span.until))

    def count(self, windows: Integers, lengths: Integers) -> SpanCounts:
        """Count the requests that ended in spans of these lengths before the end of each sliding window."""
        first = np.searchsorted(self.end, windows - lengths[:, np.newaxis])
        return self._count_rows(first, np.searchsorted(self.end, windows))

    def share_by_interval(self, edges: Integers) -> Floats:
        """Return the harmed share of the requests that began between each two edges; NaN without requests."""
        total, _ = np.histogram(self.start, edges)
        harmed, _ = np.histogram(self.start, edges, weights=self.harm)
        return np.where(total > 0, harmed / np.maximum(total, 1), np.nan)

    def sum_terms(self) -> Floats:
        """Return the sums for `SpanShares.of_sums`, which allows for the correlation between a unit's requests."""
        _, unit = np.unique(self.unit, return_inverse=True)
        harmed, requests = (np.bincount(unit, weights).astype(float) for weights in (self.harm, None))
        return np.array([term.sum() for term in SpanShares.terms(harmed, requests)])

    def has_recovered(self, windows: Integers, since: Instant, limit: float, share: float) -> Booleans:
        """Return in which sliding windows the newest requests show that a surge with this `share` is over.

        They must have ended after `since`, cover a minute, be within the limit, and be too many for chance.
        """
        limit = float(_clip(limit))
        if share <= limit or not len(self.end):
            return np.zeros(len(windows), bool)
        needed = _HAS_RECOVERED / divergence(np.array(limit), (limit + share) / 2)

        total, _ = self._running_totals
        stop = np.searchsorted(self.end, windows)
        first = np.minimum(
            np.searchsorted(total, total[stop] - needed, "right") - 1,
            np.searchsorted(self.end, self.end[stop - 1] - _MIN_RECOVERY, "right") - 1,
        )
        is_after = (first >= 0) & (self.end[first] >= since)
        return np.asarray(is_after & (self._count_rows(first, stop).share <= limit))

    def _count_rows(self, first: Integers, stop: Integers) -> SpanCounts:
        return SpanCounts(*(np.round(totals[stop] - totals[first], 6) for totals in self._running_totals))

    @cached_property
    def _running_totals(self) -> tuple[Floats, Floats]:
        return _running_total(self.weight), _running_total(self.weight * self.harm)


@dataclass(frozen=True)
class Surge:
    """The clearest surge among some requests."""

    requests: RequestLog
    limit: float
    """The share of requests that may be harmed."""
    share: float
    """The share of requests that are harmed since the surge began."""

    @classmethod
    def find(cls, requests: RequestLog, limit: float) -> Self | None:
        """Return the surge; None if the harmed share was never clearly above the limit."""
        limit = float(_clip(limit))
        if not requests.harm.any():
            return None
        weight = requests.weight
        onset = find_onset(weight, weight * requests.harm, limit)
        share = (weight[onset:] @ requests.harm[onset:] + limit) / (weight[onset:].sum() + 1)
        surge = cls(requests, limit, float(share))
        return surge if share > limit and surge._by_start.rise() >= _CLEAR_RISE else None

    @property
    def span(self) -> TimeSpan:
        """From the start of the first harmed request to the start of the last."""
        starts = self._harmed.start
        return TimeSpan(int(starts[0]), int(starts[-1]) + 1)

    @property
    def has_lasted(self) -> bool:
        """Whether this is more than a blip, however many requests the blip has hit."""
        return all(curve.rise_without_worst_blip() >= _CLEAR_RISE for curve in (self._by_start, self._by_end))

    @property
    def goes_on(self) -> bool:
        """Whether the newest requests are still harmed."""
        return self._by_end.fall_since_peak() < _HAS_STOPPED

    @property
    def wait(self) -> Duration:
        """How long the harmed requests take, in whole steps. What began more recently may still turn out harmed."""
        durations = self._harmed.end - self._harmed.start
        return int(np.quantile(durations, _ALMOST_ALL)) // STEP * STEP

    @property
    def spans_to_compare(self) -> list[TimeSpan]:
        """The spans in which to compare with another variation: the middle of the surge, then its newer parts.

        The edges are left out, because another variation may have been healthy just before or after a shared outage.
        """
        starts = self._harmed.start
        quarter = len(starts) // 4
        since = int(min(starts[quarter], starts[0] + BLIP))
        until = int(starts[-1 - min(quarter, _EDGE_REQUESTS)]) + 1
        newer_parts = [TimeSpan(until - length, until) for length in RECENT_SPANS.tolist() if until - length > since]
        return [TimeSpan(since, until), *reversed(newer_parts)]

    @cached_property
    def _harmed(self) -> RequestLog:
        """The harmed requests of the surge, in order of their start."""
        rows = self._start_order[self._by_start.greatest_rise]
        return self.requests.at(rows[self.requests.harm[rows] > 0])

    @cached_property
    def _start_order(self) -> Integers:
        return np.argsort(self.requests.start, kind="stable")

    @cached_property
    def _by_start(self) -> _Curve:
        return _Curve(self.requests.start[self._start_order], _running_total(self._evidence[self._start_order]))

    @cached_property
    def _by_end(self) -> _Curve:
        return _Curve(self.requests.end, _running_total(self._evidence))

    @cached_property
    def _evidence(self) -> Floats:
        """Each request's log-likelihood ratio of harm against the limit.

        Harm is taken to be halfway between the limit and the observed share, which is too high for having been chosen.
        """
        harmful = (self.limit + self.share) / 2
        if_harmed = math.log(harmful / self.limit)
        if_healthy = math.log((1 - harmful) / (1 - self.limit))
        harm = self.requests.harm
        return self.requests.weight * (harm * if_harmed + (1 - harm) * if_healthy)


@dataclass(frozen=True)
class _Curve:
    """The evidence of harm, summed over requests in order of time. `total[n]` is the sum of the first n requests."""

    time: Integers
    total: Floats

    @cached_property
    def greatest_rise(self) -> slice:
        """The consecutive requests with the most evidence."""
        peak = int(np.argmax(self.total - np.minimum.accumulate(self.total)))
        return slice(int(np.argmin(self.total[: peak + 1])), peak)

    def rise(self) -> float:
        return float(self.total[self.greatest_rise.stop] - self.total[self.greatest_rise.start])

    def rise_without_worst_blip(self) -> float:
        rows = self.greatest_rise
        time = self.time[rows]
        total = self.total[rows.start : rows.stop + 1]
        blips = total[np.searchsorted(time, time + BLIP, "right")] - total[:-1]
        return self.rise() - float(blips.max(initial=0))

    def fall_since_peak(self) -> float:
        return float(self.total[self.greatest_rise.stop] - self.total[-1])


def _running_total(values: Floats) -> Floats:
    totals = np.zeros(len(values) + 1)
    np.cumsum(values, out=totals[1:])
    return totals


def _clip(limit: Floats | float) -> Floats:
    """Keep a limit of 0% or 100% away from the values at which logarithms are infinite."""
    return np.clip(limit, _MIN_SHARE, 1 - _MIN_SHARE)
