"""The stream that the lake of a release is written from, with records of every fate in each run."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

_START: Final = datetime(2026, 6, 7, tzinfo=UTC)

FLAG: Final = """\
flag:
  key: route
  type: json
  owner: ai_platform
  variations:
    control: {modelRoute: a, promptVersion: p, retrievalProfile: r}
    candidate: {modelRoute: b, promptVersion: p, retrievalProfile: r}
  assignment:
    unit: user
    exclusions: [staff]
experiment:
  key: route_test
  owner: ai_platform
  states:
    - {state: internal, from: 2026-06-01T00:00:00Z}
    - {state: ab, from: 2026-06-07T00:00:00Z}
  allocation: {control: 0.5, candidate: 0.5}
  attributes: [plan]
  metrics:
    resolved: {event: done, field: resolved, kind: proportion, aggregate: last, window: 24h, goal: increase}
    cost: {event: done, field: cost, kind: mean, aggregate: sum, window: 2h, goal: decrease}
  primaryMetric: resolved
  guardrailMetrics: [cost]
"""

FLAG_LATER: Final = FLAG.replace("owner: ai_platform", "owner: support_ai")


@dataclass(frozen=True, slots=True)
class Sent:
    """A record, with the time that Kafka has of it."""

    topic: str
    key: str
    value: bytes
    time_ms: int


def rounds() -> Iterator[list[Sent]]:
    """Yield the records that arrive before each run of the worker.

    The fifth run closes the windows that the first four opened; those of the last three stay open.
    """
    for number, hour in enumerate((0, 6, 12, 18, 48, 50, 54)):
        yield sorted(_records(number, hour), key=lambda sent: (sent.time_ms, sent.topic, sent.value))


def _records(number: int, hour: float) -> Iterator[Sent]:
    for place in range(6):
        unit, variation, at = f"u{number}-{place}", ("control", "candidate")[place % 2], hour + place / 10
        ran = {"modelRoute": "a" if place in {0, 2, 4, 5} else "b", "promptVersion": "p", "retrievalProfile": "r"}
        more = {"assignmentUnit": "user", "fallbackUsed": place == 5, "attributes": {"plan": "pro", "region": "eu"}}
        shown = _sent("exposures", unit, variation, at, event="shown", **ran, **more)
        yield shown
        if place == 1:
            yield shown  # a duplicate
        yield _sent("outcomes", unit, variation, at + 0.5, event="done", resolved=place % 3 > 0, cost=place / 8)
        yield Sent("guardrails", unit, b"{", shown.time_ms)  # no JSON, in each partition: four such files are merged
    first, last = f"u{number}-0", f"u{number}-5"
    yield _sent("outcomes", first, "control", hour + 1, event="done", resolved=True, cost=1.5)
    yield _sent("outcomes", first, "candidate", hour + 1.1, event="done", resolved=False)  # names the other variation
    yield _sent(
        "guardrails", last, "candidate", hour + 1, event="checked", guardrail="unsafe", value=1, severity="severe"
    )
    yield _sent("outcomes", f"nobody-{number}", "control", hour + 0.2, event="done", resolved=True)
    yield _sent("outcomes", f"u{number}-1", "candidate", hour + 0.3, event="done", resolved="yes")  # a wrong type
    yield _sent("exposures", f"u{number}-2", "other", hour + 0.4, event="shown", **ran, **more)  # unknown variation
    if number > 4:
        yield _sent("outcomes", "u0-3", "candidate", 1, event="done", resolved=True)  # late


def _sent(topic: str, unit: str, variation: str, hour: float, **body: Any) -> Sent:
    at = _START + timedelta(hours=hour)
    fields = {"flagKey": "route", "unitId": unit, "variation": variation, "timestamp": at.isoformat(), **body}
    return Sent(topic, unit, json.dumps(fields).encode(), round(at.timestamp() * 1000))
