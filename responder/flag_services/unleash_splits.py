"""Reads and writes the split of a release in the strategies of an Unleash environment.

The first strategy that matches a user gives the variant. The last strategy has the split.
"""

import hashlib
import json
from typing import Final

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split
from responder.flag_services.base import Json
from responder.flag_services.rollback import RollbackRefused
from responder.flag_services.splits import (
    Targeting,
    TargetingRule,
    name_variations,
    not_understood,
    only_variation,
    segments_of,
)

TOTAL_WEIGHT: Final = 1000


def active_strategies(environment: Json) -> list[Json]:
    """Return the strategies that SDKs get, in their order."""
    return [strategy for strategy in environment.get("strategies") or () if not strategy.get("disabled")]


def variant_value(variant: Json) -> object:
    return (variant.get("payload") or {}).get("value")


def read_targeting(flag: PlannedFlag, environment: Json) -> Targeting:
    """Parse an environment's strategies: the last is the percentage split, and the others are the rules.

    Raises UnfitTargeting if the strategies have another shape.
    """
    strategies = active_strategies(environment)
    if not strategies or not _is_for_everyone(strategies[-1]) or not strategies[-1].get("variants"):
        fix = f"end with a rollout to 100% that has the variants {flag.control} and {flag.candidate}"
        raise not_understood(f"its strategies must {fix}")
    *earlier, last = strategies
    named_values = [{"name": variant["name"], "value": variant_value(variant)} for variant in last["variants"]]
    file_names = name_variations(flag, named_values)
    names = {variant["name"]: name for variant, name in zip(last["variants"], file_names, strict=True)}

    def weights(strategy: Json) -> list[tuple[str, float]]:
        variants = strategy.get("variants") or ()
        return [(names.get(variant["name"], variant["name"]), variant["weight"]) for variant in variants]

    rules = []
    for number, strategy in enumerate(earlier, 1):
        served = {name for name, weight in weights(strategy) if weight}
        if not served:
            raise not_understood(f"strategy {number} has no variant; give it one")
        rules.append(TargetingRule(only_variation(served), _segments(strategy, last), strategy))

    conditions = [last.get("constraints") or [], last.get("segments") or [], last.get("parameters")]
    revision = hashlib.sha256(json.dumps([environment["enabled"], strategies]).encode()).hexdigest()[:16]
    return Targeting(
        rules,
        weights(last),
        file_names,
        is_on=environment["enabled"],
        revision=revision,
        native=last,
        conditions=conditions,
    )


def weighted_variants(flag: PlannedFlag, split: Split, current: Targeting) -> list[Json]:
    """Return the variants of the last strategy for a split. The server keeps them in the order of their names."""
    weight = round(split.share * TOTAL_WEIGHT)
    # Unleash keeps a `fix` weight as it is, and gives the remainder to the `variable` variant.
    weights = {flag.candidate: (weight, "fix"), flag.control: (TOTAL_WEIGHT - weight, "variable")}
    variants = []
    for variant, (name, _) in zip(current.native["variants"], current.weights, strict=True):
        weight, weight_type = weights.get(name, (0, "fix"))
        variants.append(variant | {"weight": weight, "weightType": weight_type})
    return variants


def new_strategy(rule: TargetingRule, current: Targeting, sort_order: int) -> Json:
    """Return the strategy for a rule, with the variant, the parameters and the audience of the last strategy.

    A flag is enabled if any strategy matches, so a strategy without that audience would give the feature to new users.

    Unleash's SDKs compile strategies from text. A backslash at the end of a value, or a quote in an attribute's name,
    makes them disable the whole flag. So names with these characters are refused.
    """
    if '"' in rule.attribute or any("\\" in str(text) for text in (rule.attribute, *rule.values)):
        raise RollbackRefused(f"Unleash's SDKs cannot match {rule.segments[0]}, because of a backslash or a quote")
    split_strategy = current.native
    variation_names = [name for name, _ in current.weights]
    variant = split_strategy["variants"][variation_names.index(str(rule.variation))]
    constraint = {"contextName": rule.attribute, "operator": "IN", "values": rule.values}
    return {
        "name": split_strategy["name"],
        "title": f"Release: {rule.variation} by {rule.attribute}",
        "sortOrder": sort_order,
        "parameters": split_strategy.get("parameters") or {},
        "constraints": [*(split_strategy.get("constraints") or ()), constraint],
        "segments": split_strategy.get("segments") or [],
        "variants": [variant | {"weight": TOTAL_WEIGHT, "weightType": "variable"}],
    }


def _is_for_everyone(strategy: Json) -> bool:
    """Return whether a strategy matches all users who meet its constraints."""
    rollout = (strategy.get("parameters") or {}).get("rollout")
    is_full_rollout = strategy["name"] == "flexibleRollout" and str(rollout) == "100"
    return is_full_rollout or strategy["name"] == "default"


def _segments(strategy: Json, split_strategy: Json) -> list[AttributeValue]:
    """Return the segments that a strategy matches within the split's audience.

    The result is empty unless the strategy's only further condition lists values of one attribute.
    """
    audience = split_strategy.get("constraints") or ()
    constraints = strategy.get("constraints") or []
    further = [constraint for constraint in constraints if constraint not in audience] or constraints[-1:]
    audience_segments = set(split_strategy.get("segments") or ())
    has_own_segments = not audience_segments.issuperset(strategy.get("segments") or ())
    match further:
        case [{"contextName": attribute, "operator": "IN", "values": values} as constraint]:
            is_plain = _is_for_everyone(strategy) and not has_own_segments and not constraint.get("inverted")
            return segments_of(attribute, values) if is_plain else []
        case _:
            return []
