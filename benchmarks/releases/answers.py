"""How each variation answers a call. This is where a scenario's truth is made.

Every effect is a factor on control's value or chance, so it is the same for a share, a sum, a count and a quantile.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from benchmarks.releases.calls import RETRY_CHANCE, Calls, Values
from benchmarks.releases.plan import Plan
from benchmarks.releases.scenario import LAST_DAY, TURN_DAY, Scenario, Situation

Mask = npt.NDArray[np.bool_]

HARMED_SEGMENT: Final = "enterprise"

_HARM: Final = 0.5
"""Factor on the solved calls of a harmed segment, or after a turn."""
_FAILING: Final = 0.15
"""Share of calls that fail on a failing route."""
_FLAKY: Final = 0.03
"""Further calls of a flaky control that fail."""
_BACKUP_SHARES: Final[Mapping[Situation | None, float]] = {"backup": 0.06, "prompt_only": 0.3}
_CHEAPER: Final = 0.5
_FAILURE_MS: Final = 50


@dataclass(frozen=True, slots=True)
class Answers:
    """The result of each call."""

    fell_back: Mask
    """To control's route."""
    used_backup: Mask
    failed: Mask
    solved: Mask
    retried: Mask
    cost: Values
    latency: Values


def answer(scenario: Scenario, plan: Plan, calls: Calls, is_candidate: Mask) -> Answers:
    """Return the results of calls. A fallback answers as control does; a failed call is unsolved, fast and free."""
    fell_back = is_candidate & (calls.fallback_draw < scenario.fallback_share)
    used_backup = calls.fallback_draw > 1 - _BACKUP_SHARES.get(scenario.situation, 0)
    on_new_route = is_candidate & ~fell_back & (~used_backup | (scenario.situation == "prompt_only"))
    factors = {name: np.where(on_new_route, factor, 1) for name, factor in _factors(scenario, plan, calls).items()}

    is_failing = on_new_route & (scenario.truth == "fails")
    failure_chance = np.where(is_failing, _FAILING, scenario.failure_share)
    failure_chance += np.where(
        calls.is_script, 1 / 3, _FLAKY * (~is_candidate & (scenario.situation == "flaky_control"))
    )
    failed = calls.failure_draw < failure_chance
    return Answers(
        fell_back=fell_back,
        used_backup=used_backup & ~fell_back,
        failed=failed,
        solved=~failed & (calls.solve_draw < calls.solve_chance * factors["solved"]),
        retried=calls.retry_draw < RETRY_CHANCE * factors["retries"],
        cost=np.where(failed, 0, calls.cost * factors["cost"]),
        latency=np.where(failed, _FAILURE_MS, calls.latency * factors["latency"]),
    )


def is_of_large_customer(calls: Calls) -> Mask:
    return np.asarray(calls.unit % 5 == 0)


def is_of_second_candidate(calls: Calls) -> Mask:
    """Return which calls go to the second candidate, if there is one and they do not go to control."""
    return np.asarray(calls.unit % 2 == 1)


def _factors(scenario: Scenario, plan: Plan, calls: Calls) -> dict[str, Values | float]:
    """Return the candidate's value of each metric, divided by control's."""
    equal = dict.fromkeys(plan.margins, 1.0)
    better = 1 + plan.gain * _gain_shape(scenario, calls)
    match scenario.truth:
        case "equal":
            return equal
        case "better" | "fails":
            return equal | {"solved": better}
        case "worse" if scenario.worse_metric == "solved":
            return equal | {"solved": 1 - scenario.harm * plan.margins["solved"], "cost": _CHEAPER}
        case "worse":
            return equal | {
                "solved": better,
                scenario.worse_metric: 1 + scenario.harm * plan.margins[scenario.worse_metric],
            }
        case "harms_segment":
            return equal | {"solved": np.where(calls.plan == HARMED_SEGMENT, _HARM, better + plan.gain)}
        case "turns_bad":
            return equal | {"solved": np.where(calls.day >= TURN_DAY, _HARM, better + plan.gain)}


def _gain_shape(scenario: Scenario, calls: Calls) -> Values | float:
    """Return the multiple of the gain that each call gets. It is about 1 on average, and never negative."""
    if scenario.situation == "one_customer":
        return np.where(is_of_large_customer(calls), 5.0, 0.0)
    if scenario.situation == "second_candidate":
        return np.where(is_of_second_candidate(calls), 0.5, 1.0)
    match scenario.gain_shape:
        case "constant":
            return 1.0
        case "fading":
            return 1.5 - calls.day / LAST_DAY
        case "by_segment":
            return np.where(calls.region == "asia", 0, 1.5)
