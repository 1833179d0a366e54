"""Follows the incidents in the topic of signals, to say which notifications are repeats. Pure.

It decides only what people are told. Every signal still gets its rollback.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from contracts.durations import DAY, MINUTE, Instant
from signals.incidents import Incident, incidents_of, is_gap
from signals.rules.harms import is_about_failures
from signals.signal import Severity, Signal

_SAME_OUTAGE: Final = 5 * MINUTE
"""The rules notice an outage of every variation within this time."""


class _Concern(NamedTuple):
    """What signals share if they ask the same of a person."""

    flag_key: str
    variation: str | None
    severity: Severity
    segment: str | None = None
    is_about_data: bool = False


@dataclass(slots=True)
class NotificationThread:
    """The signals of an incident that share their notifications, until a rollback is verified or an hour is quiet.

    A notification is named after the thread and its news, so the outbox sends it once. Threads follow from the order
    of the topic, so all responders agree on them, also after a restart.
    """

    id: str
    """The ID of its first signal."""
    signal_ids: list[str] = field(default_factory=list)
    is_announced: bool = False
    """Whether people were told about it, or are about to be."""
    is_rolled_back: bool = False


class IncidentWatch:
    """Has the signals of the incidents that are not over."""

    def __init__(self) -> None:
        self._signals: dict[str, Signal] = {}
        self._threads: dict[str, NotificationThread] = {}  # by signal ID
        self._outage_starts: dict[str, Signal] = {}  # by signal ID
        self._newest_threads: dict[_Concern, NotificationThread] = {}

    @property
    def signals(self) -> Iterable[Signal]:
        return self._signals.values()

    @property
    def left_to_people(self) -> set[tuple[str, str | None]]:
        """The flags and variations with severe harm that the responder has not rolled back. A silence is no harm."""
        return {
            (signal.flag_key, signal.variation)
            for signal in self._signals.values()
            if signal.severity == "severe" and signal.kind != "telemetry_missing"
            if signal.segment is None and not self.thread_of(signal).is_rolled_back
        }

    def severe_signals(self, flag_key: str, variation: str | None) -> list[Signal]:
        """Return the signals of severe harm that a stop of this variation ends."""
        own = (signal for signal in self.signals if signal.flag_key == flag_key and signal.severity == "severe")
        return [signal for signal in own if signal.variation in {variation, None}]

    def follow(self, signal: Signal) -> NotificationThread:
        """Add a new signal to its thread, and return that."""
        concern = _Concern(signal.flag_key, signal.variation, signal.severity, signal.segment, signal.is_about_data)
        thread = self._ongoing_thread(concern, signal.time) or NotificationThread(signal.id)
        thread.signal_ids.append(signal.id)
        of_same_outage = (earlier for earlier in self.signals if _share_outage(earlier, signal))
        self._outage_starts[signal.id] = next(of_same_outage, signal)
        self._signals[signal.id] = signal
        self._threads[signal.id] = self._newest_threads[concern] = thread
        return thread

    def note_ends(self, signals: Iterable[Signal]) -> None:
        self._signals |= {signal.id: signal for signal in signals if signal.ended and signal.id in self._signals}

    def thread_of(self, signal: Signal) -> NotificationThread:
        """Return a signal's thread. A rollback may outlast its incident, and then has a thread of its own."""
        return self._threads.get(signal.id) or NotificationThread(signal.id)

    def first_of_outage(self, signal: Signal) -> Signal:
        """Return the earlier signal of another variation that has begun to fail with this one; or else the signal."""
        return self._outage_starts.get(signal.id, signal)

    def is_overshadowed(self, signal: Signal) -> bool:
        """Return whether a signal is a warning about a variation whose severe harm people already know."""
        severe = self._ongoing_thread(_Concern(signal.flag_key, signal.variation, "severe"), signal.time)
        return signal.severity == "warning" and severe is not None and severe.is_announced

    def take_over(self, is_over: Callable[[Incident], bool]) -> Iterator[Incident]:
        """Forget the incidents that are over, and yield those that were announced."""
        for incident in filter(is_over, incidents_of(self._signals.values())):
            threads = [self._threads.pop(signal.id) for signal in incident.signals]
            for signal in incident.signals:
                del self._signals[signal.id]
                del self._outage_starts[signal.id]
            if any(thread.is_announced for thread in threads):
                yield incident

    def _ongoing_thread(self, concern: _Concern, time: Instant) -> NotificationThread | None:
        thread = self._newest_threads.get(concern)
        if thread is None or thread.is_rolled_back:
            return None
        signals = [self._signals[signal_id] for signal_id in thread.signal_ids if signal_id in self._signals]
        # The topic may never get a signal's end, as after a restore. That must not silence later harm for good.
        ends = [signal.ended or signal.time + DAY for signal in signals]
        return thread if ends and not is_gap(max(ends), time) else None


def _share_outage(first: Signal, second: Signal) -> bool:
    """Return whether two variations have begun to fail together, as when they use the same provider."""
    are_alike = (first.flag_key, first.severity, first.segment) == (second.flag_key, second.severity, second.segment)
    are_failures = is_about_failures(first) and is_about_failures(second)
    are_simultaneous = abs(second.time - first.time) <= _SAME_OUTAGE
    return first.variation != second.variation and are_alike and are_failures and are_simultaneous
