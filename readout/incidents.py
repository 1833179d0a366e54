"""The incidents of a readout, from its signals. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from contracts.times import to_microseconds
from readout.result import BaseReadout, SignalRow
from signals.incidents import is_gap


class OngoingIncident(NamedTuple):
    """An incident that is not over, or whose signal still holds the release."""

    id: str
    signals: Sequence[SignalRow]
    """Newest first."""

    @property
    def main_signal(self) -> SignalRow:
        """The newest of the most urgent signals."""
        return max(self.signals, key=lambda signal: (signal.holds_release, signal.severity == "severe", signal.time))


def ongoing_incidents(readout: BaseReadout) -> list[OngoingIncident]:
    """Return a flag's ongoing incidents, the one with the newest signal first. Their pages are `signals/ID`."""
    by_id: dict[str, list[SignalRow]] = {}
    for signal in readout.signals:
        by_id.setdefault(signal.incident_id or signal.id, []).append(signal)  # older saved readouts have no such ID

    def is_ongoing(signal: SignalRow) -> bool:
        ended = to_microseconds(signal.ended) if signal.ended else None
        return signal.holds_release or not is_gap(ended, to_microseconds(readout.as_of))

    return [OngoingIncident(key, signals) for key, signals in by_id.items() if any(map(is_ongoing, signals))]
