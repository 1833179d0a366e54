"""Reads and writes the split of a release in flagd's targeting, which is JsonLogic.

{"if": [{"in": [{"var": "plan"}, ["enterprise"]]}, "control", {"fractional": [["candidate", 5], ["control", 95]]}]}
"""

from collections.abc import Mapping
from copy import deepcopy
from typing import NamedTuple

from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Split
from responder.flag_services.base import Json
from responder.flag_services.flagd_targeting import Rule, variant_name
from responder.flag_services.splits import (
    SEED_PREFIX,
    Targeting,
    TargetingRule,
    not_understood,
    rules_for,
    segments_of,
    weights_for,
)


class _FlagdDetails(NamedTuple):
    variants: Mapping[str, str]
    """flagd's name of each variation of the flag file."""
    bucket_by: list[Rule]
    """The expression that `fractional` hashes; empty for the default."""


def read_targeting(flag: PlannedFlag, definition: Json, names: Mapping[str, str], revision: str) -> Targeting:
    """Parse a flag's JsonLogic into its rules and its percentage split. Raises UnfitTargeting.

    `names` maps flagd's variant names to the flag file's variation names.
    """
    default = names.get(variant_name(definition.get("defaultVariant")), flag.control)

    def served_by(result: Rule) -> str | None:
        """Return the variation that a branch serves; None if the branch is a further expression."""
        if isinstance(result, dict | list):
            return None
        return default if result is None else names.get(variant_name(result), variant_name(result))

    # `if` has the form [condition, result, condition, result, …, otherwise]. Its `otherwise` may be another `if`.
    rules = []
    remaining_logic = definition.get("targeting") or None
    while isinstance(remaining_logic, dict) and remaining_logic.keys() == {"if"}:
        arguments = remaining_logic["if"]
        for condition, result in zip(arguments[::2], arguments[1::2], strict=False):
            rules.append(TargetingRule(served_by(result), _segments(condition), [condition, result]))
        remaining_logic = arguments[-1] if len(arguments) % 2 else None

    buckets: list[Rule] = [[remaining_logic, 1]]  # a single variant is a split with one bucket
    if isinstance(remaining_logic, dict) and remaining_logic.keys() == {"fractional"}:
        buckets = remaining_logic["fractional"]
    # An argument of `fractional` that is not a list is the expression to hash, and not a bucket.
    weighted_buckets = [bucket for bucket in buckets if isinstance(bucket, list)]
    weights = []
    for bucket in weighted_buckets:
        result, weight, *_ = [*bucket, 1]  # the default weight is 1
        variation = served_by(result)
        if variation is None or not isinstance(weight, int):
            raise not_understood("it must end in a variant, or in a fractional with whole-number weights")
        weights.append((variation, weight))

    variants = {name: variant for variant, name in names.items()}
    details = _FlagdDetails(variants, [bucket for bucket in buckets if not isinstance(bucket, list)])
    targeting = Targeting(
        rules, weights, [*names.values()], is_on=True, revision=revision, native=details, default=default
    )
    if default == flag.candidate and any(weight and name != default for name, weight in weights):
        raise not_understood(f"its defaultVariant is {flag.candidate}; make it {flag.control}", targeting)
    return targeting


def write_targeting(flag: PlannedFlag, split: Split, current: Targeting, seed: str | None) -> Rule:
    """Return the JsonLogic for a split: an `if` with the rules, which ends in a `fractional` with the weights."""
    variants, bucket_by = current.native
    if seed:
        bucket_by = [_with_seed(bucket_by[0] if bucket_by else {"var": "targetingKey"}, seed)]
    # Weights must be whole numbers: percent where that is exact, and otherwise tenths of a percent.
    is_whole_percent = round(split.share * 1000) % 10 == 0
    total = 100 if is_whole_percent else 1000
    buckets = [[variants[name], weight] for name, weight in weights_for(flag, split, current, total)]
    fractional = {"fractional": [*bucket_by, *buckets]}

    arguments: list[Rule] = []
    for rule in rules_for(flag, split, current):
        # An existing rule keeps its JsonLogic. A new rule has none yet.
        arguments += rule.native or [{"in": [{"var": rule.attribute}, rule.values]}, variants[rule.variation]]
    return {"if": [*arguments, fractional]} if arguments else fractional


def _with_seed(unit: Rule, seed: str) -> Rule:
    """Return the expression that hashes a seed and the unit. Without a unit it is null, so flagd serves the default."""
    match unit:
        case {"if": [inner, {"cat": [str(old_seed), _]}, None]} if old_seed.startswith(SEED_PREFIX):
            return _with_seed(inner, seed)
        case _:
            return {"if": [unit, {"cat": [seed, deepcopy(unit)]}, None]}  # a copy, or YAML would get an anchor


def _segments(condition: Rule) -> list[AttributeValue]:
    """Return the segments that a condition matches; empty unless it compares one attribute with fixed values."""
    match condition:
        case {"in": [{"var": attribute}, values]}:
            return segments_of(attribute, values)
        case {"==": [{"var": attribute}, value]} | {"===": [{"var": attribute}, value]}:
            return segments_of(attribute, [value])
        case _:
            return []
