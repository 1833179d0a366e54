"""The join in plain Python: one unit of one flag at a time, by the rules of docs/joining.md.

It is the reference for the audit and for the property tests, and shares no code with the worker's join.
Intervals are half-open.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from operator import attrgetter
from typing import Final, NamedTuple

from contracts.durations import Duration, Instant
from contracts.flags import Contract
from operations.audit.corrections import counted_outcomes
from operations.audit.events import AuditedEvent
from operations.audit.packed_rows import PackedRows, RowList
from operations.audit.rows import TableRow, fact_row, joined_row, unjoined_row
from sinks.committing import manifest

_LONG_AGO: Final = -(2**62)
_NEVER: Final = 2**62


class FlagClose(NamedTuple):
    """A checkpoint that closed fact windows in a partition, with the event-time limits that applied to one flag."""

    checkpoint: int
    cutoff: Instant
    """The watermark minus the allowed lateness: a window that ends by then closes."""
    max_cutoff: Instant
    """The greatest `cutoff` of this close and all earlier closes."""
    everything: bool
    """Whether this close ignores `cutoff`: it closes all fact windows, and gives every open event its fate."""
    next_full_close: int
    """The index of the next close that closes all windows, which may be this close."""
    longest_window: Duration
    """The longest fact window of any contract version in use; 0 if there is none yet."""
    earliness: Duration
    """How long before the start of a window an outcome or guardrail may happen and still join it."""
    strict_through: Instant
    """`earliness` applies only to fact windows that end after this time.

    Earlier windows were closed without that tolerance.
    """
    late_through: Instant
    """A newly read outcome or guardrail is late if its event time is at or before this time.

    For an exposure, the limit is this time plus `earliness`.
    """
    decided_through: Instant
    """Every event up to this time has its fate after this close."""


@dataclass(slots=True)
class DecidedRows:
    """Rows of the tables facts, events and unjoined, in no order."""

    facts: list[TableRow] = field(default_factory=list)
    events: RowList = field(default_factory=list)
    unjoined: RowList = field(default_factory=list)


@dataclass(slots=True, eq=False)
class AuditedWindow:
    """A fact window `[start, end)` of one variation."""

    variation: str
    start: Instant
    end: Instant
    is_closed: bool = False


class InheritedProgress(NamedTuple):
    """The event times up to which earlier generations had processed a flag."""

    closed_through: Instant
    decided_through: Instant
    strict_through: Instant


class TrustedCloses(NamedTuple):
    """The number of first closes that are not repeated, and the unit's last windows that they have closed."""

    closes: int
    windows: Sequence[AuditedWindow]
    next_windows: Sequence[AuditedWindow] = ()
    """The windows of the next close that are not repeated either. They did not make its new events late."""


_NO_CLOSES: Final = TrustedCloses(0, ())
_FIRST_GENERATION: Final = InheritedProgress(_LONG_AGO, _LONG_AGO, 0)


def closes_of(
    closes: Sequence[manifest.Close], windows: Sequence[tuple[int, int]], start: InheritedProgress = _FIRST_GENERATION
) -> list[FlagClose]:
    """Return the closes of a partition, with their time limits for one flag.

    `windows` has a pair for each contract version of the flag: the index of the first close that saw an event of that
    version, and the version's longest fact window.
    """
    flag_closes = []
    watermark, decided_through, strict_through = start
    max_cutoff = _LONG_AGO
    # A close whose watermark is lower than the last takes back times in the future; see `sinks.maintenance.rewinding`.
    # So the close before it must not be skipped: later closes no longer decide what it has decided.
    before_rewinds = {
        index for index, (old, new) in enumerate(pairwise(closes)) if new.closed_through < old.closed_through
    }
    full_closes = [index for index, close in enumerate(closes) if close.everything or index in before_rewinds]
    full_closes.append(len(closes))  # stands for a close that is still to come

    for close_index, close in enumerate(closes):
        longest_window = max(
            (window_length for first_close, window_length in windows if first_close <= close_index), default=0
        )
        earliness = close.allowed_earliness
        # Lateness is judged by the previous close's watermark: the events arrived before this close.
        late_through = max(decided_through, watermark - close.allowed_lateness - longest_window - earliness)
        if close.closed_through < watermark:
            decided_through = _LONG_AGO
        watermark = close.closed_through
        cutoff = watermark - close.allowed_lateness
        max_cutoff = max(max_cutoff, cutoff)
        if longest_window:
            decided_through = max(decided_through, cutoff - longest_window - earliness)
        # This close allows no early events, so the windows that it closes never accept any.
        if not earliness:
            strict_through = max(strict_through, watermark)
        next_full_close = full_closes[bisect_left(full_closes, close_index)]
        flag_closes.append(
            FlagClose(
                checkpoint=close.seq,
                cutoff=cutoff,
                max_cutoff=max_cutoff,
                everything=close.everything,
                next_full_close=next_full_close,
                longest_window=longest_window,
                earliness=earliness,
                strict_through=strict_through,
                late_through=late_through,
                decided_through=decided_through,
            )
        )
    return flag_closes


def join(
    arrivals: Mapping[int, Sequence[AuditedEvent]],
    closes: Sequence[FlagClose],
    contracts: Mapping[str, Contract],
    partition: int,
    trusted: TrustedCloses = _NO_CLOSES,
) -> tuple[DecidedRows, list[AuditedEvent]]:
    """Return the rows that the closes produce for one unit, and the events that are still open.

    `arrivals` has the unit's events by the index of the first close that had read them. Closes at which no event
    arrives and no window ends are skipped. The events that `trusted` closes had read must have been left open by them.
    """
    unit = UnitJoin(contracts, partition)
    unit.resume(trusted.windows, [event for index in arrivals if index < trusted.closes for event in arrivals[index]])
    next_index = trusted.closes
    if next_index < len(closes):
        unit.arrive(arrivals.get(next_index, ()), closes[next_index])
        unit.resume(trusted.next_windows, ())
    for arrival_index in [*sorted(index for index in arrivals if index > trusted.closes), len(closes)]:
        # First run the closes that end a window before these events arrive.
        while next_index < arrival_index and (closing_index := unit.next_close(closes, next_index)) < arrival_index:
            unit.close(closes[closing_index])
            next_index = closing_index + 1
        if arrival_index < len(closes):
            unit.arrive(arrivals[arrival_index], closes[arrival_index])
            next_index = arrival_index
    if closes:
        # Mark the events outside all windows as unjoined. Doing that once at the end is enough, because unjoined rows
        # do not record which close wrote them.
        unit.close(closes[-1])
    return unit.rows, [*unit.waiting, *arrivals.get(len(closes), ())]


class UnitJoin:
    """One unit of one flag: the events that wait for their fate, and every window that it ever had."""

    def __init__(self, contracts: Mapping[str, Contract], partition: int) -> None:
        """Start without events. `contracts` maps each version to its contract."""
        self.rows = DecidedRows([], PackedRows(), PackedRows())  # what was decided so far
        self.waiting: list[AuditedEvent] = []
        self.next_end = _NEVER  # the earliest time at which an open window can end
        self._contracts = contracts
        self._partition = partition
        # The windows of each variation in order of time. They do not overlap, so the closed windows come first.
        self._windows: dict[str, list[AuditedWindow]] = {}
        self._closed_until = _LONG_AGO  # the end of the last closed window
        self._are_windows_current = True  # whether the open windows reflect all waiting exposures

    def resume(self, closed_windows: Sequence[AuditedWindow], open_events: Sequence[AuditedEvent]) -> None:
        """Continue from the state after an earlier close."""
        for window in closed_windows:
            insort(self._windows.setdefault(window.variation, []), window, key=attrgetter("start"))
            self._closed_until = max(self._closed_until, window.end)
        for event in open_events:
            self._wait(event)

    def next_close(self, closes: Sequence[FlagClose], start_index: int) -> int:
        """Return the index of the first close, from `start_index` on, that ends a window or decides everything."""
        next_window_end = bisect_left(closes, self.next_end, start_index, key=attrgetter("max_cutoff"))
        return min(next_window_end, closes[start_index].next_full_close) if self.waiting else next_window_end

    def arrive(self, events: Sequence[AuditedEvent], close: FlagClose) -> None:
        """Add the events that arrived since the previous close. Late events become unjoined rows."""
        # Exposures come first, because the other events may belong to their windows.
        for event in sorted(events, key=lambda event: event.kind != "exposure"):
            if self._is_late(event, close):
                self._add_unjoined("late", event)
            else:
                self._wait(event)

    def close(self, close: FlagClose) -> None:
        """Turn ended fact windows into facts, and mark events that can no longer join a window as unjoined."""
        self.waiting.sort(key=_sort_key)
        self._update_open_windows()
        events_by_window: dict[AuditedWindow, list[AuditedEvent]] = {}
        waiting = []
        for event in self.waiting:
            window = self._window_of(event, close)
            if window is not None and not window.is_closed:
                events_by_window.setdefault(window, []).append(event)
            elif event.event_time > close.decided_through and not close.everything:
                waiting.append(event)
            elif any(self._overlapping_windows(event.event_time - close.longest_window, event.event_time)):
                # The unit had a window shortly before the event, so it was exposed.
                self._add_unjoined("outside_window", event)
            else:
                self._add_unjoined("no_exposure", event)
        self.next_end = _NEVER
        for window, events in events_by_window.items():
            if window.end <= close.cutoff or close.everything:
                window.is_closed = True
                self._closed_until = max(self._closed_until, window.end)
                self._add_fact(window, events, close)
            else:
                self.next_end = min(self.next_end, window.end)
                waiting += events
        self.waiting = waiting

    def _wait(self, event: AuditedEvent) -> None:
        self.waiting.append(event)
        if event.kind == "exposure":
            self._are_windows_current = False
            self.next_end = min(self.next_end, self._window_end_of(event))

    def _is_late(self, event: AuditedEvent, close: FlagClose) -> bool:
        """Return whether the event is too old, would change a closed window, or belongs to a closed window."""
        time = event.event_time
        if event.kind == "exposure":  # a new window must start after all closed windows of its unit
            return time < self._closed_until or time <= close.late_through + close.earliness
        if time <= close.late_through:
            return True
        # Shortcut: the event is not near any closed window.
        if not any(window.is_closed for window in self._overlapping_windows(time, time + close.earliness + 1)):
            return False
        self._update_open_windows()  # an open window of the event's own variation takes precedence
        window = self._window_of(event, close)
        return window is not None and window.is_closed

    def _update_open_windows(self) -> None:
        """Recompute the open windows if new exposures have arrived.

        The first exposure to a variation opens a window, with the length that its contract version sets. The first
        exposure at or after the window's end opens the next window.
        """
        if self._are_windows_current:
            return
        for windows in self._windows.values():
            while windows and not windows[-1].is_closed:
                windows.pop()
        for event in sorted(self.waiting, key=_sort_key):
            windows = self._windows.setdefault(event.variation, [])
            if event.kind == "exposure" and (not windows or event.event_time >= windows[-1].end):
                windows.append(AuditedWindow(event.variation, event.event_time, self._window_end_of(event)))
        self._are_windows_current = True

    def _overlapping_windows(self, start: Instant, end: Instant) -> Iterator[AuditedWindow]:
        """Yield the windows that share an instant with `[start, end)`, in order for each variation."""
        for windows in self._windows.values():
            index = bisect_right(windows, start, key=attrgetter("end"))
            while index < len(windows) and windows[index].start < end:
                yield windows[index]
                index += 1

    def _window_of(self, event: AuditedEvent, close: FlagClose) -> AuditedWindow | None:
        """Return the window that an event belongs to.

        An exposure belongs to the window of its own variation that contains its time. An outcome or guardrail may also
        belong to a window of another variation or, if no window contains its time, to a window that starts a little
        later. Among several windows, the event's own variation wins, then the earliest start, then the first name.
        """
        time = event.event_time
        windows = [*self._overlapping_windows(time, time + 1)]
        if event.kind == "exposure":
            return next((window for window in windows if window.variation == event.variation), None)
        if not windows:
            windows = [
                window
                for window in self._overlapping_windows(time, time + close.earliness + 1)
                if window.end - window.start >= close.earliness and window.end > close.strict_through
            ]
        return min(
            windows,
            key=lambda window: (window.variation != event.variation, window.start, window.variation),
            default=None,
        )

    def _add_fact(self, window: AuditedWindow, events: Sequence[AuditedEvent], close: FlagClose) -> None:
        """Add the fact of a closed window, and a row for each of its events.

        Only the first of several duplicates joins. But the metrics read a duplicate that has a higher version.
        """
        seen: set[tuple[object, ...]] = set()
        counted = []
        for event in events:
            if event.identity in seen:
                self._add_unjoined("duplicate", event)
            else:
                seen.add(event.identity)
                counted.append(event)
        crosses = any(other is not window for other in self._overlapping_windows(window.start, window.end))
        opener = next(event for event in counted if event.kind == "exposure")
        measured = counted_outcomes([event for event in events if event.kind == "outcome"])
        fact = fact_row(counted, measured, self._contracts[opener.contract_version], crosses=crosses)
        self.rows.facts.append(fact | {"partition": self._partition, "checkpoint": close.checkpoint})
        for event in counted:
            self.rows.events.append(joined_row(event, opener, self._partition, self._contracts[event.contract_version]))

    def _add_unjoined(self, reason: str, event: AuditedEvent) -> None:
        """Add an event to the unjoined rows."""
        self.rows.unjoined.append(unjoined_row(event, reason, self._partition, self._contracts[event.contract_version]))

    def _window_end_of(self, exposure: AuditedEvent) -> Instant:
        """Return the end of the window that the exposure would open."""
        return exposure.event_time + self._contracts[exposure.contract_version].window_us


def _sort_key(event: AuditedEvent) -> tuple[int, int, int]:
    """Return the event's place in event time; ties go by checksum, then by offset."""
    return event.event_time, event.checksum or 0, event.offset
