"""What the flag service does, and the flag file that describes it."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from benchmarks.releases.plan import Plan
from benchmarks.releases.scenario import DECISION_DAY, HOTFIX_DAY, Scenario, Situation, time_of
from contracts.flag_files.fields import State

FLAG_KEY: Final = "answer_model"


class Route(NamedTuple):
    """What the flag file names for a variation, and which model answers."""

    planned: str
    answers: str
    prompt: str = "v1"
    models: tuple[str, ...] = ()
    effort: str | None = None

    @property
    def fields(self) -> dict[str, Any]:
        """What the flag file and exposures both say."""
        fields = {"promptVersion": self.prompt, "retrievalProfile": "baseline"}
        return fields | {"settings": {"effort": self.effort}} if self.effort else fields


_USUAL: Final = {"control": Route("model_a", "model_a"), "candidate": Route("model_b", "model_b")}
_ROUTES: Final[Mapping[Situation | None, Mapping[str, Route]]] = {
    "prompt_only": _USUAL | {"candidate": Route("model_a", "model_a", "v2")},
    "two_providers": {"control": Route("openai/model", "model"), "candidate": Route("azure/model", "model")},
    "alias": {
        "control": Route("model-2025-01-01", "model-2025-01-01"),
        "candidate": Route("model", "model-2026-01-01"),
    },
    "second_candidate": _USUAL | {"second": Route("model_c", "model_c")},
    "new_cache": _USUAL | {"candidate": Route("model_b", "model_b", models=("cache",))},
    "never_ran": _USUAL | {"candidate": Route("model_b", "model_a", models=("model_b", "model_a"))},
    "effort": {"control": Route("model", "model", effort="low"), "candidate": Route("model", "model", effort="high")},
}


@dataclass(frozen=True, slots=True)
class Rollout:
    """Who gets the candidate, from a time on."""

    since: float
    state: State
    share: float
    """The candidate's share: of employees in `internal`, otherwise of all other units."""
    excluded: tuple[str, ...] = ()
    """Segments that always get control."""


def routes_of(scenario: Scenario, day: float = 0) -> Mapping[str, Route]:
    if scenario.situation == "hotfix" and day >= HOTFIX_DAY:
        return {name: route._replace(prompt="v1.1") for name, route in _USUAL.items()}
    return _ROUTES.get(scenario.situation, _USUAL)


def flag_file(
    scenario: Scenario, plan: Plan, rollout: Rollout, states: Sequence[tuple[float, State]], day: float
) -> str:
    """Return the text of the flag file as of a day; `states` has the day on which each begins."""
    routes = {
        variation: {"modelRoute": route.planned, "models": route.models, **route.fields}
        for variation, route in routes_of(scenario, day).items()
    }
    flag = {
        "key": FLAG_KEY,
        "type": "json",
        "variations": routes,
        "assignment": {"unit": f"{scenario.unit}_id", "exclusions": [*rollout.excluded]},
    }
    metrics = metrics_of(scenario, plan)
    experiment = {
        "key": f"{FLAG_KEY}_test",
        "owner": "support",
        "decisionDate": time_of(DECISION_DAY).date().isoformat(),
        "states": [{"state": state, "from": time_of(since).isoformat()} for since, state in states],
        "minimumUnits": 50 if scenario.situation == "accounts" else 300,
        "attributes": ["plan", "region", *(["customer_id"] if scenario.has_customers else [])],
        "metrics": metrics,
        "primaryMetric": "solved",
        "guardrailMetrics": [name for name in metrics if name != "solved"],
    }
    if scenario.minimum_days:
        experiment["minimumDays"] = scenario.minimum_days
    if scenario.has_allocation:
        share = 0.5 if scenario.editing == "never" else rollout.share
        candidates = [name for name in routes if name != "control"]
        experiment["allocation"] = {"control": round(1 - share, 2)} | dict.fromkeys(candidates, share / len(candidates))
    return json.dumps({"flag": flag, "experiment": experiment}, indent=2)  # JSON is YAML too


def metrics_of(scenario: Scenario, plan: Plan) -> dict[str, dict[str, Any]]:
    solved_kind = "mean" if scenario.solved_aggregate == "sum" else "proportion"
    metrics = {
        "solved": {"event": "answered", "field": "solved", "kind": solved_kind, "aggregate": scenario.solved_aggregate},
        "cost": {"event": "answered", "field": "cost", "kind": "mean", "aggregate": "sum"},
        "latency": {
            "event": "answered",
            "field": "latencyMs",
            "kind": "quantile",
            "quantile": 0.95,
            "aggregate": scenario.latency_aggregate,
        },
        "retries": {"event": "retried", "kind": "mean", "aggregate": "count"},
    }
    if scenario.has_check:
        metrics["retries"] = {"guardrail": "retry", "kind": "mean", "aggregate": "sum", "missing": 0}
    for name, metric in metrics.items():
        metric["window"] = f"{round(scenario.window_days * 24)}h"
        metric["goal"] = "increase" if name == "solved" else "decrease"
        if name != "solved" or scenario.has_primary_margin:
            metric["margin"] = f"{plan.margins[name]:.0%}"
    if scenario.situation == "more_orders":
        order = {"event": "ordered", "field": "amount", "aggregate": "each", "goal": "increase", "margin": "10%"}
        metrics["order_value"] = metrics["cost"] | order
    return metrics
