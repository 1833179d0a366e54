"""Groups rollback signals into incidents, which is what people are shown and told. Pure.

A variation's signals belong to one incident if each begins less than an hour after the others have ended, whichever
rules have raised them. For example, a rate limit that fails requests in two of every ten minutes raises 18 signals in
three hours, and is one incident.

The grouping follows from the signals' times alone. So it needs no state, and it applies to the signals of any release.
A signal also stores its incident's ID, in case a slower rule later finds earlier harm.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from contracts.durations import HOUR, Instant
from contracts.times import format_time
from signals.signal import ID_LENGTH, Signal

INCIDENT_GAP: Final = HOUR
"""An incident is over once it has had no open signal for this long."""


@dataclass(frozen=True, slots=True)
class Incident:
    """The signals of one variation that are less than an hour apart."""

    id: str
    signals: Sequence[Signal]
    """Oldest first. Each has the incident's ID."""

    @property
    def flag_key(self) -> str:
        return self.signals[0].flag_key

    @property
    def variation(self) -> str | None:
        return self.signals[0].variation

    @property
    def subject(self) -> str:
        """Its variation and flag, as in "v2 of answer"."""
        return " of ".join(filter(None, (self.variation, self.flag_key)))

    @property
    def time(self) -> Instant:
        return self.signals[0].time

    @property
    def ended(self) -> Instant | None:
        """When its last signal ended; None while a signal is open."""
        return last_end(self.signals)

    @property
    def main_signal(self) -> Signal:
        """The signal that says what to do: the newest of the most urgent signals."""
        return max(self.signals, key=lambda signal: (signal.severity == "severe", signal.ended is None, signal.time))

    def is_over(self, now: Instant) -> bool:
        """Return whether a signal at this time would begin a new incident."""
        return is_gap(self.ended, now)

    def to_json(self) -> dict[str, Any]:
        return {
            "id": self.id,
            "variation": self.variation,
            "severity": self.main_signal.severity,
            "summary": self.main_signal.summary,
            "time": format_time(self.time),
            "ended": None if self.ended is None else format_time(self.ended),
            "signal_ids": [signal.id for signal in self.signals],
        }


def incidents_of(signals: Iterable[Signal]) -> list[Incident]:
    """Return the incidents of some signals, oldest first. Each signal must appear once, in its last state.

    An incident keeps the ID that its oldest signal has. So if a late signal joins two incidents, the older ID stays.
    """
    by_variation: dict[tuple[str, str | None], list[Signal]] = defaultdict(list)
    for signal in sorted(signals, key=_order):
        by_variation[signal.flag_key, signal.variation].append(signal)
    groups = [group for of_variation in by_variation.values() for group in _split_at_gaps(of_variation)]
    groups.sort(key=lambda group: _order(group[0]))

    incidents: dict[str, Incident] = {}
    for group in groups:
        incident_id = next(filter(None, (signal.incident_id for signal in group)), _derive_id(group[0].id))
        while incident_id in incidents:  # a signal that has ended retroactively has split an incident
            incident_id = _derive_id(incident_id + group[0].id)
        incidents[incident_id] = Incident(incident_id, [_in_incident(signal, incident_id) for signal in group])
    return [*incidents.values()]


def with_incident_id(signal: Signal, known: Iterable[Signal]) -> Signal:
    """Return a signal with the ID of the incident that it joins or begins. `known` may have its earlier state."""
    related = [other for other in known if (other.flag_key, other.variation) == (signal.flag_key, signal.variation)]
    states = signals_by_id(incidents_of(related))
    states[signal.id] = _in_incident(signal, states[signal.id].incident_id if signal.id in states else None)
    return signals_by_id(incidents_of(states.values()))[signal.id]


def signals_by_id(incidents: Iterable[Incident]) -> dict[str, Signal]:
    return {signal.id: signal for incident in incidents for signal in incident.signals}


def find_by_prefix(incidents: Iterable[Incident], id_prefix: str) -> list[tuple[Incident, Signal | None]]:
    """Return each incident, and each signal with its incident, whose ID begins with a text."""
    matches: list[tuple[Incident, Signal | None]] = []
    for incident in incidents:
        # An ID may have been published before a late signal joined its incident to an older one.
        ids = {incident.id, *(_derive_id(signal.id) for signal in incident.signals)}
        if any(incident_id.startswith(id_prefix) for incident_id in ids):
            matches.append((incident, None))
        matches += [(incident, signal) for signal in incident.signals if signal.id.startswith(id_prefix)]
    return matches


def last_end(signals: Iterable[Signal]) -> Instant | None:
    """Return when the last of some signals ended; None while one is open."""
    ends = [signal.ended for signal in signals]
    return None if None in ends else max(end or 0 for end in ends)


def is_gap(ended: Instant | None, time: Instant) -> bool:
    """Return whether a time is too long after the end of some harm to belong to the same incident."""
    return ended is not None and time - ended >= INCIDENT_GAP


def _order(signal: Signal) -> tuple[int, str]:
    return signal.time, signal.id


def _split_at_gaps(signals: Sequence[Signal]) -> Iterator[list[Signal]]:
    """Divide one variation's signals, which have the oldest first."""
    group: list[Signal] = []
    last_to_end = signals[0]
    for signal in signals:
        if is_gap(last_to_end.ended, signal.time):
            yield group
            group = []
        group.append(signal)
        if last_to_end.ended is not None and signal.is_open(last_to_end.ended):
            last_to_end = signal
    yield group


def _in_incident(signal: Signal, incident_id: str | None) -> Signal:
    return signal if signal.incident_id == incident_id else signal.model_copy(update={"incident_id": incident_id})


def _derive_id(signal_id: str) -> str:
    """Return an incident's ID. It differs from its first signal's, so that a command can tell them apart."""
    return hashlib.sha256(f"incident {signal_id}".encode()).hexdigest()[:ID_LENGTH]
