"""Puts an incident's traffic and its recorded actions into one story. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal, NamedTuple

from msgspec.structs import replace

from contracts.durations import Instant
from contracts.releases.step_log import newest_records
from contracts.releases.steps import BY_PLAN, BY_RESPONDER, Step
from contracts.times import MAX_TIME, to_datetime, to_microseconds
from signals.incidents import Incident
from signals.responses import AFTER_RETURN, BY_UNKNOWN, MAX_STRAY_REQUESTS, RollbackEvent, RollbackRecord
from signals.stories.spans import MIN_PAUSE, PROPAGATION_TIME, IncidentTraffic, TrafficSpan, find_spans

_RETURNED: Final = f"The variation gets requests again. {AFTER_RETURN}."
_STOPPED_AGAIN: Final = "The variation had requests after its rollback. They have stopped."
_UNEXPLAINED: Final = "No rollback is recorded for the time at which the variation's requests stopped."

StoryState = Literal["served", "stopped", "silent", "relapsed", "restarted"]
"""What the variation's traffic does at the end of a story.

It is `served` if it has never stopped. It has come back if it is `relapsed` or `restarted`: a relapse is failing, or
has an open severe signal. For `silent`, see `SpanEnd`.
"""


class RecordedAction(NamedTuple):
    """Something that the responder or a person is known to have done."""

    at: Instant
    kind: Literal["rollback", "stop", "stage"]
    """A `rollback` has changed the flag. A `stop` was only approved, or found the flag changed already."""
    by: str


@dataclass(frozen=True)
class Story:
    """What an incident's variation did, and who is known to have acted."""

    incident: Incident
    flag_records: Mapping[str, RollbackRecord]
    """The responder's records about the flag, by signal ID."""
    steps: Sequence[Step] = ()
    """The flag's log of release steps."""
    traffic: IncidentTraffic | None = None
    """None if it was not read."""

    @cached_property
    def records(self) -> list[RollbackRecord]:
        """The records about the incident's own signals."""
        return [self.flag_records[signal.id] for signal in self.incident.signals if signal.id in self.flag_records]

    @property
    def is_about_traffic(self) -> bool:
        """Whether the end of the requests would end the harm. That is not so if data is missing or has changed."""
        signals = self.incident.signals
        about_data = [signal.kind == "telemetry_missing" or signal.is_about_data for signal in signals]
        return bool(self.records) or not all(about_data)

    @cached_property
    def actions(self) -> list[RecordedAction]:
        """The recorded actions from the first signal until the incident is over, oldest first."""
        writes = (write for write in self._writes if write.by != BY_UNKNOWN)
        rollbacks = [
            RecordedAction(to_microseconds(write.at), "rollback", write.by or BY_RESPONDER) for write in writes
        ]
        return sorted([*rollbacks, *self._release_actions(rollbacks)])

    @cached_property
    def spans(self) -> list[TrafficSpan]:
        """The span in which the incident began, and all later spans."""
        if self.traffic is None:
            return []
        spans = find_spans(self.traffic, [action.at for action in self._stops], self._verified_at)
        earlier = sum(span.first <= self.incident.time for span in spans)
        return spans[max(earlier - 1, 0) :]

    @cached_property
    def last_span(self) -> TrafficSpan | None:
        """The newest span, apart from stray requests."""
        return next((span for span in reversed(self.spans) if not self.is_stray(span)), None)

    @property
    def state(self) -> StoryState | None:
        """None if no requests are known."""
        span = self.last_span
        if span is None:
            return None
        if span.end or not self.is_return(span):
            return span.end or "served"
        return "relapsed" if self.is_relapse(span) else "restarted"

    @property
    def changed_at(self) -> Instant:
        """When the requests have last stopped or come back, or someone has acted; 0 if neither has happened."""
        times = [action.at for action in self.actions]
        times += [span.last if span.end else span.first for span in self.spans if span.end or self.is_return(span)]
        return max(times, default=0)

    def is_return(self, span: TrafficSpan) -> bool:
        """Return whether the variation was stopped before a span. The traffic may begin after that stop."""
        is_after_stop = any(action.at < span.first for action in self._stops) or 0 < self._verified_at < span.first
        return span != self.spans[0] or is_after_stop

    def is_relapse(self, span: TrafficSpan) -> bool:
        """Return whether a span is a return that fails, or that ends while a severe signal is open."""
        has_signal = any(signal.severity == "severe" and signal.is_open(span.last) for signal in self.incident.signals)
        return self.is_return(span) and (span.is_failing or has_signal)

    def is_stray(self, span: TrafficSpan) -> bool:
        return span.requests <= MAX_STRAY_REQUESTS and self.is_return(span)

    def stop_of(self, span: TrafficSpan) -> RecordedAction | None:
        """Return the action that is credited with the end of a span."""
        return next((action for action in self._stops if action.at == span.stopped_at), None)

    def other_change_near(self, span: TrafficSpan) -> Step | RollbackRecord | None:
        """Return a release step, or a rollback for another incident, that has changed the flag as a span ended."""
        own_ids = {signal.id for signal in self.incident.signals}
        steps = [step for step in newest_records(self.steps) if step.is_taken]
        changes: list[tuple[Instant, Step | RollbackRecord]] = [(step.settled_us, step) for step in steps]
        for record in self.flag_records.values():
            changes += [(to_microseconds(write.at), record) for write in record.history]
        near = (change for time, change in changes if _is_near_end(span, time))
        return next((change for change in near if change.signal_id not in own_ids), None)

    def has_unanswered_write_near(self, span: TrafficSpan) -> bool:
        """Return whether the responder has tried to change the flag as a span ended. A person may have been faster."""
        return any(write.by == BY_UNKNOWN and _is_near_end(span, to_microseconds(write.at)) for write in self._writes)

    @property
    def last_stop(self) -> RollbackEvent | None:
        """How the last span has ended; None while it goes on. If the silence was the harm, a later rollback counts."""
        span = self.last_span
        if span is None or span.end is None:
            return None
        action = self.stop_of(span)
        if action is None and self.incident.main_signal.kind == "telemetry_missing":
            action = next((later for later in self.actions if later.kind == "rollback" and later.at > span.last), None)
        return _stop_event(span, action)

    @cached_property
    def rollback(self) -> RollbackRecord | None:
        """The responder's newest record, with the stops and relapses that the traffic shows.

        The traffic can undo a verified rollback, and end a failed one. Only the responder verifies its own write, since
        it also knows the heartbeats and the flag.
        """
        record = max(self.records, key=lambda record: record.status_at, default=None)
        span = self.last_span
        if record is None or span is None or self.state == "served":
            return record
        record = replace(record, history=(*self._history(),))

        stopped_at = to_datetime(span.last + MIN_PAUSE)
        returned_at = to_datetime(span.first)
        has_returned = self.is_relapse(span) and returned_at >= record.status_at
        has_failed = has_returned or record.status == "still_exposed"
        if has_failed and span.end == "stopped" and record.status_at < stopped_at:
            record = replace(record, status="rolled_back", status_at=stopped_at, detail=_STOPPED_AGAIN)
        elif has_returned and record.status != "still_exposed":
            record = replace(record, status="still_exposed", status_at=returned_at, detail=_RETURNED)

        stop = self.last_stop
        if stop is None or record.status == "still_exposed":
            return record
        if stop.by == BY_UNKNOWN and record.status == "rolled_back":
            record = replace(record, detail=_UNEXPLAINED)
        return replace(record, changed_at=stop.at, by=stop.by, last_request=to_datetime(self.spans[-1].last))

    @property
    def _writes(self) -> set[RollbackEvent]:
        return {write for record in self.records for write in record.history}

    @cached_property
    def _verified_at(self) -> Instant:
        """When a responder has last verified a stop; 0 if none has."""
        verified = (record.status_at for record in self.records if record.status == "rolled_back")
        return max(map(to_microseconds, verified), default=0)

    @property
    def _stops(self) -> list[RecordedAction]:
        return [action for action in self.actions if action.kind != "stage"]

    def _history(self) -> Iterator[RollbackEvent]:
        for span in self.spans:
            if self.is_stray(span) or (self.is_return(span) and not span.end and not self.is_relapse(span)):
                continue
            if self.is_return(span):
                yield RollbackEvent(to_datetime(span.first), "relapse")
            if span.end:
                yield _stop_event(span, self.stop_of(span))

    def _release_actions(self, rollbacks: Iterable[RecordedAction]) -> Iterator[RecordedAction]:
        """Yield the stages that were taken, and each person's stop that no recorded write has carried out."""
        incident = self.incident
        signal_ids = {signal.id for signal in incident.signals}
        for step in newest_records(self.steps):
            is_relevant = incident.variation in {step.candidate, None} and not incident.is_over(step.approved_us)
            if not is_relevant or step.since_us < incident.time:
                continue
            is_by_person = step.by not in {BY_PLAN, BY_RESPONDER} and step.signal_id not in signal_ids
            until = MAX_TIME if step.is_pending else step.settled_us
            is_written = any(write.by == step.by and step.approved_us <= write.at <= until for write in rollbacks)
            if step.kind == "stop" and is_by_person and not is_written:
                yield RecordedAction(step.approved_us, "stop", step.by)
            elif step.stage and step.is_taken:
                yield RecordedAction(step.since_us, "stage", step.by)


def _is_near_end(span: TrafficSpan, time: Instant) -> bool:
    return -MIN_PAUSE <= span.last - time <= PROPAGATION_TIME


def _stop_event(span: TrafficSpan, action: RecordedAction | None) -> RollbackEvent:
    if action is None:
        return RollbackEvent(to_datetime(span.last), "stop", BY_UNKNOWN)
    return RollbackEvent(to_datetime(action.at), "stop", action.by)
