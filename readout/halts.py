"""Finds out whether a comparison still gains units, and if not, whether it has ended or is only interrupted."""

from datetime import timedelta
from typing import Final, NamedTuple

from readout.assessment import NIGHTLY, Assessment

_QUIET_DAYS: Final = 7
"""Without any call of a variation for so long, a comparison has ended."""

_TIME_TO_REPAIR: Final = timedelta(days=7)
"""How long a test that has ended waits for a source that has stopped."""


class Halt(NamedTuple):
    """Why no new unit counts."""

    text: str
    may_resume: bool = False
    """A rollback may have a cause that is no fault of the candidate, so only the owner knows whether it is final."""


def find_traffic_halt(assessment: Assessment) -> Halt | None:
    """Return which variation gets no traffic; None while both do."""
    calls = assessment.trial.calls
    if (days := min(calls.quiet_days)) >= _QUIET_DAYS:
        return Halt(f"The flag has had no traffic for {days} days.")

    # A candidate that stops while others are still tested was dropped.
    was_dropped = any(all(trial.calls.is_running) for trial in assessment.observed.trials.values())
    for name, is_running, days in zip(assessment.names, calls.is_running, calls.quiet_days, strict=True):
        if is_running:
            continue
        if days >= _QUIET_DAYS:
            return Halt(f"{name} has had no traffic for {days} days.")
        return Halt(f"{name} gets no traffic any more, so no new unit counts.", may_resume=not was_dropped)
    return None


def awaits_values(assessment: Assessment) -> bool:
    """Return whether units that have entered will still get values of deciding metrics."""
    last = max((period.until for period in assessment.trial.periods if period.weight), default=None)
    if last is None:
        return False

    for metric in assessment.deciding:
        coverage = assessment.trial.metrics[metric.name].coverage
        overdue = assessment.observed.as_of - last - timedelta(microseconds=metric.window_us)
        if (coverage.pending_units and overdue < NIGHTLY) or (coverage.has_tail and overdue < _TIME_TO_REPAIR):
            return True
    return False
