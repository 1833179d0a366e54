"""Finds the units that a percentage rollout or a monitored ramp of GrowthBook has randomised.

GrowthBook reports a rollout's units as forced, and the remaining units as default, like units that no rule targets. So
the feature is evaluated again, with rules that stop at both sides of each split.

Uses private parts of the SDK, because its callbacks do not get the rules: the `EvaluationContext` among the local
variables of the callback's callers, and `core.eval_feature`.
"""

import copy
import inspect
from collections import ChainMap
from dataclasses import dataclass, replace
from typing import Any, Final

from growthbook import Feature, FeatureRule
from growthbook.common_types import EvaluationContext, StackContext
from growthbook.core import eval_feature

_CANDIDATE_INDEXES: Final = {"ramp_": 0, "srk_": 1}
"""The candidate's position in a monitored ramp and in a safe rollout, by the prefix of the experiment's key."""


@dataclass(frozen=True)
class Rollout:
    """The percentage rollout that a unit has reached, whether or not the unit got its value."""

    value: object
    hash_attributes: tuple[str | None, ...]
    """The attribute that identifies the unit, and its fallback."""


def is_ramp(experiment_key: str) -> bool:
    """Return whether an experiment is a ramp. Other experiments that pass units through are holdouts."""
    return candidate_index(experiment_key) is not None


def candidate_index(experiment_key: str) -> int | None:
    return next((index for prefix, index in _CANDIDATE_INDEXES.items() if experiment_key.startswith(prefix)), None)


def evaluate_both_sides(flag: str) -> Any:  # noqa: ANN401 - a FeatureResult
    """Evaluate the flag again, from within a callback. Return None if it has neither a rollout nor a ramp.

    The result has a `Rollout` as its value if the unit reached one, or an experiment if a ramp randomised the unit.
    """
    context = _calling_context()
    rules = context.global_ctx.features[flag].rules
    stopping_rules = [_stop_at_both_sides(rule) for rule in rules]
    if stopping_rules == rules:
        return None
    features = ChainMap({flag: Feature(rules=stopping_rules)}, context.global_ctx.features)
    without_callbacks = EvaluationContext(context.user, replace(context.global_ctx, features=features), StackContext())
    return eval_feature(flag, without_callbacks)


def _stop_at_both_sides(rule: FeatureRule) -> FeatureRule:
    if rule.force is not None and (rule.coverage is not None or rule.range is not None):
        rule = copy.copy(rule)
        rule.force = Rollout(rule.force, (rule.hashAttribute or "id", rule.fallbackAttribute))
        rule.coverage = 1
        rule.range = None
    elif rule.meta and is_ramp(rule.key or ""):
        rule = copy.copy(rule)
        rule.meta = [{**variation, "passthrough": False} for variation in rule.meta]
    return rule


def _calling_context() -> EvaluationContext:
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == eval_feature.__module__:
            for value in frame.f_locals.values():
                if isinstance(value, EvaluationContext):
                    return value
        frame = frame.f_back
    raise LookupError("the callback was not called during an evaluation")
