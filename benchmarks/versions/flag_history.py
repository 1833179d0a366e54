"""Two months of one flag: a win, a loss, long pauses, a late deploy, faults in the events, and an outage.

Days are counted from now, so they are negative. The flag is released either by a plan or by hand.
"""
# ruff: noqa: S311 - simulated traffic

import json
import random
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from contracts.releases.plan import StepKind
from operations.publishing import SyntheticMessage

FLAG: Final = "answer"
DAY_S: Final = 86_400


class Change(NamedTuple):
    """The candidate's share from a day on."""

    day: float
    kind: StepKind
    share: float


class Release(NamedTuple):
    """An experiment, with the models of its variations. The candidate comes last."""

    key: str
    models: Mapping[str, str]
    changes: Sequence[Change]

    @property
    def control(self) -> str:
        return [*self.models][-2]

    @property
    def candidate(self) -> str:
        return [*self.models][-1]


WIN: Final = Release(
    "first",
    {"v1": "old", "v2": "better"},
    [Change(-62, "canary", 0.1), Change(-61, "ab", 0.5), Change(-54, "expand", 1), Change(-52, "finish", 1)],
)
LOSS: Final = Release(
    "second",
    {"v1": "old", "v2": "better", "v3": "worse"},
    [Change(-42, "canary", 0.1), Change(-41, "ab", 0.5), Change(-34, "stop", 0), Change(-33, "finish", 0)],
)
RUNNING: Final = Release(
    "third",
    {"v1": "old", "v2": "better", "v3": "best"},
    [Change(-13, "canary", 0.1), Change(-12, "ab", 0.5)],
)
RELEASES: Final = (WIN, LOSS, RUNNING)

_SOLVES: Final = {"old": 0.5, "better": 0.65, "worse": 0.45, "best": 0.8}
_LATE_DEPLOY: Final = (-13, -9)
"""On these days, `v3` still runs the loser."""
_PAUSE: Final = (-38, -37)
"""On this day, the second test's candidate gets nobody."""
_PROVIDER_OUTAGE: Final = (-20, -19.8)
_WRONG_CLOCK: Final = (-4, -3)
"""On this day, tasks are dated five hours early."""
_OUTAGE_S: Final = 900
_USERS_PER_DAY: Final = 200
_REGULAR_USERS: Final = 300

_STATES: Final = {"canary": "canary", "ab": "ab", "expand": "decision", "stop": "decision", "finish": "cleanup"}
_CALL: Final = {"event": "ai_model_call", "aggregate": "mean", "goal": "decrease", "window": "1d", "margin": "20%"}
_TASK: Final = {"event": "task_done", "field": "solved", "kind": "mean", "aggregate": "mean", "goal": "increase"}
_EXPERIMENT: Final = {
    "owner": "support",
    "attributes": ["plan"],
    "metrics": {
        "solved": _TASK | {"window": "7d", "minimumWindow": "1d"},
        "solved_at_first": _TASK | {"window": "1d"},
        "latency": _CALL | {"field": "latencyMs", "kind": "quantile", "quantile": 0.95},
        "cost": _CALL | {"field": "estimatedCost", "kind": "mean"},
    },
    "factWindow": "1d",
    "primaryMetric": "solved",
    "guardrailMetrics": ["latency", "cost"],
    "rollbackWhen": {
        "severe": {"guardrails": ["unsafe_answer"], "confirmed": True},
        "gross_harm": {"unusable": True, "latencyFactor": 3, "costFactor": 3},
        "unanswered_requests": {"failed": True, "cancelled": True, "above": 0.05, "window": "15m", "minimumUnits": 50},
        "worse_than_control": {"metric": "solved_at_first", "worseBy": "10%"},
    },
}


@dataclass(frozen=True, slots=True)
class FlagHistory:
    """The flag files and the events of the two months before `now`, in seconds since the epoch."""

    now: int
    has_plan: bool

    def time_of(self, day: float) -> str:
        return _iso(self.now + day * DAY_S)

    def flag_file(self, release: Release, until: float) -> str:
        """Return the release's file as it is before a day. JSON is YAML too."""
        roles = (release.control, release.candidate)
        flag = {"key": FLAG, "type": "string", "variations": release.models, "assignment": {"unit": "user"}}
        flag["rollback"] = {"defaultVariation": release.control}
        if retired := [name for name in release.models if name not in roles]:
            flag["retired"] = retired

        experiment = _EXPERIMENT | {"key": release.key, "control": release.control}
        experiment["allocation"] = dict.fromkeys(roles, 0.5)
        if self.has_plan:
            experiment["release"] = {"canary": "10%", "test": "14d" if release is RUNNING else "7d"}
        else:
            changes = [change for change in release.changes if change.day < until]
            experiment["states"] = [{"state": _STATES[kind], "from": self.time_of(day)} for day, kind, _ in changes]
        return json.dumps({"flag": flag, "experiment": experiment}, indent=2)

    def traffic(self, release: Release, since: int, until: int) -> Iterator[SyntheticMessage]:
        """Yield the events of whole days. A tenth of the visits are those of regular users."""
        for day in range(since, until):
            draw = random.Random(day)
            for number in range(_USERS_PER_DAY):
                is_regular = draw.random() < 0.1
                user = f"regular_{draw.randrange(_REGULAR_USERS)}" if is_regular else f"user_{-day}_{number}"
                yield from self._visit(draw, release, user, day + (number + 0.5) / (_USERS_PER_DAY + 5))

    def outage(self) -> Iterator[SyntheticMessage]:
        """Yield a busy last 15 minutes, in which the candidate fails. They end with a severe issue and a typo."""
        draw = random.Random(0)
        for second in range(-_OUTAGE_S, -10, 2):
            variation = draw.choice([RUNNING.control, RUNNING.candidate])
            request = _Request(f"late_{-second}", variation, RUNNING.models[variation], self.now + second)
            yield from request.failure() if variation == RUNNING.candidate else request.answer(draw)

        request = _Request("ada", RUNNING.candidate, RUNNING.models[RUNNING.candidate], self.now - 10)
        yield from request.answer(draw)
        issue = {"guardrail": "unsafe_answer", "value": 1, "severity": "severe", "confirmed": True}
        yield request.message("guardrail", 2, event="checked", **issue)
        yield request.message("outcome", 3, event="task_done", solved=True, variation="w3")

    def _visit(self, draw: random.Random, release: Release, user: str, day: float) -> Iterator[SyntheticMessage]:
        share = [change.share for change in release.changes if change.day <= day][-1] * (not _is_in(_PAUSE, day))
        is_candidate = random.Random(f"{release.key} {user}").random() < share
        variation = release.candidate if is_candidate else release.control
        model = (LOSS if _is_in(_LATE_DEPLOY, day) else release).models[variation]
        request = _Request(user, variation, model, self.now + day * DAY_S)
        if _is_in(_PROVIDER_OUTAGE, day):
            yield from request.failure()
            return

        yield from request.answer(draw)
        task = {"event": "task_done", "solved": draw.random() < _SOLVES[model]}
        if _is_in(_WRONG_CLOCK, day):
            task["timestamp"] = _iso(request.second + 3 - 5 * 3_600)
        yield request.message("outcome", 3, **task)


class _Request(NamedTuple):
    user: str
    variation: str
    model: str
    second: float

    def answer(self, draw: random.Random) -> Iterator[SyntheticMessage]:
        yield self._exposure()
        size = draw.lognormvariate(0, 0.15)
        usage = {"latencyMs": round(800 * size), "estimatedCost": round(0.003 * size, 6), "modelCalls": 1}
        usage |= dict.fromkeys(["refused", "filtered", "truncated", "empty"], False)
        yield self.message("outcome", 1, event="ai_model_call", **usage)

    def failure(self) -> Iterator[SyntheticMessage]:
        yield self._exposure(failed=True)

    def message(self, kind: str, delay_s: float, **fields: Any) -> SyntheticMessage:
        second = self.second + delay_s
        event = {"flagKey": FLAG, "unitId": self.user, "variation": self.variation, "timestamp": _iso(second)}
        return SyntheticMessage(kind, self.user.encode(), json.dumps(event | fields).encode(), int(second * 1_000))

    def _exposure(self, **fields: Any) -> SyntheticMessage:
        plan = random.Random(self.user).choice(["free", "free", "team"])
        route = {"assignmentUnit": "user", "modelRoute": self.model, "fallbackUsed": False}
        return self.message("exposure", 0, event="answered", attributes={"plan": plan}, **route, **fields)


def _is_in(days: tuple[float, float], day: float) -> bool:
    return days[0] <= day < days[1]


def _iso(second: float) -> str:
    return datetime.fromtimestamp(second, UTC).isoformat(timespec="seconds")
