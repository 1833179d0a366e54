"""Decides whether a candidate that was rolled back may resume its attempt, and says which evidence a step discards.

A provider's failures say nothing about the users before them. Any other harm does, and so does another route.
"""

from collections.abc import Iterable

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.step_log import last_stage_step
from contracts.releases.steps import OutageRecord, Split, Step
from contracts.times import to_datetime
from readout.format import count_units, moment
from readout.result import BaseReadout, FullReadout
from signals.rules.harms import is_about_failures
from signals.signal import Signal


def find_outage(flag: PlannedFlag, signals: Iterable[Signal]) -> OutageRecord | None:
    """Return the failures during which the attempt was stopped; None if the candidate has caused other harm too."""
    step_log = flag.step_log
    stage = last_stage_step(step_log.attempt)
    if stage is None or not step_log.is_stopped or step_log.finish:
        return None

    excluded = {f"{segment.attribute}={segment.value}" for segment in step_log.split.excluded}
    of_stage = (signal for signal in signals if signal.time >= stage.since_us and signal.segment not in excluded)
    harms = [
        signal for signal in of_stage if signal.severity == "severe" and signal.variation in {flag.candidate, None}
    ]
    stop = next(step for step in step_log.steps if step.kind == "stop" and step.number > stage.number)
    causes = [signal for signal in harms if _has_caused(signal, stop)]
    if not causes or not all(map(is_about_failures, harms)):
        return None

    since = max(min(signal.evidence.since for signal in causes), stage.since_us)
    return OutageRecord(causes[0].incident_id or causes[0].id, to_datetime(since))


def may_resume(flag: PlannedFlag, readout: BaseReadout, outage: OutageRecord) -> bool:
    """Return whether the evidence from before an outage still holds. A winner is no longer compared with control."""
    stage = last_stage_step(flag.step_log.attempt)
    has_same_control = stage is None or stage.terms is None or stage.terms.has_same_control(flag.terms)
    return (has_same_control or flag.step_log.win is not None) and not _was_worse_before(readout, outage)


def explain_resumption(flag: PlannedFlag, outage: OutageRecord) -> str:
    """Say why the candidate needs no new test, and which time is left out."""
    cause = f"was rolled back for failures (incident {outage.incident_id[:8]}). Its route is unchanged"
    if win := flag.step_log.win:
        won_at = moment(win.since or win.approved_at)
        return f"{flag.candidate} got all users on {won_at} UTC, and {cause}, so it needs no new test."
    return (
        f"{flag.candidate} {cause}, so the data so far still counts. The pause since {moment(outage.since)} UTC is "
        "left out of the analysis, and extends the deadline."
    )


def describe_evidence(flag: PlannedFlag, readout: BaseReadout, replaced_units: int = 0) -> str:
    """Say what a new attempt would discard, as in "5,528 users"; the text is empty if there is nothing."""
    units = replaced_units or sum(readout.units.values())
    if isinstance(readout, FullReadout):  # units that came after the rollback are not compared
        units = sum(period.control_units + period.units for period in readout.periods if period.weight) or units
    parts = [count_units(units, flag.file.assignment_unit)] if units else []
    if flag.step_log.win:
        parts.append(f"the win of {flag.candidate}")
    return " and ".join(parts)


def describe_excluded(flag: PlannedFlag, readout: BaseReadout, split: Split) -> str:
    """Say what the new exclusions of a split would discard, as in "812 users with plan pro"."""
    rows = readout.segments if isinstance(readout, FullReadout) else ()
    units = {AttributeValue(row.attribute, row.value): row.total_units for row in rows}
    segments = [segment for segment in split.excluded if segment in units]
    unit = flag.file.assignment_unit
    return " and ".join(f"{count_units(units[segment], unit)} with {segment}" for segment in segments)


def _was_worse_before(readout: BaseReadout, outage: OutageRecord) -> bool:
    """Return whether a metric that is worse showed a loss before the outage, whose failures spoil metrics too."""
    if not isinstance(readout, FullReadout):
        return False
    worse = {reason.metric for reason in readout.reasons if reason.rule == "worse"}
    goals = {row.name: row.goal for row in readout.metrics}
    for trend in readout.trend:
        earlier = [point for point in trend.points if point.at <= outage.since]
        if trend.name in worse and earlier:
            has_loss = earlier[-1].high < 0 if goals[trend.name] == "increase" else earlier[-1].low > 0
            if has_loss:
                return True
    return False


def _has_caused(signal: Signal, stop: Step) -> bool:
    """Return whether a signal has ordered a stop, or was open when a person ordered it."""
    return signal.id == stop.signal_id or (signal.time <= stop.approved_us and signal.is_open(stop.approved_us))
