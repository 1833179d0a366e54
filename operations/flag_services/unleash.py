"""Rolls a flag back, and sets its split, in Unleash."""

import re
from collections.abc import Sequence
from typing import Final

from contracts.planned_flags import PlannedFlag
from contracts.release_steps import Step
from operations.flag_services.base import HttpService, Json, check_environment, parse_timestamp, url_path
from operations.flag_services.rollback import CODE_DEFAULT, RollbackRefused, RollbackRequest
from operations.flag_services.splits import ServiceSplit, Targeting, TargetingRule, interpret_targeting, rules_for
from operations.flag_services.unleash_splits import (
    TOTAL_WEIGHT,
    active_strategies,
    new_strategy,
    read_targeting,
    variant_value,
    weighted_variants,
)


class Unleash(HttpService):
    """A rollback disables the flag. If other flags depend on it, the harmful variant is replaced instead.

    The time of a flag's last change comes from its event log, since the flag does not record it.
    """

    _IRRELEVANT_EVENTS: Final = re.compile("tagged|favorited|stale|metadata|link")

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Disable the flag, and say what was done. If other flags depend on it, try to replace the variant instead."""
        key = rollback.signal.flag_key
        flag, environment = self._read(key)
        changed_at = self._changed_at(key)
        dependent_flags = flag.get("children") or ()
        if dependent_flags and (replacements := _replacement_variants(rollback, active_strategies(environment))):
            rollback.authorize(changed_at, "replace the variant in Unleash", rollback.target)
            for strategy_id, variants in replacements.items():
                patch = [{"op": "replace", "path": "/variants", "value": variants}]
                self.api.send("PATCH", self._path(key, "strategies", strategy_id), patch)
            return f"Replaced the variant in Unleash, so its users get {rollback.target}"

        served = CODE_DEFAULT
        if dependent_flags:
            served += f", and lose the flags that depend on it: {', '.join(dependent_flags)}"
        rollback.check_disabling()
        rollback.authorize(changed_at, "disable the flag in Unleash", served)
        self.api.send("POST", self._path(key, "off"))
        return f"Disabled the flag in Unleash, so users get {served}"

    def read_split(self, flag: PlannedFlag) -> ServiceSplit:
        _, environment = self._read(flag.file.flag_key)
        return interpret_targeting(flag, read_targeting(flag, environment))

    def set_split(self, flag: PlannedFlag, step: Step, current: ServiceSplit) -> None:
        """Change one strategy at a time, exclusions first, so that no state in between serves more than the step.

        Unleash has no revisions. A step enables only a flag that it has found disabled, so it cannot undo a rollback
        that disables the flag meanwhile.
        """
        key = flag.file.flag_key
        targeting = current.targeting
        split_strategy = targeting.native
        self._set_rules(flag, rules_for(flag, step.split, targeting), targeting)
        if current.split.share != step.split.share:
            patch = [
                {"op": "test", "path": "/variants", "value": split_strategy["variants"]},
                {"op": "replace", "path": "/variants", "value": weighted_variants(flag, step.split, targeting)},
            ]
            self.api.send("PATCH", self._path(key, "strategies", split_strategy["id"]), patch)
        if not targeting.is_on:
            self.api.send("POST", self._path(key, "on"))

    def _set_rules(self, flag: PlannedFlag, rules: Sequence[TargetingRule], targeting: Targeting) -> None:
        """Delete and add strategies until the flag has these rules.

        New exclusions go first. New inclusions go just before the last strategy, which has the percentage split.
        """
        key = flag.file.flag_key
        split_strategy = targeting.native
        sort_orders = [rule.native["sortOrder"] for rule in targeting.rules]
        before_all = min([*sort_orders, split_strategy["sortOrder"]]) - 1
        after_rules = max([*sort_orders, before_all]) + 1
        new_strategies = [
            new_strategy(rule, targeting, after_rules if rule.variation == flag.candidate else before_all)
            for rule in rules
            if rule.native is None
        ]

        for rule in targeting.rules:
            if rule not in rules:
                self.api.send("DELETE", self._path(key, "strategies", rule.native["id"]))
        # The split matches everyone, so move it behind the new strategies first.
        if any(strategy["sortOrder"] >= split_strategy["sortOrder"] for strategy in new_strategies):
            moved = [{"id": split_strategy["id"], "sortOrder": after_rules + 1}]
            self.api.send("POST", self._path(key, "strategies", "set-sort-order"), moved)
        for strategy in new_strategies:
            self.api.send("POST", self._path(key, "strategies"), strategy)

    def _path(self, key: str, *parts: str) -> str:
        """Return the API path of the flag in the configured environment, followed by `parts`."""
        template = "/api/admin/projects/{}/features/{}/environments/{}" + "/{}" * len(parts)
        return url_path(template, self.project, key, self.environment, *parts)

    def _read(self, key: str) -> tuple[Json, Json]:
        """Return a flag, and its state in the environment."""
        flag = self.api.get(url_path("/api/admin/projects/{}/features/{}", self.project, key))
        environments = {environment["name"]: environment for environment in flag["environments"]}
        check_environment(self.environment, environments)
        return flag, environments[self.environment]

    def _changed_at(self, key: str) -> int:
        """Return when the flag last changed in this environment, in µs. Events such as a new tag do not count."""
        try:
            events = self.api.get(url_path("/api/admin/search/events?feature=IS:{}", key))["events"]
        except RollbackRefused:  # older servers have only this endpoint, which newer servers deprecate
            events = self.api.get(url_path("/api/admin/events/{}", key))["events"]

        changed_at = 0
        for event in events:
            affects_environment = event.get("environment") in {None, self.environment}  # None: all environments
            if affects_environment and not self._IRRELEVANT_EVENTS.search(event["type"]):
                changed_at = max(changed_at, parse_timestamp(event["createdAt"]))
        return changed_at


def _replacement_variants(rollback: RollbackRequest, strategies: Sequence[Json]) -> dict[str, list[Json]]:
    """Return, by strategy ID, the variants that move all weight from the harmful variant to the target.

    The result is empty if that would not stop the harm, or if a third variant has users. Unleash sorts variants by
    name, so moving a weight past a third variant would shift that variant's users.
    """
    variants = [variant for strategy in strategies for variant in strategy.get("variants") or ()]
    target = next(
        (variant for variant in variants if rollback.is_target(variant["name"], variant_value(variant))), None
    )
    # A strategy without variants of its own cannot be changed this way.
    if target is None or not all(strategy.get("variants") for strategy in strategies):
        return {}

    replacements: dict[str, list[Json]] = {}
    for strategy in strategies:
        non_targets = [variant for variant in strategy["variants"] if variant["name"] != target["name"]]
        harmful = [variant for variant in non_targets if rollback.is_harmful(variant["name"], variant_value(variant))]
        third_variants = [variant for variant in non_targets if variant not in harmful]
        if harmful and any(variant["weight"] for variant in third_variants):
            return {}
        if harmful:
            unserved = [{**variant, "weight": 0, "weightType": "fix"} for variant in non_targets]
            replacements[strategy["id"]] = [*unserved, {**target, "weight": TOTAL_WEIGHT, "weightType": "variable"}]
    return replacements
