"""The join in plain Python: one unit of one flag at a time, by the rules of docs/joining.md.

The audit compares a lake with its answers, and the property tests the worker's close; it shares no code with either.
Times are µs since the epoch, durations µs, intervals half-open.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from contracts.flags import Contract
from operations.audit.packed_rows import PackedRows, RowList
from operations.audit.rows import AuditedEvent, TableRow, fact_row, joined_row, unjoined_row
from sinks.committing import manifest

_LONG_AGO: Final = -(2**62)
_NEVER: Final = 2**62


class FlagClose(NamedTuple):
    """One close of a partition, as it concerns one flag."""

    checkpoint: int
    passed: int
    """The watermark less the allowed lateness: a window that ends by then closes."""
    highest: int
    """The greatest `passed` of this close and those before."""
    everything: bool
    """Whether all other windows close too, and all events are decided."""
    next_of_everything: int
    """The number of the next close of everything: this one, or the first after it."""
    reach: int
    """The longest metric window of any contract version in use; 0 if there is none yet."""
    earliness: int
    """How long before the start of a window its outcomes and guardrails may be."""
    strict_through: int
    """A window must end later to take such events: earlier closes, which knew none, had decided the others."""
    late_through: int
    """An outcome or guardrail up to this time is late if this close is the first to see it, an exposure `earliness`
    later."""
    decided_through: int
    """Every event up to this time has its fate after this close."""


@dataclass(slots=True)
class Rows:
    """Rows of the tables facts, events and unjoined, in no order."""

    facts: list[TableRow] = field(default_factory=list)
    events: RowList = field(default_factory=list)
    unjoined: RowList = field(default_factory=list)


@dataclass(slots=True, eq=False)
class MetricWindow:
    """A metric window `[start, end)` of one variation."""

    variation: str
    start: int
    end: int
    is_closed: bool = False


class Start(NamedTuple):
    """How far earlier generations had come with a flag."""

    closed_through: int
    decided_through: int
    strict_through: int


_FIRST_GENERATION: Final = Start(_LONG_AGO, _LONG_AGO, 0)


def closes_of(
    closes: Sequence[manifest.Close], windows: Sequence[tuple[int, int]], start: Start = _FIRST_GENERATION
) -> list[FlagClose]:
    """Return the closes of a partition as they concern one flag.

    `windows` has, for each contract version of the flag, which close was the first to see an event of it, and its
    longest metric window.
    """
    found = []
    watermark, decided_through, strict_through = start
    highest = _LONG_AGO
    finals = [number for number, close in enumerate(closes) if close.everything]
    for number, close in enumerate(closes):
        reach = max((longest for first, longest in windows if first <= number), default=0)
        earliness = close.allowed_earliness
        late_through = max(decided_through, watermark - close.allowed_lateness - reach - earliness)
        watermark = close.closed_through
        passed = watermark - close.allowed_lateness
        highest = max(highest, passed)
        if reach:
            decided_through = max(decided_through, passed - reach - earliness)
        if not earliness:
            strict_through = max(strict_through, watermark)
        place = bisect_left(finals, number)
        found.append(
            FlagClose(
                checkpoint=close.seq,
                passed=passed,
                highest=highest,
                everything=close.everything,
                next_of_everything=finals[place] if place < len(finals) else len(closes),
                reach=reach,
                earliness=earliness,
                strict_through=strict_through,
                late_through=late_through,
                decided_through=decided_through,
            )
        )
    return found


def join(
    arrivals: Mapping[int, Sequence[AuditedEvent]],
    closes: Sequence[FlagClose],
    contracts: Mapping[str, Contract],
    partition: int,
) -> tuple[Rows, list[AuditedEvent]]:
    """Return what the closes decided of one unit, and the events that are still open.

    `arrivals` has the unit's events by the number of the first close that had read them. Closes at which no event
    arrives and no window ends are skipped.
    """
    unit, number = Unit(contracts, partition), 0
    for arrival in [*sorted(arrivals), len(closes)]:
        while number < arrival and (ending := unit.next_close(closes, number)) < arrival:
            unit.close(closes[ending])
            number = ending + 1
        if arrival < len(closes):
            unit.arrive(arrivals[arrival], closes[arrival])
            number = arrival
    if closes:
        unit.close(closes[-1])  # events without a window are decided here, whichever close it was
    return unit.rows, [*unit.waiting, *arrivals.get(len(closes), ())]


class Unit:
    """One unit of one flag: the events that wait for their fate, and every window that it ever had."""

    def __init__(self, contracts: Mapping[str, Contract], partition: int) -> None:
        """Begin without events; `contracts` by version."""
        self.rows = Rows([], PackedRows(), PackedRows())  # what was decided so far
        self.waiting: list[AuditedEvent] = []
        self.next_end = _NEVER  # no open window ends before
        self._contracts = contracts
        self._partition = partition
        self._windows: dict[
            str, list[MetricWindow]
        ] = {}  # by variation, in order; they do not overlap, closed ones first
        self._closed_until = _LONG_AGO  # the end of the last closed window
        self._is_current = True  # whether the open windows are those of the exposures that wait

    def next_close(self, closes: Sequence[FlagClose], number: int) -> int:
        """Return the number of the first close, from `number` on, at which a window ends or everything is decided."""
        ending = bisect_left(closes, self.next_end, number, key=attrgetter("highest"))
        return min(ending, closes[number].next_of_everything) if self.waiting else ending

    def arrive(self, events: Sequence[AuditedEvent], close: FlagClose) -> None:
        """Take in the events that the close is the first to see, except late ones."""
        for event in sorted(events, key=lambda event: event.kind != "exposure"):  # others fall to windows of these
            if self._is_late(event, close):
                self._unjoin("late", event)
                continue
            self.waiting.append(event)
            if event.kind == "exposure":
                self._is_current = False
                self.next_end = min(self.next_end, self._end_of(event))

    def close(self, close: FlagClose) -> None:
        """Decide the windows that have ended, and the events that no window can take any more."""
        self.waiting.sort(key=_in_order)
        self._open_windows()
        held: dict[MetricWindow, list[AuditedEvent]] = {}
        waiting = []
        for event in self.waiting:
            window = self._window_of(event, close)
            if window is not None and not window.is_closed:
                held.setdefault(window, []).append(event)
            elif event.event_time > close.decided_through and not close.everything:
                waiting.append(event)
            elif any(self._around(event.event_time - close.reach, event.event_time)):
                self._unjoin("outside_window", event)
            else:
                self._unjoin("no_exposure", event)
        self.next_end = _NEVER
        for window, events in held.items():
            if window.end <= close.passed or close.everything:
                window.is_closed = True
                self._closed_until = max(self._closed_until, window.end)
                self._publish(window, events, close)
            else:
                self.next_end = min(self.next_end, window.end)
                waiting += events
        self.waiting = waiting

    def _is_late(self, event: AuditedEvent, close: FlagClose) -> bool:
        """Return whether the event is too old, would change a closed window, or belongs to one."""
        time = event.event_time
        if event.kind == "exposure":  # a window opens only after all closed ones of its unit
            return time < self._closed_until or time <= close.late_through + close.earliness
        if time <= close.late_through:
            return True
        if not any(window.is_closed for window in self._around(time, time + close.earliness + 1)):
            return False
        self._open_windows()  # one of its own variation may hold it
        window = self._window_of(event, close)
        return window is not None and window.is_closed

    def _open_windows(self) -> None:
        """Open the windows of the exposures that wait; again, if more have arrived.

        The first exposure to a variation opens one, as long as the contract version of that exposure says. The first at
        or after its end opens the next.
        """
        if self._is_current:
            return
        for windows in self._windows.values():
            while windows and not windows[-1].is_closed:
                windows.pop()
        for event in sorted(self.waiting, key=_in_order):
            windows = self._windows.setdefault(event.variation, [])
            if event.kind == "exposure" and (not windows or event.event_time >= windows[-1].end):
                windows.append(MetricWindow(event.variation, event.event_time, self._end_of(event)))
        self._is_current = True

    def _around(self, start: int, end: int) -> Iterator[MetricWindow]:
        """Yield the windows that share an instant with `[start, end)`, in order for each variation."""
        for windows in self._windows.values():
            place = bisect_right(windows, start, key=attrgetter("end"))
            while place < len(windows) and windows[place].start < end:
                yield windows[place]
                place += 1

    def _window_of(self, event: AuditedEvent, close: FlagClose) -> MetricWindow | None:
        """Return the window that an event belongs to.

        It is the one of its own variation that holds its time; failing that, for an outcome or guardrail, the earliest
        of another variation that does (ties by variation). If no window does, one that starts a little later may take
        an outcome or guardrail: again its own variation first, then the earliest.
        """
        time = event.event_time
        found = [*self._around(time, time + 1)]
        if event.kind == "exposure":
            return next((window for window in found if window.variation == event.variation), None)
        if not found:
            found = [
                window
                for window in self._around(time, time + close.earliness + 1)
                if window.end - window.start >= close.earliness and window.end > close.strict_through
            ]
        return min(
            found,
            key=lambda window: (window.variation != event.variation, window.start, window.variation),
            default=None,
        )

    def _publish(self, window: MetricWindow, events: Sequence[AuditedEvent], close: FlagClose) -> None:
        """Make the fact of a window.

        Of events with one ID the first counts, and so it does of those without an ID whose bytes and time are equal.
        """
        seen: set[tuple[object, ...]] = set()
        counted = []
        for event in events:
            identity = (event.topic, event.event_id or (event.value, event.event_time))
            if identity in seen:
                self._unjoin("duplicate", event)
            else:
                seen.add(identity)
                counted.append(event)
        crosses = any(other is not window for other in self._around(window.start, window.end))
        opener = next(event for event in counted if event.kind == "exposure")
        fact = fact_row(counted, self._contracts[opener.contract_version], crosses=crosses)
        self.rows.facts.append(fact | {"partition": self._partition, "checkpoint": close.checkpoint})
        for event in counted:
            self.rows.events.append(joined_row(event, opener, self._partition, self._contracts[event.contract_version]))

    def _unjoin(self, reason: str, event: AuditedEvent) -> None:
        self.rows.unjoined.append(unjoined_row(event, reason, self._partition))

    def _end_of(self, exposure: AuditedEvent) -> int:
        """Return the end of the window that the exposure would open."""
        return exposure.event_time + self._contracts[exposure.contract_version].window_us


def _in_order(event: AuditedEvent) -> tuple[int, bytes, str, int]:
    """Return the event's place in event time; ties go by the bytes of the value, then topic, then offset."""
    return event.event_time, event.value, event.topic, event.offset
