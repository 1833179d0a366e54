"""The services of a release: they assign and answer calls, and publish events through feeds that may be broken."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from benchmarks.releases.answers import answer, is_of_large_customer, is_of_second_candidate
from benchmarks.releases.calls import Calls, Values
from benchmarks.releases.plan import Plan
from benchmarks.releases.rollout import FLAG_KEY, Rollout, routes_of
from benchmarks.releases.scenario import RESPONSE_RATES, TEST_DAY, Scenario, microseconds_of, time_of
from contracts.durations import DAY
from contracts.wire.columns import Kind

_ANSWER_DAYS: Final = 5 / 86_400
"""Time from an exposure to its outcomes."""
_ROUTING_COST: Final = 0.001
_ARRIVAL: Final = attrgetter("arrival")


class Event(NamedTuple):
    """A record, and the day on which it reaches Kafka."""

    arrival: float
    kind: Kind
    unit_id: str
    value: bytes


class _Call(NamedTuple):
    """One answered call, in Python's own types."""

    day: float
    unit: int
    plan: str
    region: str
    customer: int
    exposed_at: str
    answered_at: str
    variation: str
    fell_back: bool
    used_backup: bool
    failed: bool
    solved: bool
    retried: bool
    cost: float
    latency: float
    is_hidden: bool
    """Whether a feed that favours the candidate loses this call."""
    feature_draw: float

    @property
    def is_cacheable(self) -> bool:
        return self.unit % 20 < 3


class Services:
    """Publishes the events of a release, day by day."""

    def __init__(self, scenario: Scenario, plan: Plan, calls: Calls) -> None:
        self._scenario = scenario
        self._plan = plan
        self._calls = calls
        self._now = 0.0
        self._pending: list[Event] = []
        self._routes = routes_of(scenario)
        self._awaits_outlier = scenario.situation == "outlier"

    def run(self, until: float, rollouts: Sequence[Rollout]) -> list[Event]:
        """Answer the calls since the last run, and return the events that have arrived, in order."""
        ends = [rollout.since for rollout in rollouts[1:]] + [until]
        for rollout, end in zip(rollouts, ends, strict=True):
            first, last = np.searchsorted(self._calls.day, [max(rollout.since, self._now), min(end, until)])
            if first < last:
                self._pending += self._events(self._calls[first:last], rollout)
        self._now = until

        self._pending.sort(key=_ARRIVAL)
        count = bisect_left(self._pending, until, key=_ARRIVAL)
        arrived = self._pending[:count]
        del self._pending[:count]
        return arrived

    def _events(self, calls: Calls, rollout: Rollout) -> Iterator[Event]:
        calls = calls[calls.is_employee == (rollout.state == "internal")]
        is_excluded = np.isin(calls.plan, rollout.excluded) | np.isin(calls.region, rollout.excluded)
        is_candidate = (calls.bucket < rollout.share) & ~is_excluded
        answers = answer(self._scenario, self._plan, calls, is_candidate)
        is_second = is_of_second_candidate(calls) & ("second" in self._routes)
        if self._awaits_outlier and rollout.state == "ab" and is_candidate.any():
            answers.cost[is_candidate.argmax()] = 1_000 * calls.cost.mean()
            self._awaits_outlier = False

        columns = {
            "day": calls.day,
            "unit": calls.unit,
            "plan": calls.plan,
            "region": calls.region,
            "customer": np.where(is_of_large_customer(calls), 0, calls.unit),
            "exposed_at": _timestamps(calls.day),
            "answered_at": _timestamps(calls.day + _ANSWER_DAYS),
            "variation": np.where(is_candidate, np.where(is_second, "second", "candidate"), "control"),
            "fell_back": answers.fell_back,
            "used_backup": answers.used_backup,
            "failed": answers.failed,
            "solved": answers.solved,
            "retried": answers.retried,
            "cost": answers.cost.round(6),
            "latency": answers.latency.round(),
            "is_hidden": is_candidate & ~answers.solved & (calls.loss_draw < 0.5),
            "feature_draw": calls.feature_draw,
        }
        for row in zip(*(column.tolist() for column in columns.values()), strict=True):
            yield from self._events_of_call(_Call(*row))

    def _events_of_call(self, call: _Call) -> Iterator[Event]:
        fault = self._scenario.feed_fault
        broken = fault.kind if fault and fault.start <= call.day < fault.end else None
        unit_id = f"u{call.unit}"
        assigned = {"flagKey": FLAG_KEY, "unitId": unit_id, "variation": call.variation}
        answered = call.day + _ANSWER_DAYS

        if not (broken == "lost_exposures" and call.is_hidden):
            for exposure in self._exposures(call):
                yield _event(call.day, "exposure", assigned | exposure)

        for values in self._outcomes(call) if broken != "outage" else ():
            outcome = assigned | values | {"event": values.get("event", "answered"), "timestamp": call.answered_at}
            if broken == "refused" and call.is_hidden and "solved" in values:
                outcome["solved"] = "unknown"
            yield _event(max(fault.end, answered) if broken == "backlog" else answered, "outcome", outcome)

        if broken == "missing_retries" or self._hides_retries(call):
            return
        if self._scenario.has_check:
            result = {"event": "checked", "guardrail": "retry", "value": call.retried, "severity": "info"}
            yield _event(answered, "guardrail", assigned | result | {"timestamp": call.answered_at})
        elif call.retried:
            named = f"crm-{call.unit}" if broken == "other_ids" else unit_id
            yield _event(answered, "outcome", {"event": "retried", "unitId": named, "timestamp": call.answered_at})

    def _outcomes(self, call: _Call) -> Iterator[dict[str, Any]]:
        """Yield the values of each outcome of a call."""
        situation = self._scenario.situation
        if situation == "flaky_control" and call.failed:
            return
        values = {"solved": call.solved, "cost": call.cost, "latencyMs": call.latency}
        if situation == "unpriced" and call.variation != "control":
            del values["cost"]
        if situation == "more_ratings" and call.feature_draw >= RESPONSE_RATES[call.variation]:
            del values["solved"]
        yield {"solved": call.solved} if self._is_cache_hit(call) else values

        if situation == "more_orders" and call.solved:
            yield {"event": "ordered", "amount": round(30 + 40 * call.feature_draw, 2)}
        if situation in {"routed", "unpriced"}:
            yield {"cost": _ROUTING_COST}
        if situation == "ties":
            yield {"solved": not call.solved}

    def _hides_retries(self, call: _Call) -> bool:
        situation = self._scenario.situation
        has_stopped = situation == "stops_event" and call.day >= TEST_DAY + 1
        return call.variation != "control" and (situation == "unchecked" or has_stopped)

    def _is_cache_hit(self, call: _Call) -> bool:
        has_cache = self._scenario.situation == "new_cache" and call.variation == "candidate"
        return has_cache and call.is_cacheable and not call.failed

    def _exposures(self, call: _Call) -> list[dict[str, Any]]:
        """Return all exposures of a request, in order."""
        last = self._exposure(call)
        is_candidate = call.variation == "candidate"
        match self._scenario.situation:
            case "agent" if is_candidate:
                earlier = [last | {"failed": False}] * 2
            case "retried_attempts" if is_candidate and call.feature_draw < 0.1:
                earlier = [last | {"failed": True}]
            case "evaluations":
                unit = {name: last[name] for name in ("assignmentUnit", "attributes", "segments")}
                earlier = [unit | {"event": "evaluated", "fallbackUsed": False}] * 2
            case "shared_cache" if call.is_cacheable:
                return []
            case _:
                return [last | {"modelRoute": "cache"} if self._is_cache_hit(call) else last]

        return [
            exposure | {"traceId": call.exposed_at, "timestamp": time_of(call.day + second / 86_400).isoformat()}
            for second, exposure in enumerate([*earlier, last])
        ]

    def _exposure(self, call: _Call) -> dict[str, Any]:
        route = routes_of(self._scenario, call.day)["control" if call.fell_back else call.variation]
        customer = {"customer_id": f"c{call.customer}"} if self._scenario.has_customers else {}
        return {
            "event": "called",
            "timestamp": call.exposed_at,
            "assignmentUnit": self._scenario.unit,
            "modelRoute": "backup" if call.used_backup else route.answers,
            **route.fields,
            "fallbackUsed": call.fell_back or call.used_backup,
            "failed": call.failed,
            "attributes": {"plan": call.plan, "region": call.region, **customer},
            "segments": [call.plan, call.region],
        }


def _event(arrival: float, kind: Kind, body: dict[str, Any]) -> Event:
    return Event(arrival, kind, body["unitId"], msgspec.json.encode(body))


def _timestamps(days: Values) -> np.ndarray:
    times = (microseconds_of(0) + (days * DAY).astype(np.int64)).astype("datetime64[us]")
    return np.datetime_as_string(times, unit="ms", timezone="UTC")
