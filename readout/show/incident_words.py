"""The words of incidents, the same on the terminal, on the pages and in notifications."""

from collections import Counter
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Literal, NamedTuple

from contracts.durations import Instant
from contracts.releases.commands import command
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import BY_RESPONDER
from contracts.text.formatting import count_of, duration, share
from contracts.times import to_datetime
from readout import format as figures
from readout.show.live_words import how_to_restart
from signals.incident_status import IncidentStatus
from signals.incidents import Incident
from signals.responses import BY_HAND, RollbackEvent, RollbackRecord
from signals.signal import Signal


class IncidentEvent(NamedTuple):
    """A line of an incident's course."""

    at: datetime
    kind: Literal["signal", "stop", "relapse", "end"]
    text: str


def list_events(status: IncidentStatus) -> list[IncidentEvent]:
    """Return an incident's first signal, each stop and relapse, and the end of its harm; nothing if it had no stop.

    If a rollback is undone after its signal has ended, only a new signal shows the relapse.
    """
    if not status.history:
        return []
    name = status.incident.variation or "the candidate"
    events = [IncidentEvent(event.at, event.kind, _describe_event(event, name)) for event in status.history]
    for signal in status.incident.signals:
        time = to_datetime(signal.time)
        previous = max(
            (event for event in events if event.at < time or (event.at == time and event.kind != "stop")), default=None
        )
        if previous is None:
            events.append(IncidentEvent(time, "signal", f"The rule {signal.rule} raised a signal."))
        elif previous.kind == "stop" and _shows_new_harm(status, signal):
            text = f"The harm came back, and the rule {signal.rule} raised another signal."
            events.append(IncidentEvent(time, "relapse", text))
    events.sort(key=lambda event: (event.at, event.kind != "signal"))

    rollback = status.rollback
    if rollback and rollback.status == "rolled_back" and rollback.last_request:
        last_request = f"{rollback.last_request:%H:%M:%S}"
        text = f"The harm has ended: the last request of {name} began at {last_request}."
        events.append(IncidentEvent(max(rollback.last_request, events[-1].at), "end", text))
    return events


def _shows_new_harm(status: IncidentStatus, signal: Signal) -> bool:
    """Return whether a signal is severe, and no earlier rollback covers it."""
    record = status.rollbacks.get(signal.id)
    return signal.severity == "severe" and (record is None or record.events[0].at >= to_datetime(signal.time))


def _describe_event(event: RollbackEvent, variation: str) -> str:
    if event.kind == "relapse":
        return f"The rollback was undone: {variation} got traffic again."
    if event.by == BY_HAND:
        return f"Someone stopped {variation} by hand."
    if event.by == BY_RESPONDER:
        return f"The responder rolled {variation} back."
    return f"The release was stopped by {event.by}."


def next_action(signal: Signal, rollback: RollbackRecord | None, plan: PlannedFlag | None) -> tuple[str, str]:
    """Return the title and the text of what to do: how to stop the harm, or after a rollback how to restart."""
    if rollback and rollback.status != "still_exposed":
        return "To restart", how_to_restart(signal.flag_key, has_plan=plan is not None)
    stop_command = plan.stop_command(signal.variation) if plan and signal.asks_for_stop else None
    action = stop_command or signal.action.immediate or "The flag file does not say (rollbackAction.immediate)."
    only_asks = signal.severity == "warning" and (signal.kind == "severe_issue" or signal.unusual)
    return "What to do" if only_asks else "To stop at once", action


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
    """Say whether an incident was rolled back, continues, has been quiet for less than an hour, or is over."""
    incident = status.incident
    if all(map(status.is_stopped, incident.signals)):
        return "rolled back"
    if incident.ended is None or incident.ended > now:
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
