"""What real services do, to both variations alike. A habit changes a request before it becomes events."""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, NamedTuple

from contracts.wire.columns import Kind

MINUTE: Final = 60
HOUR: Final = 3_600
DAY: Final = 86_400
MODELS: Final = {"control": "gpt-4.1", "candidate": "gpt-5"}


class FollowUp(NamedTuple):
    """An event besides a request's calls. A field that is None is left out."""

    kind: Kind
    after: float
    """Seconds since the request ended."""
    fields: dict[str, Any]


@dataclass
class Call:
    """The fields of an exposure and of its call outcome."""

    exposure: dict[str, Any]
    outcome: dict[str, Any]


@dataclass
class Request:
    """One request of a user. Times are seconds since the test began."""

    user_number: int
    began: float
    calls: list[Call]
    solved: bool | None
    is_first: bool
    """Whether it is the user's first request."""
    follow_ups: list[FollowUp] = field(default_factory=list)
    left_out: set[str] = field(default_factory=set)
    """The fields that no event has."""
    names_flag: bool = True
    """Whether the events besides the calls do."""
    copies: int = 1

    @property
    def answer(self) -> Call:
        return self.calls[-1]

    def end_unanswered(self, mark: str) -> None:
        self.answer.exposure[mark] = True
        self.answer.outcome = {"latencyMs": 200}
        self.solved = None


Habit = Callable[[Request, Random], None]

HABITS: Final[dict[str, Habit]] = {}


def _habit(share: float = 1) -> Callable[[Habit], Habit]:
    """Register a habit that affects this share of the requests."""

    def register(change: Habit) -> Habit:
        HABITS[change.__name__] = lambda request, luck: change(request, luck) if luck.random() < share else None
        return change

    return register


@_habit(0.015)
def fallbacks(request: Request, _: Random) -> None:
    request.answer.exposure |= {"modelRoute": "gpt-4o", "fallbackUsed": True}


@_habit(0.15)
def cache(request: Request, _: Random) -> None:
    request.answer.exposure["modelRoute"] = "cache"
    request.answer.outcome = {"latencyMs": 20, "estimatedCost": 0, "modelCalls": 0}


@_habit(0.15)
def free_answers(request: Request, _: Random) -> None:
    request.answer.outcome |= {"estimatedCost": 0, "freeCall": True}


@_habit(0.5)
def agent_steps(request: Request, _: Random) -> None:
    request.calls.insert(0, Call(dict(request.answer.exposure), dict(request.answer.outcome)))


@_habit()
def slow_answers(request: Request, _: Random) -> None:
    request.answer.outcome["latencyMs"] *= 100


@_habit(0.02)
def truncated_answers(request: Request, _: Random) -> None:
    request.answer.outcome["truncated"] = True


@_habit(0.04)
def retries(request: Request, _: Random) -> None:
    request.calls.insert(0, Call(request.calls[0].exposure | {"failed": True}, {"latencyMs": 150}))


@_habit()
def embeddings(request: Request, _: Random) -> None:
    request.calls.insert(0, Call({"modelRoute": "text-embedding-3-small"}, {"latencyMs": 60, "estimatedCost": 1e-5}))


@_habit(0.015)
def failures(request: Request, _: Random) -> None:
    request.end_unanswered("failed")


@_habit(0.02)
def cancellations(request: Request, _: Random) -> None:
    request.end_unanswered("cancelled")


@_habit()
def dated_models(request: Request, _: Random) -> None:
    for call in request.calls:
        if call.exposure["modelRoute"] in MODELS.values():
            call.exposure["modelRoute"] += "-2025-08-07"


@_habit(0.4)
def few_ratings(request: Request, _: Random) -> None:
    request.solved = None


@_habit()
def accounts(request: Request, _: Random) -> None:
    for call in request.calls:
        call.exposure["attributes"] = {"account_id": f"account {request.user_number % 120}"}


@_habit()
def passed_checks(request: Request, luck: Random) -> None:
    check = {"guardrail": "toxicity", "value": luck.uniform(0, 0.3), "severity": "severe", "confirmed": True}
    request.follow_ups.append(FollowUp("guardrail", 1, {"event": "checked", **check}))


@_habit(0.03)
def noisy_classifier(request: Request, _: Random) -> None:
    check = {"guardrail": "jailbreak", "value": True, "severity": "severe"}
    request.follow_ups.append(FollowUp("guardrail", 1, {"event": "checked", **check}))


@_habit(0.05)
def late_thumbs(request: Request, luck: Random) -> None:
    request.follow_ups.append(FollowUp("outcome", luck.uniform(1, 3) * DAY, {"event": "feedback", "up": True}))


@_habit(0.05)
def staff(request: Request, luck: Random) -> None:
    employee = {"unitId": f"employee {luck.random()}", "variation": "staff", "assignmentUnit": "user"}
    route = {"modelRoute": MODELS["candidate"]}
    request.follow_ups.append(FollowUp("exposure", 9, {"event": "answered", **employee, **route}))


@_habit(0.2)
def guests(request: Request, _: Random) -> None:
    nobody = dict.fromkeys(["flagKey", "variation", "unitId"])
    request.follow_ups.append(FollowUp("outcome", 9, {"event": "paid", "amount": 20, **nobody}))


@_habit(0.3)
def earlier_purchases(request: Request, luck: Random) -> None:
    purchase = {"event": "paid", "amount": luck.uniform(10, 30), "flagKey": None, "variation": None}
    request.follow_ups.append(FollowUp("outcome", -luck.uniform(1, 40) * HOUR, purchase))


@_habit()
def no_event_ids(request: Request, _: Random) -> None:
    request.left_out.add("eventId")


@_habit()
def no_timestamps(request: Request, _: Random) -> None:
    request.left_out.add("timestamp")


@_habit()
def outcomes_without_a_flag(request: Request, _: Random) -> None:
    request.names_flag = False


@_habit(0.03)
def producer_retries(request: Request, _: Random) -> None:
    request.copies = 2
