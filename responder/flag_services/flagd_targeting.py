"""Replaces variants in flagd's targeting rules, which are JsonLogic. Conditions and weights stay as they are."""

import json
from collections.abc import Collection, Iterator
from typing import Any, Final

type Rule = Any

_BOOLEANS: Final = {"true": True, "false": False}  # a condition's result selects the variant of that name


def variant_name(key: object) -> str:
    """Return a variant's name as text. YAML reads names such as `true` or `1` as a boolean or a number."""
    return key if isinstance(key, str) else json.dumps(key)


def replace_variants(rule: Rule, harmful: Collection[str], target: str) -> Rule:
    """Return a rule that gives the target where `rule` gave a harmful variant. Changes `rule` in place."""
    if not isinstance(rule, dict):
        return target if variant_name(rule) in harmful else rule
    if _is_computed(rule):
        # The result is known only at run time, so wrap the rule: "if its result is harmful, serve the target".
        results = [*sorted(harmful), *(value for name, value in _BOOLEANS.items() if name in harmful)]
        return {"if": [{"in": [json.loads(json.dumps(rule)), results]}, target, rule]}

    for arguments, index in _branches(rule):
        arguments[index] = replace_variants(arguments[index], harmful, target)
    return rule


def gives_only(rule: Rule, variant: str) -> bool:
    """Return whether each result of the rule is this variant, or null, which selects the default."""
    if not isinstance(rule, dict):
        return rule is None or variant_name(rule) == variant
    return not _is_computed(rule) and all(gives_only(arguments[index], variant) for arguments, index in _branches(rule))


def may_give(rule: Rule, variants: Collection[str]) -> bool:
    """Return whether a user may get one of these variants. A share with the weight 0 has no users."""
    if not isinstance(rule, dict):
        return variant_name(rule) in variants
    if _is_computed(rule):
        return True
    unused = [bucket for bucket in rule.get("fractional", []) if isinstance(bucket, list) and bucket[1:] == [0]]
    results = (arguments[index] for arguments, index in _branches(rule) if arguments not in unused)
    return any(may_give(result, variants) for result in results)


def _is_computed(rule: Rule) -> bool:
    """Return whether the rule does not list its results, as with `var` or `$ref`."""
    return bool(rule.keys() - {"if", "fractional"})


def _branches(rule: Rule) -> Iterator[tuple[list[Rule], int]]:
    """Yield the list and the index of each result of a rule, so that the caller can read or replace the result.

    The forms are `if: [condition, result, …, otherwise]` and `fractional: [[result, weight], …]`.
    """
    arguments = rule.get("if", [])
    for index in range(len(arguments)):
        follows_condition = index % 2 == 1
        is_otherwise = index == len(arguments) - 1
        if follows_condition or is_otherwise:
            yield arguments, index
    for bucket in rule.get("fractional", []):
        if isinstance(bucket, list):
            yield bucket, 0
