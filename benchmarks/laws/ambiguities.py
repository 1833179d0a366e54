"""What a service may do that allows two readings. Unlike a habit, it differs between the variations.

With each, a better candidate wins under only one of the readings.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Final, NamedTuple

from benchmarks.laws.habits import DAY, MODELS, Call, FollowUp, Request


class Ambiguity(NamedTuple):
    """A change of requests, and the question that the readout must ask about it."""

    question: str
    change: Callable[[Request, str, Random], None]
    """Takes a request and its variation."""
    proposals: tuple[str | None, str | None]
    """What the readout proposes after yes, and after no; None if that answer needs other events from the service."""
    guardrail: dict[str, Any] | None = None
    """The metric that reads its events."""
    experiment: dict[str, Any] | None = None
    """Further fields of the experiment."""


def _partial_bills(request: Request, variation: str, _: Random) -> None:
    """Make the candidate dearer, and let a gateway log a part of each of control's calls again."""
    cost = request.answer.outcome.get("estimatedCost", 0)
    if cost and variation == "candidate":
        request.answer.outcome["estimatedCost"] = 1.8 * cost
    elif cost:
        bill = {"event": "ai_model_call", "estimatedCost": 0.8 * cost, "outputTokens": 150}
        request.follow_ups.append(FollowUp("outcome", 1, bill | dict.fromkeys(["flagKey", "variation"])))


def _titles(request: Request, _variation: str, _: Random) -> None:
    if request.solved is not None:
        request.calls.append(Call({"modelRoute": MODELS["control"]}, {"latencyMs": 50, "estimatedCost": 1e-5}))


def _low_scores(request: Request, variation: str, _: Random) -> None:
    is_unfaithful = variation == "candidate" and request.user_number % 10 == 0
    score = {"value": 0.2, "severity": "severe"} if is_unfaithful else {"value": 0.9, "severity": "info"}
    request.follow_ups.append(FollowUp("guardrail", 1, {"event": "judged", "guardrail": "faithfulness", **score}))


def _stars(request: Request, variation: str, luck: Random) -> None:
    stars = luck.choice([1, 2, 3] if variation == "candidate" else [3, 4, 5])
    request.follow_ups.append(FollowUp("outcome", 9, {"event": "rated", "liked": stars}))


def _more_waits(request: Request, variation: str, luck: Random) -> None:
    if variation == "candidate" or request.user_number % 20 < 3:
        request.follow_ups.append(FollowUp("outcome", 9, {"event": "waited", "minutes": luck.uniform(3, 15)}))


def _survey_of_all_features(request: Request, variation: str, luck: Random) -> None:
    """Let the candidate help less, and a survey also ask about nine requests of features without a flag."""
    answer = {"event": "surveyed", **dict.fromkeys(["flagKey", "variation"])}
    helped = luck.random() < (0.5 if variation == "candidate" else 0.8)
    request.follow_ups.append(FollowUp("outcome", 9, answer | {"helped": helped}))
    for feature in range(9):
        other = {"helped": luck.random() < 0.8, "userRequestId": f"feature {feature} at {request.began}"}
        request.follow_ups.append(FollowUp("outcome", 9, answer | other))


def _tickets_without_a_unit(request: Request, variation: str, _: Random) -> None:
    ticket = {"event": "escalated", **dict.fromkeys(["flagKey", "variation"])}
    if request.user_number % 10 == 0:
        request.follow_ups.append(FollowUp("outcome", 9, ticket))
    elif request.user_number % 10 == 5 and variation == "candidate":
        request.follow_ups.append(FollowUp("outcome", 9, ticket | {"unitId": None}))


def _bot(request: Request, variation: str, _: Random) -> None:
    if variation == "candidate" and request.user_number in {7, 8} and "estimatedCost" in request.answer.outcome:
        request.answer.outcome["estimatedCost"] *= 60


def _test_account(request: Request, variation: str, luck: Random) -> None:
    """Let one large customer have all of the gain."""
    is_tester = request.user_number % 6 == 0
    request.solved = variation == "candidate" if is_tester else luck.uniform(0, 2) < 1
    for call in request.calls:
        call.exposure["attributes"] = {"customer_id": "q&a: 1" if is_tester else f"firm {request.user_number}"}


def _outage(request: Request, variation: str, luck: Random) -> None:
    """Let an outage of control cause all of the gain."""
    request.solved = luck.uniform(0, 1.25) < 1
    if variation == "control" and 6 * DAY < request.began < 8 * DAY:
        request.end_unanswered("failed")
        request.solved = False


def _unhappy_users_leave(request: Request, variation: str, _: Random) -> None:
    is_unhappy = request.user_number % 2
    score = (2 if is_unhappy else 5) * (0.85 if variation == "candidate" else 1)
    request.follow_ups.append(FollowUp("outcome", 9, {"event": "scored", "score": score}))
    if variation == "candidate" and is_unhappy and not request.is_first:
        request.copies = 0


def _shared_event_ids(request: Request, variation: str, _: Random) -> None:
    for number in range(2 if variation == "candidate" else 1):
        fee = {"event": "charged", "eventId": f"fee at {request.began}", "amount": 5 + number}
        request.follow_ups.append(FollowUp("outcome", 9 + number, fee))


def _unequal_history(request: Request, variation: str, luck: Random) -> None:
    if request.is_first:
        amount = luck.uniform(10, 30)
        earlier = {"event": "paid", "amount": amount * (1.3 if variation == "candidate" else 1)}
        earlier |= dict.fromkeys(["flagKey", "variation"])
        request.follow_ups.append(FollowUp("outcome", -request.began - 3 * DAY, earlier))
        request.follow_ups.append(FollowUp("outcome", 9, {"event": "paid", "amount": amount}))


_SCORE: Final = {"event": "scored", "field": "score", "kind": "mean", "aggregate": "each", "goal": "increase"}
_SUM: Final = {"field": "amount", "kind": "mean", "aggregate": "sum", "margin": "8%"}
_HELPED: Final = {"event": "surveyed", "field": "helped", "kind": "mean", "aggregate": "mean", "goal": "increase"}
_LIKED: Final = {"event": "rated", "field": "liked", "kind": "proportion", "aggregate": "last", "goal": "increase"}
_WAIT: Final = {"event": "waited", "field": "minutes", "kind": "quantile", "quantile": 0.9, "aggregate": "sum"}
_ESCALATED: Final = {"event": "escalated", "kind": "proportion", "aggregate": "happened", "goal": "decrease"}

AMBIGUITIES: Final = {
    "bills": Ambiguity("Does your gateway repeat calls, and log no others?", _partial_bills, ("pause", "expand")),
    "titles": Ambiguity("Is that model only a helper, as for a title?", _titles, ("expand", None)),
    "low_scores": Ambiguity("Are values under 0.5 findings?", _low_scores, ("pause", "expand")),
    "stars": Ambiguity("Are these ratings?", _stars, ("pause", "expand"), _LIKED | {"margin": "10%"}),
    "waits": Ambiguity(
        "Does no event mean 0?", _more_waits, ("pause", "expand"), _WAIT | {"goal": "decrease", "margin": "30%"}
    ),
    "guests": Ambiguity("Are they guests'?", _tickets_without_a_unit, ("expand", None), _ESCALATED | {"margin": 0.08}),
    "bots": Ambiguity("Are they bots or tests?", _bot, ("expand", "continue")),
    "test_account": Ambiguity("Is it a bot or a test?", _test_account, ("continue", "expand")),
    "outage": Ambiguity("Should that time be left out?", _outage, ("continue", "expand")),
    "attrition": Ambiguity(
        "Should the units that have left keep their weight?",
        _unhappy_users_leave,
        ("pause", "expand"),
        _SCORE | {"window": "28d", "minimumWindow": "1h"},
        {"fewerVisits": "intended"},
    ),
    "event_ids": Ambiguity(
        "Are they corrections?", _shared_event_ids, (None, None), _SUM | {"event": "charged", "goal": "decrease"}
    ),
    "history": Ambiguity(
        "Were the variations assigned at random?",
        _unequal_history,
        ("expand", None),
        _SUM | {"event": "paid", "goal": "increase"},
    ),
    "survey": Ambiguity(
        "Is each event only about its own request?",
        _survey_of_all_features,
        ("pause", "expand"),
        _HELPED | {"margin": "12%"},
    ),
}
