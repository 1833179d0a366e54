"""What a service may do that allows two readings. Unlike a habit, it differs between the variations.

Under the stated rules, each leaves a better candidate with a good verdict. Under its second reading, it does not.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Final, NamedTuple

from benchmarks.laws.habits import MODELS, Call, FollowUp, Request


class Ambiguity(NamedTuple):
    """A change of requests, and the question that the readout must ask about it."""

    question: str
    change: Callable[[Request, str, Random], None]
    """Takes a request and its variation."""
    guardrail: dict[str, Any] | None = None
    """The metric that reads its events."""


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


def _tickets_without_a_unit(request: Request, variation: str, _: Random) -> None:
    ticket = {"event": "escalated", **dict.fromkeys(["flagKey", "variation"])}
    if request.user_number % 10 == 0:
        request.follow_ups.append(FollowUp("outcome", 9, ticket))
    elif request.user_number % 10 == 5 and variation == "candidate":
        request.follow_ups.append(FollowUp("outcome", 9, ticket | {"unitId": None}))


_LIKED: Final = {"event": "rated", "field": "liked", "kind": "proportion", "aggregate": "last", "goal": "increase"}
_WAIT: Final = {"event": "waited", "field": "minutes", "kind": "quantile", "quantile": 0.9, "aggregate": "sum"}
_ESCALATED: Final = {"event": "escalated", "kind": "proportion", "aggregate": "happened", "goal": "decrease"}

AMBIGUITIES: Final = {
    "bills": Ambiguity("Does your gateway repeat calls, and log no others?", _partial_bills),
    "titles": Ambiguity("Is that model only a helper, as for a title?", _titles),
    "low_scores": Ambiguity("Are values under 0.5 findings?", _low_scores),
    "stars": Ambiguity("Are these ratings?", _stars, _LIKED | {"margin": "10%"}),
    "waits": Ambiguity("Does no event mean 0?", _more_waits, _WAIT | {"goal": "decrease", "margin": "30%"}),
    "guests": Ambiguity("Are they guests'?", _tickets_without_a_unit, _ESCALATED | {"margin": 0.08}),
}
