"""The events of a chat product that assigns by user, as JSON in any documented spelling. Its users return."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from benchmarks.workloads.stream import PLAIN, VARIATIONS, Stream
from contracts.times import format_time
from contracts.wire.columns import Kind
from operations.publishing import SyntheticMessage

FLAG: Final = """\
flag:
  key: chat
  type: json
  variations:
    control: {modelRoute: a, promptVersion: p1, retrievalProfile: r1}
    candidate: {modelRoute: b, promptVersion: p1, retrievalProfile: r1}
  assignment: {unit: user_id}
experiment:
  key: chat_test
  allocation: {control: 0.5, candidate: 0.5}
  minimumUnits: 1000
  attributes: [plan, locale]
  metrics:
    solved: {event: answer, field: solved, kind: proportion, aggregate: each, window: 7d, goal: increase}
    cost: {event: answer, field: cost, kind: mean, aggregate: sum, window: 7d, goal: decrease}
    latency:
      {event: answer, field: latencyMs, kind: quantile, quantile: 0.95, aggregate: each, window: 7d, goal: decrease}
  primaryMetric: solved
  guardrailMetrics: [cost, latency]
"""

_RULES: Final = """\
  rollbackWhen:
    severe_quality_issue: {guardrails: [unsafe], confirmed: true}
    telemetry_missing: {for: 10m}
    fallback_guardrail: {above: 0.05, window: 15m, minimumUnits: 200}
    quality: {metric: solved, worseBy: 0.03}
"""

NO_EVENTS: Final = Stream(PLAIN, 0, {"chat.yaml": FLAG + _RULES})
"""Gives `Testbed.prepare` the flag file, with four rollback rules."""


Event = dict[str, Any]

_SCHEMA_ID: Final = b"\0\0\0\0\1"
_CLOUDEVENT: Final = {"specversion": "1.0", "type": "chat", "source": "/chat", "id": "%(id)s", "time": "%(time)s"}
_SERVED: Final = json.dumps({"modelRoute": "%(model)s", "promptVersion": "p1", "retrievalProfile": "r1"})


@dataclass(frozen=True, slots=True)
class Spelling:
    """How a producer writes its records. Texts are templates, and angle brackets mean: write no quotes."""

    change: Callable[[Event], object] = lambda event: event
    prefix: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)


def _snake_case(event: Event) -> Event:
    return {re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", name): value for name, value in event.items()}


def _quoted(event: Event) -> Event:
    return {name: value.strip("<>") if isinstance(value, str) else value for name, value in event.items()}


def _without_defaults(event: Event) -> Event:
    present = {name: value for name, value in event.items() if name != "fallbackUsed"}
    return present | {"experimentKey": "", "eventId": None}


def _cloudevent(event: Event) -> Event:
    return _CLOUDEVENT | {"data": event}


def _insight(event: Event) -> list[Event]:
    """Return the event as FeatBit's SDKs send it. A metric there has a single number."""
    if "modelRoute" in event:
        route = ("modelRoute", "promptVersion", "retrievalProfile", "fallbackUsed")
        properties = _quoted({name: event[name] for name in route}) | event["attributes"]
        served = {"id": "3da96792-debf-4878-905a-c9b5f9178cd0", "value": _SERVED}
        evaluation = {"featureFlagKey": "chat", "variation": served, "sendToExperiment": True, "timestamp": "<%(ms)d>"}
        content = {"variations": [evaluation], "metrics": []}
    else:
        properties = {name: event[name] for name in ("flagKey", "variation")}
        origin = {"route": "index/metric", "type": "CustomEvent", "appType": "pythonserverside"}
        metric = origin | {"eventName": event["event"], "numericValue": event["cost"], "timestamp": "<%(ms)d>"}
        content = {"variations": [], "metrics": [metric]}
    listed = [{"name": name, "value": value} for name, value in properties.items()]
    return [{"user": {"keyId": "%(unit)s", "name": "%(unit)s", "customizedProperties": listed}} | content]


SPELLINGS: Final = {
    "plain": Spelling(),
    "IDs and traces": Spelling(lambda event: event | {"eventId": f"{event['event']}-%(id)s", "traceId": "%(id)s"}),
    "Unix milliseconds": Spelling(lambda event: event | {"timestamp": "<%(ms)d>"}),
    "a time with +0000": Spelling(lambda event: event | {"timestamp": "%(time).23s+0000"}),
    "snake_case": Spelling(_snake_case),
    "a further text field": Spelling(lambda event: event | {"service": "chat"}),
    "numbers as strings": Spelling(_quoted),
    "a number for a string": Spelling(lambda event: event | {"eventId": "<%(ms)d>"}),
    "a string for a list": Spelling(lambda event: event | {"segments": "web"}),
    "empty and omitted fields": Spelling(_without_defaults),
    "the served value as variation": Spelling(lambda event: event | {"variation": _SERVED}),
    "a schema ID": Spelling(prefix=_SCHEMA_ID),
    "a schema ID in a header": Spelling(headers={"__value_schema_id": "\1" + 16 * "a"}),
    "structured CloudEvents": Spelling(_cloudevent),
    "structured CloudEvents with a schema ID": Spelling(_cloudevent, _SCHEMA_ID),
    "binary CloudEvents": Spelling(headers={f"ce_{name}": text for name, text in _CLOUDEVENT.items()}),
    "FeatBit's insights": Spelling(_insight),
}

_OWN: Final[Mapping[Kind, Event]] = {
    "exposure": {
        "event": "call",
        "assignmentUnit": "user",
        "modelRoute": "%(model)s",
        "promptVersion": "p1",
        "retrievalProfile": "r1",
        "fallbackUsed": "<false>",
        "attributes": {"plan": "%(plan)s"},
    },
    "outcome": {"event": "answer", "solved": "<%(solved)s>", "cost": "<%(cost).6f>", "latencyMs": "<%(latency)d>"},
    "guardrail": {
        "event": "review",
        "guardrail": "unsafe",
        "value": "<%(is_severe)s>",
        "severity": "%(severity)s",
        "confirmed": "<%(is_severe)s>",
    },
}


def call(user: int, ms: int, chance: float, spelling: str = "plain") -> Iterator[SyntheticMessage]:
    """Yield the exposure and the outcome of a call at a time in ms; `chance`, from 0 to 1, determines its values."""
    values = _values(user, ms) | {
        "plan": ("free", "team", "enterprise")[user // 2 % 3],
        "solved": "true" if chance < 0.6 else "false",
        "cost": chance * 1e3 % 1 / 50,
        "latency": 500 + chance * 1e6 % 2_500,
    }
    for kind in ("exposure", "outcome"):
        yield _message(kind, spelling, values)


def guardrail(user: int, ms: int, severity: str) -> SyntheticMessage:
    values = _values(user, ms) | {"severity": severity, "is_severe": json.dumps(severity == "severe")}
    return _message("guardrail", "plain", values)


def _values(user: int, ms: int) -> dict[str, Any]:
    unit = f"user_{user:08}"
    return {
        "unit": unit,
        "variation": VARIATIONS[user % 2],
        "model": "ab"[user % 2],
        "ms": ms,
        "time": format_time(ms * 1_000),
        "id": f"{user}-{ms}",
    }


def _message(kind: Kind, spelling: str, values: Mapping[str, Any]) -> SyntheticMessage:
    value = SPELLINGS[spelling].prefix + (_template(kind, spelling) % values).encode()
    headers = tuple((name, (text % values).encode()) for name, text in SPELLINGS[spelling].headers.items())
    return SyntheticMessage(kind, values["unit"].encode(), value, 0, headers=headers)


@cache
def _template(kind: Kind, spelling: str) -> str:
    event = _OWN[kind] | {
        "flagKey": "chat",
        "unitId": "%(unit)s",
        "variation": "%(variation)s",
        "timestamp": "%(time)s",
    }
    return re.sub('"<|>"', "", json.dumps(SPELLINGS[spelling].change(event), separators=(",", ":")))
