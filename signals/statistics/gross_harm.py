"""Tests whether a candidate gives far more unusable, slow or expensive answers than control. Pure.

Control says what is normal, so the test needs no threshold in milliseconds or dollars. With a margin of 5 points and 1%
unusable answers in control, the candidate may have 6%. It fires once it is shown to have more, and has twice as much.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal, NamedTuple

import numpy as np

from contracts.durations import MINUTE
from signals.statistics.incidents import RECENT_SPANS, Incident, RequestLog, TimeSpan
from signals.statistics.spans import SpanShares
from signals.statistics.windows import SLOW_STEP
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.unit_values.observations import Floats

HarmKind = Literal["unusable", "slow", "expensive"]

LONG_SPANS: Final = RECENT_SPANS[-1] * 2 ** np.arange(1, 5)
"""The spans for a candidate with little traffic: 21 minutes to three hours. They are tested every five minutes."""

BASELINE: Final = 15 * MINUTE
_MIN_BASELINE_ANSWERS: Final = 20
"""The normal latency and cost are those of control's last 15 minutes, or of its last 20 answers if that is more."""

_MIN_Z: Final = math.sqrt(2 * math.log(10**5.5))
"""A likelihood ratio of 300,000. If control is healthy, five units without a usable answer are enough."""

_GROSS: Final = 2
"""The harmed share must be this many times the allowed share.

With enough traffic, a model that is 40% slower is shown to have more slow answers too. That is not gross harm.
"""


class Comparison(NamedTuple):
    """The requests that show gross harm."""

    incident: Incident
    span: TimeSpan
    """When the candidate's requests began."""
    candidate: RequestLog
    control: RequestLog


@dataclass(frozen=True)
class HarmTest:
    """Compares one kind of harm between a candidate and control, in sliding windows. Methods take a window's index."""

    candidate: RequestLog
    control: RequestLog
    margin: float
    windows: Integers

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
        requests = self.candidate.ended_in(known)
        incident = Incident.find(requests, self._allowed_share[window])
        if incident is None or not (incident.has_lasted and incident.goes_on):
            return None

        middle, *newer_parts = incident.spans_to_compare
        for since, compared in [(incident.span.since, middle), *((part.since, part) for part in newer_parts)]:
            span = TimeSpan(since, incident.span.until)
            control = self.control.ended_in(known).began_in(compared)
            comparison = Comparison(incident, span, requests.began_in(span), control)
            if self._is_gross(comparison, control.began_in(compared.newer_half)):
                return comparison
        return None

    def excess(self, min_requests: int) -> Floats:
        """Return how far the candidate's share has lately been above control's; NaN with too few requests."""
        candidate, control = (log.count(self.windows, RECENT_SPANS[-1:]) for log in (self.candidate, self.control))
        has_enough = np.minimum(candidate.total, control.total) >= min_requests
        return np.asarray(np.where(has_enough, candidate.share - control.share, np.nan)[0])

    def _is_gross(self, comparison: Comparison, newer_control: RequestLog) -> bool:
        """`newer_control` shows if control has begun to fail too, a few seconds after the candidate."""
        logs = (comparison.candidate, comparison.control, newer_control)
        shares = SpanShares.of_sums(np.stack([log.sum_terms() for log in logs], axis=1))
        candidate, *control = shares.hits / np.maximum(shares.trials, 1e-9)
        allowed = max(control) + self.margin
        return bool(candidate >= _GROSS * allowed) and shares.z_score(0, 1, self.margin) >= _MIN_Z

    @cached_property
    def _allowed_share(self) -> Floats:
        """By sliding window: the lowest allowed share of the spans in which the candidate stands out; else infinite."""
        candidate, control = (log.count(self.windows, self._lengths) for log in (self.candidate, self.control))
        allowed = control.share + self.margin
        stands_out = (control.total > 0) & (candidate.share >= _GROSS * allowed) & candidate.stand_out(allowed)
        return np.asarray(np.where(stands_out & self._is_tested, allowed, np.inf).min(axis=0))

    @property
    def _lengths(self) -> Integers:
        return np.append(RECENT_SPANS, LONG_SPANS)

    @cached_property
    def _is_tested(self) -> Booleans:
        return np.asarray((self._lengths <= RECENT_SPANS[-1])[:, np.newaxis] | (self.windows % SLOW_STEP == 0))


def normal_values(times: Integers, control_times: Integers, control_values: Floats) -> Floats:
    """Return the median of control's values around each time; NaN before it has any. It changes every five minutes.

    Values of 0 are left out, so that cached answers do not make every other answer expensive.
    """
    rows = np.flatnonzero(control_values > 0)
    rows = rows[np.argsort(control_times[rows])]
    values = control_values[rows]

    steps, step_of_time = np.unique(times // SLOW_STEP, return_inverse=True)
    ends = (steps + 1) * SLOW_STEP
    firsts, stops = np.searchsorted(control_times[rows], [ends - BASELINE, ends])
    firsts = np.clip(stops - _MIN_BASELINE_ANSWERS, 0, firsts)
    medians = [_median(values[first:stop]) if stop else np.nan for first, stop in zip(firsts, stops, strict=True)]
    return np.array(medians, float)[step_of_time]


def _median(values: Floats) -> float:
    """Return the upper median. This takes a tenth of the time of `np.median`, for thousands of short arrays."""
    return float(np.partition(values, len(values) // 2)[len(values) // 2])
