"""Finds out whether a comparison still gains units, and if not, whether it has ended or is only interrupted."""

from datetime import timedelta
from typing import NamedTuple

from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import Cause, ReleaseObjection
from readout.thresholds import ABANDONED_DAYS, MAX_SOURCE_DELAY


class EnrolmentHalt(NamedTuple):
    """The reason why a comparison gets no new units."""

    reason: ReleaseObjection
    may_resume: bool = False
    """Whether traffic may resume. A rollback need not be the candidate's fault, so the owner decides."""


def find_halt(assessment: CandidateAssessment) -> EnrolmentHalt | None:
    """Return why a comparison gets no new units; None if it still gets new units."""
    calls = assessment.stats.calls
    if assessment.is_decided:
        cause = Cause.TEST_ENDED if assessment.observed.phase == "ab" else Cause.NEVER_TESTED
        return EnrolmentHalt(assessment.objection(cause))
    if assessment.observed.imported is not None:
        return EnrolmentHalt(assessment.objection(Cause.IMPORTED))
    days_without_calls = min(calls.quiet_days)  # of either variation
    if days_without_calls >= ABANDONED_DAYS:
        return EnrolmentHalt(assessment.objection(Cause.ABANDONED, variation="The flag", days=days_without_calls))

    # If another candidate is still being tested, this candidate was dropped on purpose, and will not resume.
    was_dropped = any(all(stats.calls.is_running) for stats in assessment.observed.candidates.values())
    for name, is_running, days in zip(assessment.names, calls.is_running, calls.quiet_days, strict=True):
        if is_running:
            continue
        if days >= ABANDONED_DAYS:
            return EnrolmentHalt(assessment.objection(Cause.ABANDONED, variation=name, days=days))
        return EnrolmentHalt(assessment.objection(Cause.NO_TRAFFIC, variation=name), may_resume=not was_dropped)
    return None


def awaits_values(assessment: CandidateAssessment) -> bool:
    """Return whether a comparison that gets no new units should still wait for data.

    It waits about a day for metric windows that are still open. It waits a week for a source that has stopped, and for
    events that workers have yet to read, if those may satisfy `minimumDays`.
    """
    last_entry = max((period.until for period in assessment.stats.periods if period.weight), default=None)
    if last_entry is None or assessment.observed.imported is not None:
        return False

    is_short_of_days = assessment.runs_until is not None
    for metric in assessment.deciding_metrics:
        stats = assessment.stats.metrics[metric.name]
        last_window_end = last_entry + timedelta(microseconds=metric.window.minimum)
        waited = assessment.observed.as_of - last_window_end
        if stats.coverage.pending_units and waited < MAX_SOURCE_DELAY:
            return True

        may_reach_minimum_days = is_short_of_days and assessment.has_minimum_days(stats.days + stats.unread_days)
        if (stats.coverage.has_open_gap or may_reach_minimum_days) and waited.days < ABANDONED_DAYS:
            return True
    return False
