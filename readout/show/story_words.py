"""The words of an incident's story, the same on its page, on the terminal and in notifications."""

from collections.abc import Iterator
from datetime import datetime
from typing import Final, Literal, NamedTuple

from contracts.durations import SECOND, Instant
from contracts.releases.steps import BY_RESPONDER, Step
from contracts.text.formatting import count_of, duration
from contracts.times import to_datetime
from readout.decide.explain.rollbacks import describe_when, rollback_headline
from readout.format import moment
from signals.incident_status import IncidentStatus
from signals.responses import BY_UNKNOWN, RollbackRecord
from signals.stories.spans import TrafficSpan
from signals.stories.story import RecordedAction, Story

_MAX_BRIEF_EVENTS: Final = 8

EventKind = Literal["signal", "stop", "relapse", "note"]


class IncidentEvent(NamedTuple):
    """A line of an incident's story."""

    at: datetime
    kind: EventKind
    text: str
    detail: str = ""


def headline(status: IncidentStatus, now: Instant) -> str | None:
    """Return how an incident's story ends, as in "Rolled back at 14:05, verified"; None if nothing has happened."""
    story = status.story
    name = _name(story)
    today = to_datetime(now)
    stop = story.last_stop
    rollback = status.rollback
    if story.traffic and story.traffic.is_deleted:
        rollback = None  # it may have been undone
    elif stop and stop.by == BY_UNKNOWN:
        return f"Requests of {name} stopped {describe_when(stop.at, today)}"
    elif story.last_span and (story.state == "restarted" or (story.state == "relapsed" and not rollback)):
        return f"Requests of {name} came back {describe_when(to_datetime(story.last_span.first), today)}"
    elif stop and not rollback:
        title = "Rolled back" if stop.by == BY_RESPONDER else f"Stopped by {stop.by}"
        return f"{title} {describe_when(stop.at, today)}"
    return rollback_headline(rollback, today) if rollback else None


def what_was_done(status: IncidentStatus) -> str | None:
    """Return the responder's last report, unless the requests have stopped without it."""
    rollback = status.rollback
    return rollback.detail if rollback and not (rollback.by == BY_UNKNOWN and rollback.last_request) else None


def list_events(status: IncidentStatus) -> list[IncidentEvent]:
    """Return what has happened, oldest first; nothing if nobody has acted, and the traffic has never stopped."""
    story = status.story
    credited = {story.stop_of(span) for span in story.spans if not story.is_stray(span)}
    events = [_action_event(story, action) for action in story.actions if action not in credited]
    events += [event for span in story.spans for event in _span_events(story, span)]
    if not events:
        return []

    acknowledgements = {review.acknowledgement for review in status.own_reviews}
    for acknowledgement in filter(None, acknowledgements):
        events.append(_event(acknowledgement.time, "note", f"{acknowledgement.by} acknowledged the incident."))
    return sorted([*_signal_events(story), *events], key=lambda event: event.at)


def describe_gap(status: IncidentStatus) -> str | None:
    """Say which requests the story lacks; None if it has them all."""
    traffic = status.traffic
    if traffic is None:
        return None
    if traffic.is_deleted:
        return "Retention has deleted the requests of that time, so it is no longer known when they stopped."
    remarks = []
    if traffic.since > status.incident.time:
        remarks.append(f"Requests before {moment(to_datetime(traffic.since))} UTC are left out.")
    if traffic.scale > 1:
        remarks.append(f"The requests are estimated from {1 / traffic.scale:.0%} of the units.")
    return " ".join(remarks) or None


def tell_briefly(status: IncidentStatus) -> list[str]:
    """Return the lines for a notification; none if the story is only a rollback that has worked."""
    story = status.story
    stop = story.last_stop
    if story.last_span is None or not (story.is_return(story.last_span) or (stop and stop.by == BY_UNKNOWN)):
        return []
    events = list_events(status)
    shown = events[-_MAX_BRIEF_EVENTS:]
    title = "What happened" if shown == events else "What happened last"
    lines = [f"{event.at:%H:%M:%S} {event.text} {event.detail}".rstrip() for event in shown]
    return [f"{title} (UTC):", *lines, *filter(None, [describe_gap(status)])]


def count_requests(span: TrafficSpan) -> str:
    """Return the figures of a span, as in "200 requests in 4 minutes, and 12 failed"."""
    length = f" in {duration(span.last - span.first)}" if span.last - span.first >= SECOND else ""
    requests = count_of(span.requests, "request") + length
    if span.requests == 1:
        return f"{requests}, which {'failed' if span.failed else 'was answered'}"
    failed = {0: "none", span.requests: "all"}.get(span.failed, f"{span.failed:,}")
    return f"{requests}, and {failed} failed"


def _signal_events(story: Story) -> Iterator[IncidentEvent]:
    """Yield the first signal, and the first severe signal after each return."""
    first, *later = story.incident.signals
    yield _event(first.time, "signal", f"The rule {first.rule} raised a signal.")
    severe = [signal for signal in later if signal.severity == "severe"]
    returns = [span for span in story.spans if story.is_return(span) and not story.is_stray(span)]
    after_returns = (next((signal for signal in severe if signal.time >= span.first), None) for span in returns)
    for signal in {signal.id: signal for signal in after_returns if signal}.values():
        is_served = any(span.first <= signal.time and (not span.end or signal.time <= span.last) for span in returns)
        detail = "" if is_served else "It is about the earlier requests."
        yield _event(signal.time, "signal", f"The rule {signal.rule} raised another signal.", detail)


def _span_events(story: Story, span: TrafficSpan) -> Iterator[IncidentEvent]:
    name = _name(story)
    last = f"{to_datetime(span.last):%H:%M:%S}"
    if story.is_stray(span):
        yield _event(span.last, "note", f"Stray requests of {name} followed.", f"It had {count_requests(span)}.")
        return

    figures = f"Until then, it had {count_requests(span)}."
    if story.is_return(span):
        detail = f"It had {count_requests(span)}." if span.end else f"Up to {last}, it had {count_requests(span)}."
        yield _event(span.first, "relapse", f"Requests of {name} came back.", detail)
        figures = ""

    if action := story.stop_of(span):
        yield _action_event(story, action)._replace(
            kind="stop", detail=f"The last request of {name} began at {last}. {figures}".rstrip()
        )
    elif span.end:
        text = f"Requests of {name} stopped at {to_datetime(span.last):%H:%M}. {_describe_other_change(story, span)}"
        silence = "The other variations have been nearly silent too. " if span.end == "silent" else ""
        yield _event(span.last, "stop", text, f"{silence}{figures}".rstrip())


def _describe_other_change(story: Story, span: TrafficSpan) -> str:
    match story.other_change_near(span):
        case Step(kind=kind, by=by):
            return f"The release step {kind}, by {by}, was taken then."
        case RollbackRecord(variation=variation):
            return f"The flag was changed then, to roll back {variation or 'all candidates'}."
        case None if story.has_unanswered_write_near(span):
            return "The responder tried to change the flag then, and got no clear answer."
        case None:
            return "The responder did not change the flag then."


def _action_event(story: Story, action: RecordedAction) -> IncidentEvent:
    if action.kind == "stage":
        text = f"A release step by {action.by} gave {_name(story)} users."
    elif action.by == BY_RESPONDER:
        text = f"The responder rolled {_name(story)} back."
    elif action.kind == "stop":
        text = f"{action.by} approved a stop of the release."
    else:
        text = f"The release was stopped by {action.by}."
    return _event(action.at, "note", text)


def _event(time: Instant, kind: EventKind, text: str, detail: str = "") -> IncidentEvent:
    return IncidentEvent(to_datetime(time), kind, text, detail)


def _name(story: Story) -> str:
    return story.incident.variation or "the candidates"
