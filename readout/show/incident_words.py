"""The words of incidents, the same on the terminal, on the pages and in notifications."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from contracts.durations import Instant
from contracts.text.formatting import count_of, duration, share
from contracts.times import to_datetime
from readout import format as figures
from signals.incident_status import IncidentStatus
from signals.incidents import Incident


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
