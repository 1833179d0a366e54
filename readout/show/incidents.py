"""The incidents of a readout, from its signals. Pure."""

from collections.abc import Sequence
from typing import NamedTuple

from contracts.times import to_microseconds
from readout.observed import FAILURE_RATE, FALLBACK_RATE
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

    @property
    def is_harmful(self) -> bool:
        """Whether a severe signal is open, and nobody has accepted it."""
        return any(signal.holds_release and signal.ended is None for signal in self._severe_signals)

    @property
    def recurs(self) -> bool:
        """Whether a rule for failures or fallbacks has fired repeatedly, so that a pause is no sign of recovery."""
        rules = [signal.rule for signal in self._severe_signals if signal.subject in {FAILURE_RATE, FALLBACK_RATE}]
        return len(rules) > len(set(rules))

    @property
    def _severe_signals(self) -> list[SignalRow]:
        return [signal for signal in self.signals if signal.severity == "severe"]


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
        return signal.holds_release or not is_gap(ended, to_microseconds(readout.now))

    return [incident for incident in incidents_in(readout) if any(map(is_ongoing, incident.signals))]
