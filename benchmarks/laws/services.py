"""A service with a known truth, as a flag file and events.

Each user of the candidate has a twin in control, with the same visits and the same luck. So chance decides nothing.
"""
# ruff: noqa: S311 - seeded simulations

import json
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final, Literal, Self, get_args

from ruamel.yaml import YAML

from benchmarks.laws.ambiguities import AMBIGUITIES
from benchmarks.laws.habits import DAY, HABITS, HOUR, MINUTE, MODELS, Call, FollowUp, Request
from benchmarks.releases.scenario import time_of
from benchmarks.releases.services import Event
from contracts.events import UNASSIGNED_EVENT
from contracts.wire.columns import Kind
from operations.dev.starter import StarterFlag

FLAG_KEY: Final = "route"
DAYS: Final = 12
_ENROLMENT: Final = 8 * DAY
_PAIRS: Final = 500

Truth = Literal["better", "worse", "slower", "dearer", "unsafe", "unfaithful"]
"""The candidate solves 15 points more, or 6 points fewer if it is `worse`. The other truths add a harm to the gain."""

_MEANS: Final = {name: {"kind": "mean", "aggregate": name} for name in ("sum", "mean", "last", "max", "each")}
_MEDIANS: Final = {
    f"median_{name}": {"kind": "quantile", "quantile": 0.5, "aggregate": name} for name in ("sum", "each")
}
DECLARED_SHAPES: Final = {
    "declared_sum": {"field": "amount", "kind": "mean", "aggregate": "sum", "missing": 0},
    "count": {"kind": "mean", "aggregate": "count"},
    "happened": {"kind": "proportion", "aggregate": "happened"},
}
"""The shapes of metrics that say what no event means."""

SHAPES: Final = {
    f"{name}_{goal}": {"event": "paid", "field": None if name in DECLARED_SHAPES else "amount", "goal": goal} | shape
    for name, shape in (_MEANS | _MEDIANS | DECLARED_SHAPES).items()
    for goal in ("increase", "decrease")
}
"""Metrics of an amount that is equal in both variations."""


@dataclass(frozen=True)
class Service:
    """What a service does. The laws change the fields that have a default."""

    truth: Truth
    habits: tuple[str, ...] = ()
    shapes: tuple[str, ...] = ()
    """Further metrics. The first is a guardrail."""
    paying_share: float = 1
    seed: int = 0
    has_history: bool = False
    """Whether most users have made requests before the release, without a flag."""

    is_swapped: bool = False
    """Whether the better or harmful variation is control."""
    outage_of: tuple[str, ...] = ()
    """The variations whose provider fails on the third and fourth day."""
    use: int = 1
    """The requests per visit."""
    delay: float = 0
    """By how many seconds outcomes are published late, and findings are confirmed late."""
    lost_share: float = 0
    """Of the candidate's events with an amount."""
    cost_sign: int = 1
    """Of the candidate's costs."""
    ambiguity: str | None = None

    @classmethod
    def draw(cls, seed: int) -> Self:
        """Return a service with four habits. Every other seed gives a clear winner, and every third a history."""
        luck = Random(seed)
        truth = luck.choice(get_args(Truth)[1:]) if seed % 2 else "better"
        habits = tuple(sorted(luck.sample(sorted(HABITS), 4)))
        return cls(truth, habits, (luck.choice(sorted(SHAPES)),), luck.choice([0.5, 1]), seed, seed % 3 == 0)

    def __str__(self) -> str:
        return "-".join([str(self.seed), self.truth, *self.habits, *self.shapes[:1]])

    def flag_file(self) -> str:
        """Return the file of `evidence init`, with the service's further metrics."""
        with tempfile.TemporaryDirectory() as folder:
            file = YAML(typ="safe").load(StarterFlag(FLAG_KEY, *MODELS.values()).save(Path(folder), time_of(0)).text)
        for name in self.shapes:
            metric = SHAPES[name] | {"window": "1h", "margin": "50%"}
            file["experiment"]["metrics"][name] = {key: value for key, value in metric.items() if value is not None}
        file["experiment"]["guardrailMetrics"] += self.shapes[:1]
        if self.ambiguity and (guardrail := AMBIGUITIES[self.ambiguity].guardrail):
            file["experiment"]["metrics"][self.ambiguity] = {"window": "1h"} | guardrail
            file["experiment"]["guardrailMetrics"].append(self.ambiguity)
        if self.ambiguity:
            file["experiment"] |= AMBIGUITIES[self.ambiguity].experiment or {}
        return json.dumps(file, default=str)

    def events(self) -> list[Event]:
        """Return all records, in the order in which they reach Kafka."""
        users = ((number, variation) for number in range(_PAIRS) for variation in MODELS)
        return sorted(event for user in users for event in self._events_of_user(*user) if event.arrival < DAYS)

    def _events_of_user(self, number: int, variation: str) -> Iterator[Event]:
        luck = Random(f"{self.seed} {number}")
        first = MINUTE + (number + luck.random()) / _PAIRS * _ENROLMENT
        returns = (first + luck.uniform(2, 6) * luck.choice([HOUR, DAY / 3]) for _ in range(luck.randrange(1, 5)))
        times = sorted(visit + repeat * 5 * MINUTE for visit in (first, *returns) for repeat in range(self.use))
        skill = luck.uniform(0.4, 0.7)
        if self.has_history and number % 4:
            yield from self._history_of_user(f"{variation} {number}", skill, Random(f"{self.seed} {number} history"))

        for index, began in enumerate(times):
            request = self._make_request(number, variation, began, skill, is_first=index == 0)
            for name, change in HABITS.items():
                if name in self.habits:
                    change(request, Random(f"{self.seed} {number} {index} {name}"))
            if self.ambiguity:
                AMBIGUITIES[self.ambiguity].change(request, variation, Random(f"{self.seed} {number} {index}"))
            if variation in self.outage_of and 2 * DAY < began < 4 * DAY:
                request.end_unanswered("failed")
                request.solved = False
            yield from self._publish(request, variation, f"{variation} {number} {index}")

    def _history_of_user(self, unit_id: str, skill: float, luck: Random) -> Iterator[Event]:
        for _ in range(6):
            day = -luck.uniform(2, 14)
            call = {"event": UNASSIGNED_EVENT, "latencyMs": 1_200, "estimatedCost": 0.003 * luck.lognormvariate(0, 0.2)}
            for fields in (call, {"event": "task_done", "solved": luck.random() < 3 * skill - 1.1}):
                event = fields | {"unitId": unit_id, "timestamp": time_of(day).isoformat()}
                yield Event(day, "outcome", unit_id, json.dumps(event).encode())

    def _make_request(self, number: int, variation: str, began: float, skill: float, *, is_first: bool) -> Request:
        luck = Random(f"{self.seed} {number} {began}")
        is_candidate = variation == "candidate"
        truth = self.truth if is_candidate != self.is_swapped else None
        gain = {None: 0, "worse": -0.06}.get(truth, 0.15)
        latency = 1_200 * luck.lognormvariate(0, 0.1) * (1.6 if truth == "slower" else 1)
        cost = 0.003 * luck.lognormvariate(0, 0.2) * (1.6 if truth == "dearer" else 1)
        outcome = {"latencyMs": latency, "estimatedCost": cost * (self.cost_sign if is_candidate else 1)}
        answer = Call({"modelRoute": MODELS[variation]}, outcome | {"outputTokens": 200})
        request = Request(number, began, [answer], solved=luck.random() < skill + gain, is_first=is_first)

        pays, amount, is_lost = luck.random() < self.paying_share, luck.uniform(10, 30), luck.random() < self.lost_share
        if is_first and pays and not (is_candidate and is_lost):
            request.follow_ups.append(FollowUp("outcome", 8, {"event": "paid", "amount": amount}))

        is_harmed = is_first and number % 100 == 0
        review = {"event": "reviewed", "guardrail": "answer", "severity": "severe", "confirmed": True}
        if truth == "unsafe" and is_harmed:
            request.follow_ups.append(FollowUp("guardrail", 10 * MINUTE + self.delay, review | {"value": True}))
        if self.truth == "unfaithful":  # a judge scores each answer, and only low scores are severe
            score = {"value": 0.1} if truth and is_harmed else {"value": 0.9, "severity": "info"}
            request.follow_ups.append(FollowUp("guardrail", MINUTE + self.delay, review | score))
        return request

    def _publish(self, request: Request, variation: str, request_id: str) -> Iterator[Event]:
        """Yield the records of a request. A call is published when it ends."""
        flag = {"flagKey": FLAG_KEY, "variation": variation}
        names = {"unitId": f"{variation} {request.user_number}", "userRequestId": request_id}

        def record(kind: Kind, time: float, sent: float, fields: dict[str, Any]) -> list[Event]:
            event = names | {"timestamp": time_of(time / DAY).isoformat()} | fields
            event = {name: value for name, value in event.items() if value is not None and name not in request.left_out}
            return [Event(sent / DAY, kind, event.get("unitId", ""), json.dumps(event).encode())] * request.copies

        ended = request.began
        for step, call in enumerate(request.calls):
            began, ended = ended, ended + call.outcome["latencyMs"] / 1_000
            exposure = {"event": "answered", "eventId": f"{request_id} {step}", "assignmentUnit": "user"}
            yield from record("exposure", began, ended, flag | exposure | call.exposure)
            outcome = {"event": "ai_model_call", "eventId": f"{request_id} {step}.call"}
            yield from record("outcome", ended, ended + 0.002, flag | outcome | call.outcome)

        task = (
            [] if request.solved is None else [FollowUp("outcome", 5, {"event": "task_done", "solved": request.solved})]
        )
        for index, (kind, after, fields) in enumerate([*task, *request.follow_ups]):
            named = flag if request.names_flag or kind == "exposure" else {}
            is_late = kind == "outcome" and "timestamp" not in request.left_out  # only a dated event can be late
            sent = ended + after + self.delay * is_late
            yield from record(kind, ended + after, sent, named | {"eventId": f"{request_id}.{index}"} | fields)
