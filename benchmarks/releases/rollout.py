"""What the flag service does, and the flag file that describes it."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from benchmarks.releases.plan import Plan
from benchmarks.releases.scenario import DECISION_DAY, Scenario, time_of
from contracts.flag_files import State

FLAG_KEY: Final = "answer_model"
MODELS: Final = {"control": "model_a", "candidate": "model_b"}


@dataclass(frozen=True, slots=True)
class Rollout:
    """Who gets the candidate, from a time on."""

    since: float
    state: State
    share: float
    """The candidate's share: of employees in `internal`, otherwise of all other units."""
    excluded: tuple[str, ...] = ()
    """Segments that always get control."""


def flag_file(scenario: Scenario, plan: Plan, rollout: Rollout, states: Sequence[tuple[float, State]]) -> str:
    """Return the text of the flag file; `states` has the day on which each begins."""
    routes = {
        variation: {"modelRoute": model, "promptVersion": "v1", "retrievalProfile": "baseline"}
        for variation, model in MODELS.items()
    }
    flag = {
        "key": FLAG_KEY,
        "type": "json",
        "variations": routes,
        "assignment": {"unit": f"{scenario.unit}_id", "exclusions": [*rollout.excluded]},
    }
    experiment = {
        "key": f"{FLAG_KEY}_test",
        "owner": "support",
        "decisionDate": time_of(DECISION_DAY).date().isoformat(),
        "states": [{"state": state, "from": time_of(day).isoformat()} for day, state in states],
        "minimumUnits": 300,
        "attributes": ["plan", "region"],
        "metrics": _metrics(scenario, plan),
        "primaryMetric": "solved",
        "guardrailMetrics": ["cost", "latency", "retries"],
    }
    if scenario.minimum_days:
        experiment["minimumDays"] = scenario.minimum_days
    if scenario.has_allocation:
        share = 0.5 if scenario.editing == "never" else rollout.share
        experiment["allocation"] = {"control": round(1 - share, 2), "candidate": share}
    return json.dumps({"flag": flag, "experiment": experiment}, indent=2)  # JSON is YAML too


def _metrics(scenario: Scenario, plan: Plan) -> dict[str, dict[str, Any]]:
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
    for name, metric in metrics.items():
        metric["window"] = f"{round(scenario.window_days * 24)}h"
        metric["goal"] = "increase" if name == "solved" else "decrease"
        if name != "solved" or scenario.has_primary_margin:
            metric["margin"] = f"{plan.margins[name]:.0%}"
    return metrics
