"""Reads and writes the split of a release in the state of a LaunchDarkly environment."""

from collections.abc import Sequence
from typing import Final

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split
from responder.flag_services.base import Json
from responder.flag_services.splits import (
    Targeting,
    TargetingRule,
    name_variations,
    not_understood,
    only_variation,
    rules_for,
    segments_of,
    weights_for,
)

_TOTAL_WEIGHT: Final = 100_000


def read_targeting(flag: PlannedFlag, variations: Sequence[Json], state: Json) -> Targeting:
    """Parse the state of an environment into its rules and its percentage split. Raises UnfitTargeting."""
    names = name_variations(flag, variations)
    rollout = state["fallthrough"].get("rollout") or {}
    if rollout.get("kind") == "experiment" or rollout.get("experimentAllocation") or rollout.get("seed"):
        raise not_understood("its split belongs to an experiment or a rollout of LaunchDarkly; end that first")
    serves_off_variation = not state["on"] or state.get("prerequisites")  # users who fail a prerequisite get it
    default = None if state.get("offVariation") is None else names[state["offVariation"]]
    if serves_off_variation and default == flag.candidate and flag.winner != flag.candidate:
        raise not_understood(f"its off variation is {flag.candidate}; make it {flag.control}")

    rules = []
    for rule in state.get("rules") or ():
        served = {name for name, weight in _weights(rule, names) if weight}
        segments = _segments(rule, _context_kind(state))
        rules.append(TargetingRule(only_variation(served), segments, rule))
    weights = _weights(state["fallthrough"], names)
    targets = [*(state.get("targets") or ()), *(state.get("contextTargets") or ())]
    return Targeting(
        rules,
        weights,
        names,
        is_on=state["on"],
        revision=str(state["version"]),
        native=(state, names),
        conditions=state.get("prerequisites") or [],
        default=default,
        targeted={names[target["variation"]] for target in targets if target.get("values")},
    )


def write_targeting(flag: PlannedFlag, split: Split, current: Targeting) -> list[Json]:
    """Return the JSON Patch for a split, relative to the environment. It fails if the version has changed.

    A semantic patch has no such test, and would let the server choose the order of the variations.
    """
    state, names = current.native
    # SDKs put each context that lacks the rollout's kind or attribute into the first range.
    weights = weights_for(flag, split, current, _TOTAL_WEIGHT, first=flag.control)
    shares = [{"variation": names.index(name), "weight": weight} for name, weight in weights]
    rollout = (state["fallthrough"].get("rollout") or {}) | {"variations": shares}
    rules = [
        rule.native or _new_rule(rule, names.index(rule.variation), _context_kind(state))
        for rule in rules_for(flag, split, current)
    ]
    patch: list[Json] = [
        {"op": "test", "path": "version", "value": state["version"]},
        {"op": "replace", "path": "fallthrough", "value": {"rollout": rollout}},
        {"op": "add", "path": "rules", "value": rules},
    ]
    return patch if current.is_on else [*patch, {"op": "replace", "path": "on", "value": True}]


def _weights(rule: Json, names: Sequence[str]) -> list[tuple[str, float]]:
    """Return the name and weight of each variation that a rule serves. A fixed variation has the total weight."""
    if rule.get("variation") is not None:
        return [(names[rule["variation"]], _TOTAL_WEIGHT)]
    return [(names[share["variation"]], share["weight"]) for share in rule["rollout"]["variations"]]


def _context_kind(state: Json) -> str:
    """Return the kind of context that the split assigns. The attributes of a release are those of this kind."""
    return str((state["fallthrough"].get("rollout") or {}).get("contextKind") or "user")


def _segments(rule: Json, context_kind: str) -> list[AttributeValue]:
    """Return the segments that a rule matches; empty unless its only clause lists values of one attribute."""
    match rule["clauses"]:
        case [{"attribute": str(reference), "op": "in", "values": values} as clause] if not clause.get("negate"):
            is_same_context_kind = (clause.get("contextKind") or "user") == context_kind
            return segments_of(_attribute_name(reference), values) if is_same_context_kind else []
        case _:
            return []


def _new_rule(rule: TargetingRule, variation: int, context_kind: str) -> Json:
    """Return a new rule in LaunchDarkly's format, which serves the variation with this index to its segments."""
    clause = {"contextKind": context_kind, "attribute": _reference(rule.attribute), "op": "in", "values": rule.values}
    return {
        "description": f"Release: {rule.variation} by {rule.attribute}",
        "clauses": [clause | {"negate": False}],
        "variation": variation,
        "trackEvents": False,
    }


def _reference(attribute: str) -> str:
    """Return an attribute reference for a name. Without escaping, a leading slash would make it a path."""
    return "/" + attribute.replace("~", "~0").replace("/", "~1") if attribute.startswith("/") else attribute


def _attribute_name(reference: str) -> str | None:
    """Return the name that an attribute reference stands for; None for a path into a nested attribute."""
    if not reference.startswith("/"):
        return reference
    return None if "/" in reference[1:] else reference[1:].replace("~1", "/").replace("~0", "~")
