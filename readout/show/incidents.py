"""The incidents of a readout, from its signals. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from contracts.times import to_microseconds
from readout.result import BaseReadout, SignalRow
from signals.incidents import is_gap


class ReadoutIncident(NamedTuple):
    """An incident with its signals. Its page is `signals/ID`."""

    id: str
    signals: Sequence[SignalRow]
    """Newest first."""

    @property
    def main_signal(self) -> SignalRow:
        """The newest of the most urgent signals."""
        return max(self.signals, key=lambda signal: (signal.holds_release, signal.severity == "severe", signal.time))


def incidents_in(readout: BaseReadout) -> list[ReadoutIncident]:
    """Return all incidents of a readout, the one with the newest signal first."""
    by_id: dict[str, list[SignalRow]] = {}
    for signal in readout.signals:
        by_id.setdefault(signal.incident_id or signal.id, []).append(signal)  # older saved readouts have no such ID
    return [ReadoutIncident(incident_id, signals) for incident_id, signals in by_id.items()]


def ongoing_incidents(readout: BaseReadout) -> list[ReadoutIncident]:
    """Return the incidents that are not over, or whose signal still holds the release."""

    def is_ongoing(signal: SignalRow) -> bool:
        ended = to_microseconds(signal.ended) if signal.ended else None
        return signal.holds_release or not is_gap(ended, to_microseconds(readout.as_of))

    return [incident for incident in incidents_in(readout) if any(map(is_ongoing, incident.signals))]
