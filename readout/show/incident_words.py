"""The words of incidents, the same on the terminal, on the pages and in notifications."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from contracts.durations import Instant
from contracts.releases.commands import command
from contracts.releases.planned_flags import PlannedFlag
from contracts.text.formatting import count_of, duration, share
from contracts.times import to_datetime
from readout import format as figures
from readout.show.live_words import how_to_restart
from signals.incident_status import IncidentStatus
from signals.incidents import Incident
from signals.responses import BY_UNKNOWN
from signals.signal import Signal


def next_actions(signal: Signal, status: IncidentStatus, plan: PlannedFlag | None) -> dict[str, str]:
    """Return what to do, by title: how to stop the harm, or after a stop how to restart."""
    if signal.is_about_data:  # no variation is at fault
        return {"What to do": signal.action.immediate or "fix the service that sends these events"}

    story = status.story
    rollback = status.rollback
    restart = {"To restart": how_to_restart(signal.flag_key, has_plan=plan is not None)}
    if rollback and rollback.status != "still_exposed" and story.state != "restarted":
        return restart

    stop_command = plan.stop_command(signal.variation) if plan and signal.asks_for_stop else None
    action = stop_command or signal.action.immediate or "The flag file does not say (rollbackAction.immediate)."
    if signal.severity == "warning" and (signal.kind == "severe_issue" or signal.unusual):
        return {"What to do": action}
    if story.state in {"stopped", "silent"}:  # a variation that hangs, or has no users right now, is silent too
        return {"If it is still served": action} | restart
    return {"To stop it again" if story.state == "restarted" else "To stop at once": action}


def action_for_segment(signal: Signal, plan: PlannedFlag | None) -> str | None:
    """Say how to take the variation away from the segment of a signal; None if it has no segment."""
    if not signal.is_about_segment:
        return None
    can_exclude = plan and plan.stop_command(signal.variation) and not signal.is_about_excluded_users
    return command("exclude", signal.flag_key) if can_exclude else signal.action.scoped


def describe_status(status: IncidentStatus, now: Instant) -> str:
    """Say how an incident stands, and whether it is acknowledged: "quiet since 14:05, awaits acknowledgement"."""
    course = _describe_course(status, now)
    if not status.own_reviews:
        return course
    return f"{course}, {'awaits acknowledgement' if status.unacknowledged else 'acknowledged'}"


def _describe_course(status: IncidentStatus, now: Instant) -> str:
    """Say whether an incident was stopped, continues, has been quiet for less than an hour, or is over."""
    incident = status.incident
    state = None if incident.is_over(now) else status.story.state
    stop = status.story.last_stop
    if state == "restarted":
        return "has requests again"
    if all(map(status.is_stopped, incident.signals)):
        return "stopped" if status.rollback and status.rollback.by == BY_UNKNOWN else "rolled back"
    if state == "stopped" and stop and not status.rollback:
        return f"no requests since {figures.clock_time(stop.at, to_datetime(incident.time))}"
    if incident.ended is None or incident.ended > now or state == "relapsed":
        has_failed = status.rollback and status.rollback.status == "still_exposed"
        return "continues, the rollback has failed" if has_failed else "continues"
    time = figures.clock_time(to_datetime(incident.ended), to_datetime(incident.time))
    return f"{'over' if incident.is_over(now) else 'quiet'} since {time}"


def describe_extent(incident: Incident, now: Instant) -> str:
    """Say how many signals an incident has, and how long it has lasted: "18 signals in 3 hours"."""
    length = min(incident.ended or now, now) - incident.time
    signals = count_of(len(incident.signals), "signal")
    return f"{signals} in {duration(length)}" if len(incident.signals) > 1 and length > 0 else signals


def describe_rules(incident: Incident) -> str:
    """Name the rules of an incident's signals: "fallbacks (3), gross_harm"."""
    counts = Counter(signal.rule for signal in incident.signals)
    return ", ".join(f"{rule} ({count})" if count > 1 else rule for rule, count in counts.items())


def describe_place(where: Mapping[str, Any]) -> tuple[str, str, str]:
    """Return the sentence that says where an incident is, in three parts. The middle part is the name of a field."""
    source = "the setting " if where["source"] == "setting" else ""
    return (
        f"{share(where['share_of_harm'])} of the {where['harm']} have {source}",
        where["name"],
        f" {where['value']}, which has {share(where['share_of_requests'])} of the requests.",
    )
