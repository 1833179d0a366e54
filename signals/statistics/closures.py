"""Learns when a service is closed, so that the silence of its nights and weekends is usual. Pure.

A *closure* is a time without one kind of event. It is usual if closures began at the same time on two days of the last
week, or on this weekday in both of the last two weeks. It is then due to end when the earlier closures did.

For example, exposures have stopped at 17:00 and resumed at 09:00 on two days. A silence from 17:00 on is then usual
until 09:30. A silence from 14:00 on is not.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import DAY, MINUTE, Duration, Instant
from signals.statistics.silence import StepCounts
from signals.statistics.usual import LONGEST_PATTERN, PATTERNS
from signals.statistics.windows import STEP
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS, has_stopped, is_negligible
from unit_metrics.kernel.arrays import NEVER

TOLERANCE: Final = 30 * MINUTE
"""How much a service's closing time and its opening time may vary."""


class Closure(NamedTuple):
    """A time in which a flag had almost no events of one kind."""

    since: Instant
    until: Instant
    """`NEVER` while it lasts."""
    usual_events: int
    """How many events came per span before it."""

    def contains(self, times: Integers) -> Booleans:
        return np.asarray((self.since <= times) & (times < self.until))


class Closures(NamedTuple):
    """A flag's closures of the last two weeks, oldest first."""

    exposures: tuple[Closure, ...] = ()
    outcomes: tuple[Closure, ...] = ()


class UsualClosure(NamedTuple):
    """A closure that repeats earlier closures."""

    kind: int
    """An index of `Closures`."""
    closure: Closure
    usual_end: Instant


def extend_closures(
    known: Sequence[Closure], events: StepCounts, units: StepCounts, windows: Integers
) -> tuple[Closure, ...]:
    """Return the known closures, with those that begin or end in these sliding windows.

    The last step of `events` ends with the last window. A closure begins after half a span, and so before a rule
    fires. It ends once there are enough events for a rule to fire again, so stray events at night do not divide it.
    """
    steps = np.arange(len(events.by_step))[-len(windows) :]
    half_span = math.ceil(events.span / 2)
    recent = events.total(steps, half_span)
    usual = events.usual(steps - half_span)
    has_closed = has_stopped(units.usual(steps - half_span)) & is_negligible(recent, usual)

    closures = [closure for closure in known if closure.since >= windows[0] - LONGEST_PATTERN - DAY]
    while True:
        last = closures[-1] if closures else Closure(0, 0, 0)
        if last.until == NEVER:
            is_open = (recent >= MIN_EXPECTED_HITS / 2) & ~is_negligible(recent, last.usual_events)
            ends = np.flatnonzero(is_open & (windows > last.since + half_span * STEP))
            if not len(ends):
                return tuple(closures)
            closures[-1] = last._replace(until=int(windows[ends[0]]))
        else:
            starts = np.flatnonzero(has_closed & (windows > last.until))
            if not len(starts):
                return tuple(closures)
            since = int(windows[starts[0]]) - half_span * STEP
            closures.append(Closure(since, until=NEVER, usual_events=int(usual[starts[0]])))


def usual_closures(closures: Closures, span: Duration) -> Iterator[UsualClosure]:
    """Yield the closures that follow a daily or weekly pattern.

    Outcomes that stop while exposures go on are lost, and so never usual.
    """
    for kind, of_kind in enumerate(closures):
        for closure in of_kind:
            exposures_stop = any(
                other.since <= closure.since + span and closure.since < other.until for other in closures.exposures
            )
            if exposures_stop and (end := _usual_end(closure, of_kind)):
                yield UsualClosure(kind, closure, end)


def _usual_end(closure: Closure, others: Sequence[Closure]) -> Instant:
    """Return when a closure should end, by those that began at the same time of the day or week; 0 if they are too few.

    The second latest end counts. So one long outage teaches nothing, and neither does last Friday about a Tuesday.
    """

    def end_of_repeat(age: Duration) -> Instant:
        repeats = (other for other in others if abs(other.since + age - closure.since) <= TOLERANCE)
        return max((other.until + age for other in repeats), default=0)

    return max(sorted(map(end_of_repeat, ages))[-2] for ages in PATTERNS)
