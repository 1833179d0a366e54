"""Finds out whether a comparison still gains units, and if not, whether it has ended or is only interrupted."""

from datetime import timedelta
from typing import NamedTuple

from readout.assessment import CandidateAssessment
from readout.objections import ReleaseObjection
from readout.thresholds import ABANDONED_DAYS, MAX_SOURCE_DELAY, REPAIR_TIME


class EnrolmentHalt(NamedTuple):
    """Why no new unit counts."""

    reason: ReleaseObjection
    may_resume: bool = False
    """A rollback may have a cause that is no fault of the candidate, so only the owner knows whether it is final."""


def find_halt(assessment: CandidateAssessment) -> EnrolmentHalt | None:
    """Return why a comparison gains no units; None while it does."""
    calls = assessment.trial.calls
    if assessment.is_decided:
        return EnrolmentHalt(
            assessment.objection("test_ended" if assessment.observed.phase == "ab" else "never_tested")
        )
    if assessment.observed.imported is not None:
        return EnrolmentHalt(assessment.objection("imported"))
    if (days := min(calls.quiet_days)) >= ABANDONED_DAYS:
        return EnrolmentHalt(assessment.objection("idle_flag", days=days))

    # A candidate that stops while others are still tested was dropped.
    was_dropped = any(all(trial.calls.is_running) for trial in assessment.observed.trials.values())
    for name, is_running, days in zip(assessment.names, calls.is_running, calls.quiet_days, strict=True):
        if is_running:
            continue
        if days >= ABANDONED_DAYS:
            return EnrolmentHalt(assessment.objection("abandoned", variation=name, days=days))
        return EnrolmentHalt(assessment.objection("no_traffic", variation=name), may_resume=not was_dropped)
    return None


def awaits_values(assessment: CandidateAssessment) -> bool:
    """Return whether units that have entered will still get values, or unread time may make up `minimumDays`."""
    last = max((period.until for period in assessment.trial.periods if period.weight), default=None)
    if last is None or assessment.observed.imported is not None:
        return False

    for metric in assessment.deciding_metrics:
        stats = assessment.trial.metrics[metric.name]
        coverage = stats.coverage
        overdue = assessment.observed.as_of - last - timedelta(microseconds=metric.window.minimum)
        may_reach_minimum_days = assessment.runs_until is not None and assessment.has_minimum_days(
            stats.days + stats.unread_days
        )
        is_behind = coverage.has_tail or may_reach_minimum_days
        if (coverage.pending_units and overdue < MAX_SOURCE_DELAY) or (is_behind and overdue < REPAIR_TIME):
            return True
    return False
