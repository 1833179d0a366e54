"""Finds the steps of each request in a fact, in plain Python. docs/publishing.md has the rules."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from contracts.durations import HOUR, MINUTE, SECOND, Duration
from contracts.flags import ALLOWED_EARLINESS, Metric
from contracts.wire.spellings import find_number
from operations.audit.events import AuditedEvent

_MAX_PAUSE: Final = 5 * SECOND
_MAX_UNMEASURED_PAUSE: Final = MINUTE


class Step(NamedTuple):
    """The place of a call outcome in a request with several attempts."""

    request: int
    delay_ms: float
    """From the start of the request to the start of the step."""


def find_steps(exposures: Sequence[AuditedEvent], calls: Sequence[AuditedEvent]) -> dict[AuditedEvent, Step]:
    """Return the call outcomes that are steps, given the exposures and the call outcomes of a fact."""
    keys = [key for key in map(_request_key, exposures) if key]
    if len(keys) == len(set(keys)):
        return {}

    attempts = sorted(_without_evaluations(exposures), key=lambda event: (event.event_time, event.checksum or 0))
    by_id = {attempt.event_id: attempt for attempt in attempts if attempt.event_id}
    calls_of = defaultdict[AuditedEvent | None, list[AuditedEvent]](list)
    for call in calls:
        calls_of[by_id.get(_named_id(call)) or _nearest_attempt(call, attempts)].append(call)

    steps: dict[AuditedEvent, Step] = {}
    for number, request in enumerate(_group_into_requests(attempts, calls_of)):
        for attempt in request if len(request) > 1 else ():
            delay_ms = (attempt.event_time - request[0].event_time) / 1_000
            steps |= dict.fromkeys(calls_of[attempt], Step(number, delay_ms))
    return steps


def values_by_request(
    metric: Metric, readings: Sequence[tuple[AuditedEvent, float]], steps: Mapping[AuditedEvent, Step]
) -> list[float]:
    """Return a metric's field for each request, in order of their last outcomes. The outcomes are in time order."""
    requests: dict[object, list[tuple[float, float]]] = {}
    for outcome, number in readings:
        request, delay_ms = steps.get(outcome, (outcome, 0.0))
        earlier_steps = requests.pop(request, [])
        requests[request] = [*earlier_steps, (delay_ms, number)]
    return [_combine(metric, request) for request in requests.values()]


def _combine(metric: Metric, steps: Sequence[tuple[float, float]]) -> float:
    """Return the value of a request, given the delay and the value of each step."""
    if metric.step_rule == "add":
        return sum(value for _, value in steps)
    if metric.step_rule == "span":
        start = min(delay for delay, _ in steps) if metric.where else 0
        return max(delay + value for delay, value in steps) - start
    _, last_value = steps[-1]
    return last_value


def _request_key(exposure: AuditedEvent) -> tuple[str, str] | None:
    if exposure.user_request_id:
        return "id", exposure.user_request_id
    return ("trace", exposure.trace_id) if exposure.trace_id else None


def _without_evaluations(exposures: Sequence[AuditedEvent]) -> Sequence[AuditedEvent]:
    def names_route(event: AuditedEvent) -> bool:
        return {event.model_route, event.prompt_version, event.retrieval_profile, event.settings} != {None}

    if not any(map(names_route, exposures)):
        return exposures
    return [event for event in exposures if names_route(event) or event.fallback_used or not _is_answered(event)]


def _is_answered(attempt: AuditedEvent) -> bool:
    return not attempt.failed and not attempt.cancelled


def _named_id(call: AuditedEvent) -> str:
    event_id = call.event_id or ""
    return event_id.removesuffix(".call") if event_id.endswith(".call") else event_id.replace(f"#{call.event}", "")


def _latency(call: AuditedEvent) -> float | None:
    return find_number(call.values, "latencyMs")


def _duration(call: AuditedEvent) -> Duration:
    return int(min(max(_latency(call) or 0, 0) * 1_000, HOUR))


def _nearest_attempt(call: AuditedEvent, attempts: Sequence[AuditedEvent]) -> AuditedEvent | None:
    """Return the attempt that began closest to the start of a call, in the request that the call names, if any.

    A client's outcome has only the attempt that its ID names.
    """
    if (call.event_id or "").endswith(".call"):
        return None
    start = call.event_time - _duration(call)
    if call.user_request_id:
        if named := [event for event in attempts if event.user_request_id == call.user_request_id]:
            earlier = [event for event in named if event.event_time <= call.event_time + ALLOWED_EARLINESS]
            return _closest(earlier or named, start)
        attempts = [event for event in attempts if not event.user_request_id]
    neighbours = _neighbours(attempts, start)
    possible = [event for event in neighbours if -ALLOWED_EARLINESS <= call.event_time - event.event_time <= HOUR]
    return _closest(possible, start)


def _neighbours(attempts: Sequence[AuditedEvent], time: int) -> Sequence[AuditedEvent]:
    later = bisect_right(attempts, time, key=lambda attempt: attempt.event_time)
    return attempts[max(later - 1, 0) : later + 1]


def _closest(attempts: Sequence[AuditedEvent], time: int) -> AuditedEvent | None:
    return min(_neighbours(attempts, time), key=lambda attempt: abs(attempt.event_time - time), default=None)


def _group_into_requests(
    attempts: Sequence[AuditedEvent], calls_of: Mapping[AuditedEvent | None, list[AuditedEvent]]
) -> Iterator[list[AuditedEvent]]:
    """Yield the attempts of each request that has a request ID or a trace, in order of time."""
    by_key = defaultdict[tuple[str, str], list[AuditedEvent]](list)
    for attempt in sorted(attempts, key=lambda event: (event.event_time, not event.failed, not event.cancelled)):
        if key := _request_key(attempt):
            by_key[key].append(attempt)

    for (source, _), same_key in by_key.items():
        turns, is_conversation = _split_at_pauses(same_key, calls_of)
        yield from turns if source == "trace" and is_conversation else [same_key]


def _split_at_pauses(
    attempts: Sequence[AuditedEvent], calls_of: Mapping[AuditedEvent | None, list[AuditedEvent]]
) -> tuple[list[list[AuditedEvent]], bool]:
    """Return the attempts between pauses, and whether any pause follows an answer."""
    turns = [[attempts[0]]]
    is_conversation = False
    busy_until = 0
    for attempt, following in pairwise(attempts):
        durations = [_duration(call) for call in calls_of[attempt] if _latency(call) is not None]
        busy_until = max(busy_until, attempt.event_time + max(durations, default=0))
        pause = following.event_time - busy_until

        is_conversation |= _is_answered(attempt) and pause > (_MAX_PAUSE if durations else _MAX_UNMEASURED_PAUSE)
        if pause > _MAX_PAUSE:
            turns.append([])
        turns[-1].append(following)
    return turns, is_conversation
