"""Chooses what the first chart of a readout shows: the cause of its next step."""

from collections.abc import Iterator, Mapping
from typing import Final

from readout.observed import FAILURE_RATE, FALLBACK_RATE
from readout.result import BaseReadout, FullReadout, ReasonCode

TRAFFIC: Final = "the traffic"
"""The subject of the chart of each variation's share. Other subjects are metrics, and the keys of `INCIDENT_TITLES`."""

ANSWERS: Final = "the answers"
"""The subject of the charts of refused, filtered, truncated and empty answers, which only "Right now" has."""

INCIDENT_TITLES: Final = {FALLBACK_RATE: "Used a fallback", FAILURE_RATE: "Failed requests"}

_SUBJECTS: Final[Mapping[ReasonCode, str]] = {
    "split": TRAFFIC,
    "interrupted": TRAFFIC,
    "still_runs": TRAFFIC,
    "route": FALLBACK_RATE,
    "dilution": FALLBACK_RATE,
    "answers": ANSWERS,
    "failures": FAILURE_RATE,
}


def causes(readout: BaseReadout) -> Iterator[str]:
    """Yield the subjects of the charts that could explain the next step, the most relevant first.

    These are the subjects of signals, and then those of the step's reasons.
    """
    yield from signalled_subjects(readout)
    if not isinstance(readout, FullReadout):
        return
    for reason in readout.reasons:
        subject = _SUBJECTS.get(reason.rule, reason.metric)
        if subject and readout.next_steps[reason.variation] == readout.next_step:
            yield subject


def signalled_subjects(readout: BaseReadout) -> list[str]:
    """Return the subjects of the signals that are open, or whose rollback is still in effect."""
    rolled_back = {rollback.signal_id for rollback in readout.rollbacks}
    signals = [signal for signal in readout.signals if signal.holds_release or signal.id in rolled_back]
    return [signal.subject for signal in signals if signal.subject]
