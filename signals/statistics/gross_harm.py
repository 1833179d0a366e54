"""Tests whether a candidate gives far more unusable, slow or expensive answers than control. Pure.

Control says what is normal, so the test needs no threshold in milliseconds or dollars. Shares of requests, which a
single extreme value cannot decide, show that the candidate is worse. The mean shows by how much. See `Tolerance`.
"""

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, NamedTuple, Self

import numpy as np
import pyarrow as pa

from contracts.durations import MINUTE
from signals.statistics.spans import SpanShares
from signals.statistics.surges import RECENT_SPANS, RequestLog, Surge
from signals.statistics.windows import SLOW_STEP
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

LONG_SPANS: Final = RECENT_SPANS[-1] * 2 ** np.arange(1, 5)
"""The spans for a candidate with little traffic: 21 minutes to three hours. They are tested every five minutes."""

BASELINE: Final = 15 * MINUTE
_MIN_BASELINE_ANSWERS: Final = 20
"""The normal latency and cost are those of control's last 15 minutes, or of its last 20 answers if that is more."""

_MIN_Z: Final = math.sqrt(2 * math.log(10**5.5))
"""A likelihood ratio of 300,000. If control is healthy, five units without a usable answer are enough."""

_MIN_FACTOR_Z: Final = math.sqrt(2 * math.log(10**4))
"""A likelihood ratio of 10,000, for how much worse a candidate is that is already shown to be worse."""


@dataclass(frozen=True, slots=True)
class Tolerance:
    """How much worse than control a candidate may be.

    Each request has a *size*: 1 or 0 for unusable or not, or its latency or cost divided by control's quantile.
    Control's share above `normal_size` gives the *allowed* share. Harm is gross if:

    - *Observed:* the candidate's share above `harmful_size` is more than allowed, and its mean size is at least
      `harmful_size` times control's. Its share above `tested_size` reaches the *gross* share.
    - *Shown to be worse:* its share above `tested_size` exceeds control's share above that size by `margin`.
    - *Shown to be much worse:* its mean size is over `tested_size` times control's. Unusable answers need no such test.
    """

    gross_ratio: float
    margin: float
    min_share: float = 0
    normal_size: float = 0
    harmful_size: float = 0

    @classmethod
    def of_unusable(cls, margin: float) -> Self:
        """With a margin of 5 points and 1% unusable answers in control, 6% are allowed, and 12% are gross."""
        return cls(gross_ratio=2, margin=margin)

    @classmethod
    def of_quantile(cls, quantile: float, factor: float, margin: float) -> Self:
        """With a factor of 3, a quantile and the mean are observed at 3 times control's, and the mean is shown at 2.

        For example, control's 90th percentile is 4 s. Over 10% of the answers must take over 12 s. The quantile alone
        is not enough, since it jumps between two peaks, as when 45% are quick instead of 55%.
        """
        return cls(gross_ratio=1, margin=margin, min_share=1 - quantile, normal_size=1, harmful_size=factor)

    @property
    def tested_size(self) -> float:
        return (self.normal_size + self.harmful_size) / 2

    def allowed_share(self, control: Floats, awaited: Floats) -> Floats:
        """Return the allowed share, given control's. The margin applies to the `awaited` share: the uncancelled."""
        return np.maximum(control, self.min_share) if self.min_share else control + self.margin * awaited

    def gross_share(self, allowed: Floats, awaited: Floats) -> Floats:
        """Return the gross share. Harm to half of the awaited requests is always gross.

        For example, users cancel 60% in control, so 62% are allowed. That cannot double, but 82% are gross.
        """
        return np.minimum(self.gross_ratio * allowed, allowed + awaited / 2)


class Comparison(NamedTuple):
    """The requests that show gross harm."""

    surge: Surge
    span: TimeSpan
    """When the candidate's requests began."""
    candidate: RequestLog
    control: RequestLog


@dataclass(frozen=True)
class HarmTest:
    """Compares one kind of harm between a candidate and control, in sliding windows. Methods take a window's index."""

    candidate_sizes: RequestLog
    control_sizes: RequestLog
    """In both logs, `harm` is the request's size, as `Tolerance` defines it."""
    tolerance: Tolerance
    windows: Integers
    awaited: Floats
    """By sliding window: the share of the compared requests that users normally do not cancel."""

    @cached_property
    def candidate(self) -> RequestLog:
        """The candidate's requests, and which of them were harmed."""
        return _above(self.candidate_sizes, self.tolerance.harmful_size)

    @cached_property
    def stands_out(self) -> Booleans:
        """A quick test of each sliding window, which `compare` must confirm."""
        return np.isfinite(self._allowed_share)

    def compare(self, window: int) -> Comparison | None:
        """Return the evidence if gross harm has lasted and goes on."""
        if not self.stands_out[window]:
            return None
        now = int(self.windows[window])
        known = TimeSpan(now - int(self._lengths[self._is_tested[:, window]][-1]), now)
        requests = self.candidate_sizes.ended_in(known)
        surge = Surge.find(_above(requests, self.tolerance.tested_size), self._allowed_share[window])
        if surge is None or not (surge.has_lasted and surge.goes_on):
            return None

        middle, *newer_parts = surge.spans_to_compare
        for since, compared in [(surge.span.since, middle), *((part.since, part) for part in newer_parts)]:
            span = TimeSpan(since, surge.span.until)
            candidate = requests.began_in(span)
            control = self.control_sizes.ended_in(known).began_in(compared)
            if self._is_gross(window, candidate, control, control.began_in(compared.newer_half)):
                harmful_size = self.tolerance.harmful_size
                return Comparison(surge, span, _above(candidate, harmful_size), _above(control, harmful_size))
        return None

    def excess(self, min_requests: int) -> Floats:
        """Return how far the candidate's share has lately been above control's; NaN with too few requests."""
        candidate, control = (log.count(self.windows, RECENT_SPANS[-1:]) for log in (self.candidate, self._control))
        has_enough = np.minimum(candidate.total, control.total) >= min_requests
        excess = candidate.share - np.maximum(control.share, self.tolerance.min_share)
        return np.asarray(np.where(has_enough, excess, np.nan)[0])

    def excess_by_interval(self, edges: Integers) -> Floats:
        """Return how far the candidate's share was above control's between each two edges; NaN without requests."""
        usual = np.fmax(self._control.share_by_interval(edges), self.tolerance.min_share)
        return self.candidate.share_by_interval(edges) - usual

    def _is_gross(self, window: int, candidate: RequestLog, control: RequestLog, newer_control: RequestLog) -> bool:
        """`newer_control` shows if control has begun to fail too, a few seconds after the candidate."""
        tolerance = self.tolerance
        logs = (
            _above(candidate, tolerance.tested_size),
            _above(control, tolerance.normal_size),
            _above(newer_control, tolerance.normal_size),
            _above(candidate, tolerance.harmful_size),
            _above(control, tolerance.tested_size),
        )
        shares = SpanShares.of_sums(np.stack([log.sum_terms() for log in logs], axis=1))
        tested, control_share, newer_share, harmed, _ = shares.hits / np.maximum(shares.trials, 1e-9)

        awaited = self.awaited[window]
        allowed = tolerance.allowed_share(max(control_share, newer_share), awaited)
        if harmed <= allowed or tested < tolerance.gross_share(allowed, awaited):
            return False
        if not len(control.harm) or _mean(candidate) < tolerance.harmful_size * _mean(control):
            return False

        is_worse = shares.z_score(0, -1, tolerance.margin * awaited) >= _MIN_Z
        return is_worse and _is_shown_to_exceed(candidate, control, tolerance.tested_size)

    @cached_property
    def _allowed_share(self) -> Floats:
        """By sliding window: the lowest allowed share of the spans in which the candidate stands out; else infinite."""
        tolerance = self.tolerance
        tested_log = _above(self.candidate_sizes, tolerance.tested_size)

        # Most windows would not stand out even against a perfect control, so they are skipped.
        least_allowed = tolerance.allowed_share(np.zeros(1), self.awaited)
        may_stand_out = tested_log.count(self.windows, self._lengths).stand_out(least_allowed) & self._is_tested
        rows = np.flatnonzero(may_stand_out.any(axis=0))
        lowest = np.full(len(self.windows), np.inf)
        if not len(rows):
            return lowest

        logs = (tested_log, self.candidate, self._control, self.candidate_sizes, self.control_sizes)
        tested, harmed, control, sizes, control_sizes = (log.count(self.windows[rows], self._lengths) for log in logs)
        allowed = tolerance.allowed_share(control.share, self.awaited[rows])
        is_gross = (harmed.share > allowed) & (tested.share >= tolerance.gross_share(allowed, self.awaited[rows]))
        is_gross &= sizes.share >= tolerance.harmful_size * control_sizes.share  # the mean sizes
        stands_out = may_stand_out[:, rows] & (control.total > 0) & is_gross & tested.stand_out(allowed)
        lowest[rows] = np.where(stands_out, allowed, np.inf).min(axis=0)
        return lowest

    @cached_property
    def _control(self) -> RequestLog:
        return _above(self.control_sizes, self.tolerance.normal_size)

    @property
    def _lengths(self) -> Integers:
        return np.append(RECENT_SPANS, LONG_SPANS)

    @cached_property
    def _is_tested(self) -> Booleans:
        return np.asarray((self._lengths <= RECENT_SPANS[-1])[:, np.newaxis] | (self.windows % SLOW_STEP == 0))


def normal_values(times: Integers, control_times: Integers, control_values: Floats, quantile: float) -> Floats:
    """Return a quantile of control's values around each time; NaN before it has any. It changes every five minutes."""
    rows = np.argsort(control_times)
    values = control_values[rows]

    steps = pa.array(times // SLOW_STEP).dictionary_encode()  # needs no sort, unlike np.unique
    ends = (steps.dictionary.to_numpy() + 1) * SLOW_STEP
    firsts, stops = np.searchsorted(control_times[rows], [ends - BASELINE, ends])
    firsts = np.clip(stops - _MIN_BASELINE_ANSWERS, 0, firsts)
    by_step = [_quantile(values[first:stop], quantile) for first, stop in zip(firsts, stops, strict=True)]
    baselines: Floats = np.array(by_step, float).take(np.asarray(steps.indices, np.int64))
    return baselines


def _quantile(values: Floats, quantile: float) -> float:
    """Return the upper quantile, or NaN. For thousands of short arrays, this is far quicker than `np.quantile`."""
    rank = int(len(values) * quantile)
    return float(np.partition(values, rank)[rank]) if len(values) else math.nan


def _mean(sizes: RequestLog) -> float:
    return float(np.average(sizes.harm, weights=sizes.weight))


def _is_shown_to_exceed(candidate: RequestLog, control: RequestLog, factor: float) -> bool:
    """Return whether the candidate's mean size is clearly over `factor` times control's.

    The test is on the logarithm of the ratio, since the means of long-tailed sizes are skewed.
    """
    if not factor:
        return True
    excess = math.log(_mean(candidate) / _mean(control) / factor)
    return excess >= _MIN_FACTOR_Z * math.hypot(_relative_error(candidate), _relative_error(control))


def _relative_error(sizes: RequestLog) -> float:
    """Return the standard error of the mean size as a share of that mean. A unit's requests are not independent."""
    _, unit = np.unique(sizes.unit, return_inverse=True)
    deviations = np.bincount(unit, sizes.weight * (sizes.harm / _mean(sizes) - 1))
    return float(np.linalg.norm(deviations) / sizes.weight.sum())


def _above(sizes: RequestLog, size: float) -> RequestLog:
    """Count the requests above a size as harmed."""
    return replace(sizes, harm=(sizes.harm > size).astype(float))
