"""Divides a variation's requests into the spans in which it was served. Pure.

A pause ends a span if it is more than chance. Suppose that the last 20 visits took a minute, and a minute of silence
follows. Had the visits gone on at random, all would have fallen into the first minute with a chance of about 0.5^19.
A *visit* is one unit in one minute. Conversations come in bunches, so each unit has two visits at most, on average.

A batch job or a quiet night pauses too. So unless someone is known to have stopped the variation, the pause must also
stand out against the requests that the other variations have answered meanwhile.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, Literal, NamedTuple

import numpy as np

from contracts.durations import MINUTE, SECOND, Duration, Instant
from contracts.times import to_microseconds
from signals.responses import MAX_STRAY_REQUESTS
from sinks.formats.arrays import Booleans, Integers

PROPAGATION_TIME: Final = 2 * MINUTE
"""A stop is credited with the end of a span if the last request began at most this long after it."""

MIN_PAUSE: Final = 30 * SECOND
_PAUSE_FACTOR: Final = 3  # times the longest pause between the requests beside it
_MAX_CHANCE: Final = 1e-5

_MIN_EXPECTED_PAUSE: Final = 10 * SECOND
_MAX_EXPECTED_CHANCE: Final = 1e-3
"""A pause that follows a recorded stop is expected, so it needs less evidence."""

_MAX_PAUSE_OF_RETURN: Final = 30 * MINUTE
"""Requests after a stop may be one old conversation, which has too few visits for any pause to stand out."""

_RATE_REQUESTS: Final = 100  # so many requests beside a pause give the usual rate
_LATEST_REQUESTS: Final = 20  # so many show whether a span is failing

SpanEnd = Literal["stopped", "silent"]
"""`silent`: nobody is known to have stopped the variation, and the other variations have fallen silent too."""


@dataclass(frozen=True, slots=True, eq=False)
class IncidentTraffic:
    """The requests of an incident's variation from `since` to `until`, in the order of their start."""

    since: Instant
    until: Instant
    through: Instant
    """How far the lake is known to have them."""
    start: Integers
    end: Integers
    """When each request was published."""
    unit: Integers
    failed: Booleans
    other_answers: Integers
    """For each second from `since` on: how many answered requests of other variations have begun before it."""
    scale: float = 1
    """In a sample of the partitions: for how many requests each request stands."""
    is_deleted: bool = False
    """Whether retention has deleted requests of that time. Then there are none here."""

    @classmethod
    def empty(cls, since: Instant, until: Instant, *, is_deleted: bool) -> IncidentTraffic:
        none = np.empty(0, np.int64)
        return cls(since, until, since, none, none, none, none > 0, np.zeros(1, np.int64), is_deleted=is_deleted)

    def complete_through(self, time: datetime | None) -> IncidentTraffic:
        """Return the traffic, given that it was read after the lake had all events up to a time, if that is known."""
        return replace(self, through=max(self.through, min(to_microseconds(time), self.until))) if time else self

    def count_other_answers(self, since: Instant, until: Instant) -> int:
        seconds = np.clip((np.array([since, until]) - self.since) // SECOND + 1, 0, len(self.other_answers) - 1)
        return int(np.diff(self.other_answers[seconds])[0])


class TrafficSpan(NamedTuple):
    """A time in which the variation had requests."""

    first: Instant
    last: Instant
    requests: int
    failed: int
    is_failing: bool
    """Whether most of its latest requests have failed."""
    end: SpanEnd | None
    """None while it goes on."""
    stopped_at: Instant | None
    """The recorded stop that is credited with its end."""


def find_spans(traffic: IncidentTraffic, stops: Sequence[Instant], verified_at: Instant = 0) -> list[TrafficSpan]:
    """Return the spans of some traffic, oldest first.

    `stops` are the times of the recorded stops, in order. The pause in which a responder has verified a rollback, at
    `verified_at`, always ends a span.
    """
    start = traffic.start
    if not len(start):
        return []

    # A request is published when it ends. So the newest part of a pause may still fill with slow requests.
    longest_request = int((traffic.end - start)[-_RATE_REQUESTS:].max())
    next_start = np.append(start[1:], traffic.through - longest_request)
    is_pause = next_start - start >= _MIN_EXPECTED_PAUSE
    is_verified = (start < verified_at) & np.append(verified_at <= start[1:], is_pause[-1])  # the lake may be behind

    spans: list[TrafficSpan] = []
    first = 0
    for last in np.flatnonzero(is_pause | is_verified).tolist():
        rows = slice(first, last + 1)
        stop = _credited_stop(traffic, rows, stops, int(next_start[last]))
        end = "stopped" if is_verified[last] else _judge_pause(traffic, rows, int(next_start[last]), stop)
        if end == "stopped" or (end == "silent" and last == len(start) - 1):
            spans += _summarize(traffic, rows, end, stop)
            first = last + 1
    if first < len(start):
        spans += _summarize(traffic, slice(first, len(start)), None, None)
    return spans


def _credited_stop(traffic: IncidentTraffic, rows: slice, stops: Sequence[Instant], until: Instant) -> Instant | None:
    """Return the recorded stop that may have ended a span. It has not if the users had clearly moved before."""
    first = int(traffic.start[rows.start])
    last = int(traffic.start[rows.stop - 1])
    rate = _Rate.of(traffic, _latest(rows))
    for stop in stops:
        is_too_early = stop < max(first, last - PROPAGATION_TIME)
        is_too_late = stop > until or (rate.is_clear_pause(stop - last) and _have_others_answered(traffic, rate, stop))
        if not is_too_early and not is_too_late:
            return stop
    return None


def _judge_pause(traffic: IncidentTraffic, rows: slice, until: Instant, stop: Instant | None) -> SpanEnd | None:
    """Return how the pause from a span's last request up to a time ends that span; None if it may be chance."""
    rate = _Rate.of(traffic, _latest(rows))
    pause = until - rate.last
    if stop is not None and rate.is_clear_pause(pause):
        return "stopped"
    has_returned = rows.start > 0
    if has_returned and pause >= max(_MAX_PAUSE_OF_RETURN, _PAUSE_FACTOR * rate.longest_pause):
        return "stopped" if traffic.count_other_answers(rate.last, until) else "silent"
    if not rate.is_significant_pause(pause):
        return None
    return "stopped" if _have_others_answered(traffic, rate, until) else "silent"


def _have_others_answered(traffic: IncidentTraffic, rate: _Rate, until: Instant) -> bool:
    """Return whether the flag had so many requests in a pause that the variation would have got some of them."""
    flag_requests = rate.requests + traffic.count_other_answers(rate.first, rate.last)
    return rate.chance(flag_requests, traffic.count_other_answers(rate.last, until)) <= _MAX_EXPECTED_CHANCE


def _summarize(traffic: IncidentTraffic, rows: slice, end: SpanEnd | None, stop: Instant | None) -> list[TrafficSpan]:
    """Return the span of some requests. After a stop, stray requests long before the others get their own span."""
    for first in range(min(rows.start + MAX_STRAY_REQUESTS, rows.stop - 1), rows.start, -1) if rows.start else ():
        rate = _Rate.of(traffic, slice(first, min(first + _RATE_REQUESTS, rows.stop)))
        if rate.is_significant_pause(rate.first - int(traffic.start[first - 1])):
            strays = _span(traffic, slice(rows.start, first), "stopped", None)
            return [strays, _span(traffic, slice(first, rows.stop), end, stop)]
    return [_span(traffic, rows, end, stop)]


def _span(traffic: IncidentTraffic, rows: slice, end: SpanEnd | None, stop: Instant | None) -> TrafficSpan:
    failed = traffic.failed[rows]
    return TrafficSpan(
        first=int(traffic.start[rows.start]),
        last=int(traffic.start[rows.stop - 1]),
        requests=round(len(failed) * traffic.scale),
        failed=round(failed.sum() * traffic.scale),
        is_failing=bool(failed[-_LATEST_REQUESTS:].mean() > 1 / 2),
        end=end,
        stopped_at=stop,
    )


def _latest(rows: slice) -> slice:
    return slice(max(rows.start, rows.stop - _RATE_REQUESTS), rows.stop)


class _Rate(NamedTuple):
    """The requests beside a pause."""

    first: Instant
    last: Instant
    requests: int
    visits: int
    longest_pause: Duration

    @classmethod
    def of(cls, traffic: IncidentTraffic, rows: slice) -> _Rate:
        start = traffic.start[rows]
        units = traffic.unit[rows].tolist()
        visits = min(len({*zip(units, (start // MINUTE).tolist(), strict=True)}), 2 * len({*units}))
        return cls(int(start[0]), int(start[-1]), len(start), visits, int(np.diff(start).max(initial=0)))

    def chance(self, length: int, pause: int) -> float:
        """Return the chance that all visits miss a pause. Both lengths are in time, or both in the flag's requests."""
        return float((length / (length + pause)) ** (self.visits - 1))

    def is_clear_pause(self, pause: Duration) -> bool:
        return pause >= _MIN_EXPECTED_PAUSE and self.chance(self.last - self.first, pause) <= _MAX_EXPECTED_CHANCE

    def is_significant_pause(self, pause: Duration) -> bool:
        is_long = pause >= max(MIN_PAUSE, _PAUSE_FACTOR * self.longest_pause)
        return is_long and self.chance(self.last - self.first, pause) <= _MAX_CHANCE
