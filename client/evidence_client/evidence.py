"""The interface for services.

No method blocks or raises in the request path, whatever its arguments are.
"""

import time
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime
from functools import partial
from types import MappingProxyType
from typing import Final, SupportsFloat

from evidence_client import events, heartbeats, unassigned
from evidence_client.assignments import Assignment, AssignmentList, Route, as_list
from evidence_client.bills import Bill
from evidence_client.calls import CallState
from evidence_client.events import InvalidEvent, Kind, Metrics, TooLarge
from evidence_client.guard import never_raises
from evidence_client.ids import Id, id_text
from evidence_client.loops import watch_loops
from evidence_client.prices import Prices, load_list_prices
from evidence_client.publisher import Counts, Publisher, SkipReason
from evidence_client.request_ids import FEEDBACK_SOURCE, RequestIds, assignment_key
from evidence_client.run import Run
from evidence_client.unassigned import NO_FLAG, Caller

EXPOSURE: Final = "ai_model_route_exposure"
# The outcome with a run's latency, tokens and cost. It has its own event name, so that metrics which count a service's
# other outcomes do not include it.
CALL: Final = "ai_model_call"
GUARDRAIL: Final = "ai_guardrail"
NO_METRICS: Final[Metrics] = MappingProxyType({})
_MAX_TRACES: Final = 10_000

_Build = Callable[[Assignment | str], events.Body]


class Evidence:
    """Records exposures, outcomes and guardrails. Create one instance per service, and share it between threads.

    If a call cannot record an event, it does not raise: the loss is counted by reason and logged, and the publisher's
    callback is called. An assignment of None (no flag decided anything) is counted as `no_assignment`.

    An ID may be a string, a UUID or an integer. An invalid optional argument is left out, and counted as `odd_value`.
    An invalid `at` or `version` drops the event, which would count wrongly without it.
    """

    def __init__(  # noqa: PLR0913  # all arguments except the publisher are optional
        self,
        publisher: Publisher,
        *,
        exposure_event: str = EXPOSURE,
        call_event: str = CALL,
        prices: Prices | None = None,
        clock: Callable[[], float] = time.time,
        new_id: Callable[[], str] = lambda: str(uuid.uuid4()),
    ) -> None:
        """Record events with the publisher.

        Measured runs publish the outcome `call_event`. `prices` overrides list prices and costs in responses.
        `clock` returns seconds since the epoch.
        """
        self._publisher = publisher
        self._exposure_event = exposure_event
        self._optional = events.OptionalField(partial(self.skip, "odd_value"))
        self._request_ids = RequestIds(_MAX_TRACES)
        self._heartbeats = heartbeats.HeartbeatSchedule()
        self._new_id = new_id
        self._call_event = call_event
        self._prices = prices
        load_list_prices()
        watch_loops()
        self.now = clock

    def run(  # noqa: PLR0913  # the options of a run
        self,
        assignment: Assignment | AssignmentList | None = NO_FLAG,
        *,
        unit_id: Id | None = None,
        model: str | None = None,
        prompt_version: str | None = None,
        attributes: Mapping[str, str | float] | None = None,
        trace_id: Id | None = None,
        hedged: bool = False,
        allow_empty: bool = False,
        user_request_id: Id | None = None,
    ) -> Run:
        """Return a run for one request: `with evidence.run(assignment) as run:`, or `async with`.

        Pass None if a flag gave no assignment, and no argument if the feature has no flag. Such a run publishes one
        `ai_unassigned_request` for the user `unit_id`. Only None also gives the heartbeats that verify a rollback.
        `model` names the model of a failed call, unless an assignment promises one. `attributes` describe the request.
        `prompt_version` is the version that runs, so that a failed call has it too.

        A run names the trace of its request: `trace_id`, or else the current OpenTelemetry trace, if it is sampled. A
        `hedged` call is one of several calls that race for the same answer. It records nothing if it is cancelled
        before its answer is complete.

        For a request under several flags, pass a list of assignments, as you can for outcomes and guardrails. Each flag
        gets its own copy of the events, and the copies share their IDs, so that queries can count them once.

        Runs with the same `user_request_id` are steps or retries of one request, so use a new UUID for each request.

        A request without text, media, a tool call or a refusal has failed. Pass `allow_empty` for a feature whose
        answers may be empty, such as code completion.
        """
        return Run(
            self,
            assignment,
            trace_id,
            unit_id=unit_id,
            model=model,
            prompt_version=prompt_version,
            attributes=attributes,
            hedged=hedged,
            allow_empty=allow_empty,
            user_request_id=user_request_id,
        )

    @never_raises
    def outcome(  # noqa: PLR0913  # the fields of an outcome
        self,
        assignment: Assignment | AssignmentList | Id | None,
        event: str,
        metrics: Metrics = NO_METRICS,
        *,
        at: datetime | None = None,
        event_id: Id | None = None,
        version: float | None = None,
        user_request_id: Id | None = None,
        trace_id: Id | None = None,
        attributes: Mapping[str, str | float | None] | None = None,
    ) -> None:
        """Record an outcome. The keys of `metrics` are the field names that the flag file's metrics read.

        Call it at any time after the run, in any process that has the assignment. `at` is when it happened; default:
        now. If you pass an `event_id`, an outcome that is recorded twice counts once.

        To name the request that the outcome is about, pass the `user_request_id` of its run, or else its `trace_id`.

        `attributes` are short labels, such as a thumb's reason, and never a user's comment. If the assignment has an
        attribute of the same name, that attribute is published.

        To correct an outcome, record all its metrics again, with the same `event_id` and `at`, and a higher `version`.

        A system that does not know the flag passes the unit's ID in place of the assignment. Then the outcome counts
        for every flag that has a metric on this event.
        """
        units = self._known_units(assignment)
        if not units:
            return
        identity, timestamp = self._id_and_time(event_id, at)
        values = self._request_fields(trace_id, user_request_id)
        values |= events.validate_metrics(metrics, self._optional)
        values |= events.version_field(version, identity, timestamp)
        build = partial(events.outcome, event=event, values=values, optional=self._optional)
        self._publish("outcome", units, self._with_attributes(build, attributes), identity, timestamp)

    @never_raises
    def guardrail(  # noqa: PLR0913  # the fields of a guardrail
        self,
        assignment: Assignment | AssignmentList | Id | None,
        name: str,
        value: SupportsFloat,
        *,
        severity: str,
        confirmed: bool | None = None,
        event: str = GUARDRAIL,
        at: datetime | None = None,
        event_id: Id | None = None,
        user_request_id: Id | None = None,
        trace_id: Id | None = None,
        attributes: Mapping[str, str | float | None] | None = None,
    ) -> None:
        """Record the result of a check for something that must not happen; `severity` is info, warning or severe.

        `confirmed` is whether a person or a second system has confirmed it. Other arguments are as in `outcome`.
        """
        if units := self._known_units(assignment):
            event = events.optional_id(event, "event", self._optional) or GUARDRAIL
            build = partial(
                events.guardrail,
                event=event,
                name=name,
                value=value,
                severity=severity,
                confirmed=confirmed,
                optional=self._optional,
            )
            ids = self._request_fields(trace_id, user_request_id)
            build_all = self._with_attributes(lambda unit: build(unit) | ids, attributes)
            self._publish("guardrail", units, build_all, *self._id_and_time(event_id, at))

    def counts(self) -> Counts:
        """Return how many events were acknowledged, queued, dropped and skipped so far."""
        return self._publisher.counts()

    def flush(self, timeout: float = 10.0) -> int:
        """Wait up to `timeout` seconds for the queue to empty; return the number of events that are still queued."""
        return self._publisher.flush(timeout)

    def close(self, timeout: float = 10.0) -> int:
        """Flush, drop the events that are left, and return their number. Can be called again."""
        return self._publisher.close(timeout)

    # called by runs

    def _record(
        self, assignments: Sequence[Assignment], route: Route, call: CallState, promised: Route, *, hedged: bool
    ) -> None:
        """Record the exposure of a run that has ended, and its measurements, for each of its flags.

        The measurements' event ID contains the exposure's ID, because timestamps cannot pair a unit's concurrent calls.
        """
        exposed: list[tuple[Assignment, str | None]] = []
        for assignment in assignments:
            try:
                exposed.append((assignment, self._expose(assignment, route, call, hedged=hedged)))
            except InvalidEvent as error:  # the other flags still get their events
                self.fail(error)
        if not (call.is_measured and exposed):
            return

        values = self._measure(call, call.bill(self._prices, promised), hedged=hedged)
        timestamp = events.time_of(None, self.now())
        for assignment, request_id in exposed:
            named_values = events.request_ids(None, request_id) | values
            build = partial(events.outcome, event=self._call_event, values=named_values, optional=self._optional)
            self._publish("outcome", [assignment], build, f"{call.ids.event_id}.call", timestamp)

    def _record_unassigned(
        self, caller: Caller, route: Route, call: CallState, promised: Route, *, hedged: bool
    ) -> None:
        """Publish the one event of a run without any assignment, unless inner runs have published all its calls."""
        bill = call.bill(self._prices, promised)
        had_calls = bool(bill.calls)
        bill.remove_repeats()
        if had_calls and not bill.calls:
            return

        request_id = self._end_request(repr(caller), call, hedged=hedged)
        values = self._measure(call, bill, hedged=hedged) | unassigned.request_fields(caller, route, call, bill)
        values |= events.request_ids(call.trace_id, request_id)
        body = events.outcome(caller.unit_of(call, request_id), unassigned.EVENT, values, self._optional)
        self._publisher.publish(events.encode("outcome", body, call.ids.event_id, events.time_of(None, call.began_at)))

    def _measure(self, call: CallState, bill: Bill, *, hedged: bool) -> events.Body:
        """Return the measurements of a run that is being published, and tell the runs around it of its calls."""
        values = events.validate_metrics(call.measure(bill), self._optional)
        if hedged and call.failed:  # otherwise this failure would count, even if another hedge has answered
            values["hedged"] = True
        if (calls := call.list_calls(bill)) is not None:
            values["evidence.calls"] = calls
        if bill.gaps:
            self.skip("odd_value", f"a request has no cost: {bill.gaps[0]}")
        call.nesting.announce(bill, call.ids.event_id)
        return values

    def _record_undecided(self, flags: Collection[str], route: Route, call: CallState) -> None:
        """Count that a flag gave a run no assignment, and publish the heartbeats that are due."""
        self._skip_unassigned()
        if call.failed or call.cancelled:
            return

        attributes = heartbeats.route_attributes(route, call.settings(route))
        values = {"attributes": attributes}
        heartbeat = partial(events.outcome, event=heartbeats.EVENT, values=values, optional=self._optional)
        for unit_id in self._heartbeats.take_due(repr(attributes), call.began_at, flags):
            self._publish("outcome", [unit_id], heartbeat, None, None)

    def _expose(self, assignment: Assignment, route: Route, call: CallState, *, hedged: bool) -> str | None:
        """Publish the exposure of a run under one flag, and return its request ID. Raises InvalidEvent."""
        body = events.exposure(
            assignment,
            self._exposure_event,
            route,
            self._optional,
            fallback_used=call.fell_back,
            failed=call.failed,
            cancelled=call.cancelled,
        )
        self._heartbeats.note_exposure(str(assignment.flag_key or assignment.experiment_key), call.began_at)
        if "failed" in body and call.error_type:
            body["errorType"] = call.error_type
        if settings := call.settings(route):
            body["settings"] = dict(settings)

        body |= events.request_ids(call.trace_id, self._end_request(assignment_key(assignment), call, hedged=hedged))

        timestamp = events.time_of(None, call.began_at)
        self._publisher.publish(events.encode("exposure", body, call.ids.event_id, timestamp))
        return body.get("userRequestId")

    def _end_request(self, key: str, call: CallState, *, hedged: bool) -> str | None:
        """Return the request ID to publish for a run that has ended, and remember its ending for a retry."""
        if call.user_request_id is not None:
            return call.user_request_id

        request_id = self._request_id(key, call)
        if call.trace_id is not None:
            is_answered = not (call.failed or call.cancelled)
            self._request_ids.note_end(request_id, (call.trace_id, key), self.now(), is_answered=is_answered)
        # Hedged calls end in any order, so only their trace or a given ID shows that they belong together.
        return None if hedged else request_id

    def _request_id(self, key: str, call: CallState) -> str:
        """Return the request ID of a run that was given none. The first call for an `assignment_key` decides it."""
        run_id, known = call.ids.event_id, call.ids.request_ids
        if key not in known and call.trace_id is not None:
            known.setdefault(key, self._request_ids.assign(run_id, (call.trace_id, key), call.began_at))
        return known.setdefault(key, run_id)

    def _predict_request_id(self, key: str, call: CallState) -> str:
        """Like `_request_id`, but decide nothing. Feedback must not change which runs count as retries."""
        run_id, known = call.ids.event_id, call.ids.request_ids
        if key not in known and call.trace_id is not None:
            return self._request_ids.predict(run_id, (call.trace_id, key), call.began_at)
        return known.get(key, run_id)

    def skip(self, reason: SkipReason, why: str) -> None:
        """Count a call that should not publish an event."""
        self._publisher.skip(reason, why)

    def fail(self, error: Exception) -> None:
        """Count an event that could not be built as dropped. The type of the error determines the reason."""
        if isinstance(error, TooLarge):
            self._publisher.drop("too_large", str(error))
        elif isinstance(error, (InvalidEvent, TypeError)):  # a TypeError means that the caller passed wrong arguments
            self._publisher.drop("invalid", str(error))
        else:
            self._publisher.drop("internal", type(error).__name__)

    _on_error = fail

    def _skip_unassigned(self) -> None:
        self.skip("no_assignment", "no flag assigned a variation, or its assignment was not kept")

    def _id_and_time(self, event_id: Id | None, at: datetime | None) -> tuple[str | None, str | None]:
        """Return the ID and the timestamp that the caller gave an event, if any.

        Raises InvalidEvent for an invalid time. With the present time, an old event would count in the wrong window.
        """
        timestamp = None if at is None else events.time_of(at, self.now())
        return events.optional_id(event_id, "eventId", self._optional), timestamp

    def _request_fields(self, trace_id: Id | None, user_request_id: Id | None) -> events.Body:
        """Return the fields by which an outcome or guardrail names its request, and says that it had no assignment."""
        run = FEEDBACK_SOURCE.get()
        fields = events.request_ids(
            events.optional_id(trace_id, "traceId", self._optional) or run.trace_id,
            events.optional_id(user_request_id, "userRequestId", self._optional) or run.request_id,
        )
        if run.is_unassigned:
            fields["attributes"] = {unassigned.FEEDBACK_MARK: "true"}
        return fields

    def _with_attributes(self, build: _Build, attributes: object) -> _Build:
        """Add an event's own attributes. Those of the assignment take precedence, since exclusions read them."""
        own = events.validate_attributes(attributes, self._optional)

        def build_with_attributes(unit: Assignment | str) -> events.Body:
            body = build(unit)
            return body | {"attributes": own | body.get("attributes", {})}

        return build_with_attributes if own else build

    def _known_units(self, assignment: Assignment | AssignmentList | Id | None) -> list[Assignment | str]:
        units: list[Assignment | str] = [id_text(unit) for unit in as_list(assignment) if unit is not None]
        if not units:
            self._skip_unassigned()
        return units

    def _publish(
        self,
        kind: Kind,
        units: Sequence[Assignment | str],
        build: _Build,
        event_id: str | None,
        timestamp: str | None,
    ) -> None:
        """Publish a copy of an event for each assignment or unit ID, all with the same ID and time."""
        identity = self._new_id() if event_id is None else event_id
        timestamp = timestamp or events.time_of(None, self.now())
        for unit in units:
            try:
                self._publisher.publish(events.encode(kind, build(unit), identity, timestamp))
            except InvalidEvent as error:
                self.fail(error)
