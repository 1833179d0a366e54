"""`Run`, the context manager around one request."""

from __future__ import annotations  # `inspect.signature` would miss the types that only the type checker imports

import inspect
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from datetime import datetime
from functools import cached_property, partial
from types import TracebackType
from typing import TYPE_CHECKING, Final, SupportsFloat, cast, final

from evidence_client import errors, events, tools
from evidence_client.assignments import Assignment, AssignmentList, Route, as_list, promised_route, take_undecided_flags
from evidence_client.calls import CallState
from evidence_client.events import Metrics
from evidence_client.guard import never_raises
from evidence_client.ids import Id
from evidence_client.loops import watch_loops
from evidence_client.reading import ReplyReader
from evidence_client.request_ids import FEEDBACK_SOURCE, FeedbackSource, RunIds, assignment_key
from evidence_client.streams import observe
from evidence_client.unassigned import NO_FLAG, Caller

if TYPE_CHECKING:
    from evidence_client.evidence import Evidence


_UNKNOWN_PROTOCOL: Final = (
    "the response ({}) has no known protocol, so the assigned model is recorded; pass the SDK's whole, parsed "
    "response (with LangChain's structured output, set include_raw=True), or call run.executed()"
)
_UNKNOWN_ENDING: Final = (
    "the finish reason {!r:.60} is unknown, so only the output decides whether the request was answered; "
    "if it means an error, raise an exception in the run"
)


@final
class Run:
    """One request of a user, with all its steps and retries. At the end of its block it records what really ran.

    | called in the block | it ends normally | it is cancelled | it raises an error |
    |---|---|---|---|
    | no method | no exposure; logs `not_executed` | the assigned route, `cancelled` | the assigned route, `failed` |
    | `answered`, `cached` or `executed` | what ran | what ran; `cancelled` if unfinished | what ran, `failed` |
    | `fell_back`, before or after those | the fallback | the fallback | the fallback, `failed` |
    | `failed`, and no answer after it | its route, `failed` | its route, `failed` | its route, `failed` |

    Failed and cancelled calls are exposures: without them, a bad variation would lose its worst units and look better.
    A block records at most one exposure per flag, with the last route reported and the time when it was entered.
    Without any assignment, it records an `ai_unassigned_request` instead.

    Its methods may be called from any thread or task. It can be entered again after it has ended; a run that is entered
    while it is open records nothing (`overlapping`).
    """

    def __init__(  # noqa: PLR0913  # the options of a run
        self,
        evidence: Evidence,
        assignment: Assignment | AssignmentList | None,
        trace_id: Id | None = None,
        *,
        unit_id: Id | None = None,
        model: str | None = None,
        prompt_version: str | None = None,
        attributes: Mapping[str, str | float] | None = None,
        hedged: bool = False,
        allow_empty: bool = False,
        user_request_id: Id | None = None,
    ) -> None:
        """`Evidence.run` describes the arguments."""
        self._has_flag = assignment is not NO_FLAG
        self.assignment: Assignment | None
        """The run's assignment; the first one, if it has several."""
        self.assignment, *self._other_assignments = as_list(assignment if self._has_flag else None)
        self._undecided_flags = take_undecided_flags() if self._has_flag else frozenset()
        self._unit_id = unit_id
        self._model = model
        self._attributes = attributes
        self._evidence = evidence
        self._optional = evidence._optional  # noqa: SLF001 - internal
        self._given_prompt_version = prompt_version
        self._given_trace = trace_id
        self._hedged = hedged
        self._allow_empty = allow_empty
        self._user_request_id = user_request_id
        self._lock = threading.RLock()
        self._entered = 0  # blocks that are open now
        self._overlapping = False
        self._call = CallState(0.0, None)

    @property
    def promised(self) -> Route:
        """The route that the service should run. Its model defaults to `model`; `prompt_version` replaces its own."""
        route = promised_route(self._assignments)
        if self._prompt_version is not None:
            route = replace(route, prompt_version=self._prompt_version)
        if route.model_route or self._model is None:
            return route
        return replace(route, model_route=events.optional_id(self._model, "model", self._optional))

    @property
    def user_request_id(self) -> str | None:
        """The ID of the run's request. Pass it to `Evidence.outcome` or `Evidence.guardrail` with later feedback.

        It can be read before, in and after the block. Unless the run was given an ID, it is None for a hedged run.
        """
        try:
            return next(iter(self._assignments_by_request(decides=True)))
        except Exception as error:  # noqa: BLE001 - the request must continue
            self._on_error(error)
            return None

    @property
    def _assignments(self) -> AssignmentList:
        return [self.assignment, *self._other_assignments]

    @cached_property
    def _prompt_version(self) -> str | None:
        return events.optional_id(self._given_prompt_version, "promptVersion", self._optional)

    @cached_property
    def _caller(self) -> Caller:
        unit_id = events.optional_id(self._unit_id, "unitId", self._optional, events.MAX_UNIT_ID_LENGTH)
        return Caller(unit_id, events.validate_attributes(self._attributes, self._optional))

    def answered[Response](
        self,
        response: Response,
        *,
        prompt_version: str | None = None,
        retrieval_profile: str | None = None,
        cost: SupportsFloat | None = None,
    ) -> Response:
        """Measure the model's response, and return it. For a stream, read the returned stream, not the original.

        The model comes from the response; prompt version and retrieval profile default to the assigned values. `cost`
        replaces the computed price; 0 declares the call free.
        """
        return self._measure(response, cost, Route(None, prompt_version, retrieval_profile))

    def used[Response](self, response: Response, *, cost: SupportsFloat | None = None) -> Response:
        """Add the tokens and cost of a helper call, such as a classifier, without changing the route."""
        return self._measure(response, cost, None)

    @never_raises
    def failed(self, error: BaseException, *, model: str | None = None, helper: bool = False) -> None:
        """Report a model call that has raised an error, for example before a retry. Only its class is published.

        `model` defaults to the route's model. The request has failed unless an answer follows, or it is a `helper`.
        """
        if not isinstance(error, BaseException):
            raise TypeError("run.failed() takes the exception that the call has raised")
        if self._is_open():
            self._call.add_error(error, self.promised, model=model, is_helper=helper)
            self._call.has_failed_call |= not (helper or errors.finish_reason(error))
            self._call.is_measured = True

    @never_raises
    def cached(self) -> None:
        """Report that a cache answered. The run has its latency, and costs only what its helper calls cost.

        The exposure's model is `cache`, which the variation must list among its `models`.
        """
        if self._is_open():
            self._call.add_cache_hit(self.promised)

    @never_raises
    def replied(self) -> None:
        """Report that the user gets the answer now, for example after a check of it. The latency then ends here.

        Without this call, the latency ends with the model's answer.
        """
        if self._is_open():
            self._call.replied_at = time.perf_counter()

    @never_raises
    def configured(self, settings: Mapping[str, str | SupportsFloat | None]) -> None:
        """Report settings that ran, such as `{"reasoningEffort": "high"}`; further calls add to them."""
        if self._is_open():
            self._call.stated_settings |= events.settings(settings, self._optional)

    @never_raises
    def executed(
        self, *, model_route: str, prompt_version: str | None = None, retrieval_profile: str | None = None
    ) -> None:
        """Report the route that actually ran, even if it differs from the assigned route.

        An omitted retrieval profile is published as "none". So is a prompt version, unless the run was given one.
        """
        if self._is_open():
            self._call.report(Route(model_route, prompt_version or self._prompt_version, retrieval_profile))
            self._call.is_executed = True

    @never_raises
    def fell_back(
        self, *, model_route: str, prompt_version: str | None = None, retrieval_profile: str | None = None
    ) -> None:
        """Report the fallback that ran instead of the assigned route. An error being handled may be a failed call."""
        if self._is_open():
            if isinstance(error := sys.exc_info()[1], Exception):
                self._call.infer_error(error, self.promised)
            self._call.report_fallback(Route(model_route, prompt_version or self._prompt_version, retrieval_profile))

    def tool(self, name: str) -> tools.ToolCall:
        """Measure one of the service's tools: `with run.tool("refund"):`, or `async with`.

        The block is published as an outcome `ai_tool_call`, with its duration and the class of its error. Its time is
        no part of the next model call's latency.
        """

        def record(metrics: Metrics, error_type: str | None) -> None:
            self.outcome(tools.EVENT, metrics, attributes={"tool": name, "errorType": error_type})

        return tools.ToolCall(self._call.memory.tools, record)

    @never_raises
    def outcome(  # noqa: PLR0913  # the fields of an outcome
        self,
        event: str,
        metrics: Metrics,
        *,
        at: datetime | None = None,
        event_id: Id | None = None,
        version: float | None = None,
        attributes: Mapping[str, str | float | None] | None = None,
    ) -> None:
        """Record an outcome of the run's request, now or later; see `Evidence.outcome`."""
        requests = self._assignments_by_request()
        if len(requests) > 1 and event_id is None and version is None:  # a version without an ID stays invalid
            event_id = self._new_id()
        record = partial(self._evidence.outcome, at=at, event_id=event_id, version=version)
        if attributes is not None:  # a subclass of `Evidence` may lack this option
            record = partial(record, attributes=attributes)
        self._record_feedback(requests, lambda assignments: record(assignments, event, metrics))

    @never_raises
    def guardrail(  # noqa: PLR0913  # the fields of a guardrail
        self,
        name: str,
        value: SupportsFloat,
        *,
        severity: str,
        confirmed: bool | None = None,
        event: str = "ai_guardrail",
        at: datetime | None = None,
        event_id: Id | None = None,
        attributes: Mapping[str, str | float | None] | None = None,
    ) -> None:
        """Record the result of a check of the run's request; see `Evidence.guardrail`."""
        requests = self._assignments_by_request()
        if len(requests) > 1 and event_id is None:
            event_id = self._new_id()
        record = partial(
            self._evidence.guardrail, severity=severity, confirmed=confirmed, event=event, at=at, event_id=event_id
        )
        if attributes is not None:
            record = partial(record, attributes=attributes)
        self._record_feedback(requests, lambda assignments: record(assignments, name, value))

    def __enter__(self) -> Run:
        """Start the run."""
        self._begin()
        return self

    @never_raises
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Record the exposure, if there is one; does not suppress exceptions."""
        with self._lock:
            self._entered -= 1
            if self._entered > 0:
                return
            overlapping = self._overlapping
            self._overlapping = False
            call = self._call
        call.nesting.close()
        if overlapping:
            self._evidence.skip("overlapping", "a run was entered while it was open; create a run for each request")
            return

        if isinstance(error, Exception):
            call.infer_error(error, self.promised)
            errors.release(error, leaves_all_runs=not call.nesting.is_inner)
        call.raised = None if errors.finish_reason(error) else kind
        call.is_measured |= _would_measure(trace)
        for reader in call.readers:
            if reader.ended_at is None:
                reader.read_end()
        call.has_exited = True
        if call.answer_reader is not None and call.awaits_stream:
            call.answer_reader.is_observed = True
        else:
            self._record(call)

    async def __aenter__(self) -> Run:
        """Start the run."""
        return self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Record the exposure, if there is one; does not suppress exceptions."""
        self.__exit__(kind, error, trace)

    @never_raises
    def _begin(self) -> None:
        watch_loops()
        with self._lock:
            self._entered += 1
            if self._entered > 1:
                self._overlapping = True
                return
            self._start_call()
        is_assigned = any(assignment is not None for assignment in self._assignments)
        self._call.nesting.begin(self._call.user_request_id, is_assigned=is_assigned)
        if (earlier_error := sys.exc_info()[1]) is not None:  # such as the failure of the previous run
            errors.claim(earlier_error, self._call.memory.number)

    def _record_feedback(
        self, requests: Mapping[str | None, AssignmentList], record: Callable[[AssignmentList | str], None]
    ) -> None:
        """Call `record` with the assignments of each of the run's requests, while `FEEDBACK_SOURCE` names that request.

        A run without any assignment passes its unit ID instead, and its feedback is marked.
        """
        for request_id, assignments in requests.items():
            is_assigned = any(assignment is not None for assignment in assignments)
            is_marked = not (is_assigned or self._call.nesting.shares_assigned_request)
            token = FEEDBACK_SOURCE.set(FeedbackSource(self._call.trace_id, request_id, is_marked))
            try:
                record(assignments if is_assigned else self._caller.unit_of(self._call, request_id))
            finally:
                FEEDBACK_SOURCE.reset(token)

    def _new_id(self) -> str:
        """Return an event ID, which the copies for all flags share."""
        return self._evidence._new_id()  # noqa: SLF001 - internal

    def _start_call(self) -> None:
        """Create the state of a block. The block keeps the IDs that were needed before it was entered."""
        ids = self._call.ids
        if self._call.has_exited or not ids.event_id:
            ids = RunIds(self._new_id())
        trace_id = events.optional_id(self._given_trace, "traceId", self._optional) or _current_trace()
        request_id = events.optional_id(self._user_request_id, "userRequestId", self._optional)
        self._call = CallState(self._evidence.now(), trace_id, self._allow_empty, request_id, ids)

    def _assignments_by_request(self, *, decides: bool = False) -> Mapping[str | None, AssignmentList]:
        """Return the assignments by the request ID of their exposures. Nearly always, all have the same ID.

        Until the run is recorded, the IDs are predicted. With `decides`, its exposures are sure to get them.
        """
        with self._lock:
            if not self._call.ids.event_id:
                self._start_call()
            call = self._call

        assignments = [assignment for assignment in self._assignments if assignment is not None]
        if call.user_request_id or self._hedged:
            return {call.user_request_id: self._assignments}

        find_id = self._evidence._request_id if decides else self._evidence._predict_request_id  # noqa: SLF001
        if not assignments:
            return {find_id(repr(self._caller), call): self._assignments}
        groups: dict[str | None, list[Assignment]] = {}
        for assignment in assignments:
            request_id = None
            if isinstance(assignment, Assignment):
                request_id = find_id(assignment_key(assignment), call)
            groups.setdefault(request_id, []).append(assignment)
        return groups

    def _measure[Response](
        self, response: Response, cost: SupportsFloat | None, route: Route | None, began_at: float | None = None
    ) -> Response:
        """Read a response, stream or coroutine; `route` is None for a helper call."""
        try:
            if inspect.iscoroutine(response):
                return cast("Response", self._measure_later(response, cost, route))
            if not self._is_open():
                return response

            call = self._call
            self._bill_handled_error(response)
            if route is None:
                reader = call.add_reader(is_helper=True)
            else:
                reader = call.add_answer(response, route, self.promised)
            reader.cost = cost
            reader.began_at = began_at or reader.began_at
            on_end = partial(self._on_stream_end, call, reader, type(response))
            if (observed := observe(response, reader, on_end, call.nesting)) is not None:
                return cast("Response", observed)

            reader.read(response)
            self._warn_if_unreadable(call, reader, type(response))
        except Exception as error:  # noqa: BLE001 - the service must get its response
            self._evidence.skip("odd_value", f"a response could not be read: {type(error).__name__}")
        return response

    async def _measure_later(
        self, pending: Awaitable[object], cost: SupportsFloat | None, route: Route | None
    ) -> object:
        began_at = time.perf_counter()
        try:
            response = await pending
        except Exception as error:
            self._add_error(error, began_at, is_helper=route is None)
            raise
        return self._measure(response, cost, route, began_at)

    @never_raises
    def _add_error(self, error: Exception, began_at: float, *, is_helper: bool) -> None:
        if self._entered:
            self._call.add_error(error, self.promised, is_helper=is_helper, began_at=began_at)

    def _bill_handled_error(self, response: object) -> None:
        """Record the response in an error of OpenAI's `parse`, if the service passes another one while handling it."""
        error = sys.exc_info()[1]
        if error is None or not errors.finish_reason(error):
            return
        if getattr(error, "completion", None) is response:
            errors.claim(error, self._call.memory.number)
        else:
            self._call.add_error(error, self.promised)

    def _warn_if_unreadable(self, call: CallState, reader: ReplyReader, response_type: type) -> None:
        if reader in call.steps and not reader.is_understood:
            self._evidence.skip("odd_value", _UNKNOWN_PROTOCOL.format(response_type.__name__))

    def _on_stream_end(self, call: CallState, reader: ReplyReader, response_type: type) -> None:
        if reader.reply.is_complete:
            self._warn_if_unreadable(call, reader, response_type)
        if call.has_exited and reader is call.answer_reader:
            self._record(call)

    @never_raises
    def _record(self, call: CallState) -> None:
        with self._lock:
            if call.is_recorded:
                return
            call.is_recorded = True

        call.complete_runners()
        if call.answer is not None and call.answer.reason and call.answer.ending is None:
            self._evidence.skip("odd_value", _UNKNOWN_ENDING.format(call.answer.reason))

        promised = self.promised
        assignments = [assignment for assignment in self._assignments if assignment is not None]
        if self._attributes is not None:
            assignments = [*map(self._caller.add_attributes, assignments)]
        route = call.route(promised)
        if route is None and call.is_measured and not assignments:  # only helper calls, as in a job that embeds texts
            self._evidence._record_unassigned(self._caller, Route(), call, promised, hedged=self._hedged)  # noqa: SLF001
        elif route is None:
            self._evidence.skip("not_executed", "call run.answered() or run.executed() when the model has answered")
        elif call.cancelled and self._hedged:
            self._evidence.skip("hedged", "a hedged call was cancelled")
        else:
            self._publish(assignments, route, call, promised)
        call.nesting.release()

    def _publish(self, assignments: list[Assignment], route: Route, call: CallState, promised: Route) -> None:
        evidence = self._evidence
        if assignments:
            evidence._record(assignments, route, call, promised, hedged=self._hedged)  # noqa: SLF001 - internal
        else:
            evidence._record_unassigned(self._caller, route, call, promised, hedged=self._hedged)  # noqa: SLF001
        undecided = len(self._assignments) - len(assignments)
        if self._has_flag and undecided:
            # A None that `Assignments.of` has not returned may be of any flag.
            flags = self._undecided_flags if len(self._undecided_flags) >= undecided else ()
            evidence._record_undecided(flags, route, call)  # noqa: SLF001 - internal

    def _is_open(self) -> bool:
        if self._entered:
            return True
        self._evidence.skip("outside_run", "report responses and routes inside the run's with block")
        return False

    def _on_error(self, error: Exception) -> None:
        self._evidence.fail(error)


def _would_measure(trace: TracebackType | None) -> bool:
    """Return whether the code that raised an exception contains a call of `Run.answered`.

    A model call that fails never reaches `answered`, so only the code shows whether the service measures its calls. If
    it does, the failure is published with its latency. A service that only uses `executed` gets no `ai_model_call`.
    """
    return any("answered" in frame.f_code.co_names for frame, _ in traceback.walk_tb(trace))


def _current_trace() -> str | None:
    """Return the ID of the current OpenTelemetry trace, None without one or if it is not sampled.

    This package does not import OpenTelemetry. If the service has not imported it either, there is no trace.
    """
    api = sys.modules.get("opentelemetry.trace")
    if api is None:
        return None
    context = api.get_current_span().get_span_context()
    return f"{context.trace_id:032x}" if context.trace_flags.sampled else None
