"""Rolls a flag back, and sets its split, in Unleash."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from contracts.durations import Instant
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from responder.flag_services.api import BadRequest, NotFound
from responder.flag_services.base import HttpService, Json, check_environment, parse_timestamp, url_path
from responder.flag_services.rollback import CODE_DEFAULT, NoChange, RollbackRefused, RollbackRequest
from responder.flag_services.splits import (
    ServiceSplit,
    Targeting,
    TargetingRule,
    interpret_targeting,
    new_seed,
    not_understood,
    rules_for,
)
from responder.flag_services.unleash_splits import (
    TOTAL_WEIGHT,
    active_strategies,
    new_strategy,
    read_targeting,
    variant_value,
    weighted_variants,
)

_MAX_STRATEGIES: Final = 30
"""Unleash's default limit for one flag in one environment."""


class Unleash(HttpService):
    """A rollback disables the flag. If it has a release plan or dependent flags, the harmful variant is replaced.

    The time of a flag's last change comes from its event log, since the flag does not record it.
    """

    _IRRELEVANT_EVENTS: Final = re.compile("tagged|favorited|stale|metadata|link")

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Disable the flag or replace the harmful variant, and say what was done."""
        key = rollback.signal.flag_key
        flag, environment = self._read(key)
        changed_at = self._changed_at(key)
        dependent_flags = flag.get("children") or ()
        must_stay_enabled = dependent_flags or rollback.may_restart
        if must_stay_enabled and not self._has_milestone(key, environment):
            for request in _with_each_target(rollback):
                replacements = _replacement_variants(request, active_strategies(environment))
                if replacements is None:
                    continue
                if request.apply and not replacements:
                    return NoChange("No strategy in Unleash serves the variant any more")
                request.authorize(changed_at, "replace the variant in Unleash", request.target_title)
                for strategy_id, variants in replacements.items():
                    patch = [{"op": "replace", "path": "/variants", "value": variants}]
                    self.api.send("PATCH", self._path(key, "strategies", strategy_id), patch)
                return f"Replaced the variant in Unleash, so its users get {request.target_title}"

        served = CODE_DEFAULT
        if dependent_flags:
            served += f", and lose the flags that depend on it: {', '.join(dependent_flags)}"
        rollback.check_disabling()
        if rollback.apply and environment.get("enabled") is False:
            return NoChange(f"The flag is already disabled in Unleash, so users get {served}")
        rollback.authorize(changed_at, "disable the flag in Unleash", served)
        self.api.send("POST", self._path(key, "off"))
        return f"Disabled the flag in Unleash, so users get {served}"

    def read_split(self, flag: PlannedFlag) -> ServiceSplit:
        _, environment = self._read(flag.file.flag_key)
        if self._has_milestone(flag.file.flag_key, environment):
            raise not_understood("a milestone of Unleash comes before its strategies; remove that release plan")
        return interpret_targeting(flag, read_targeting(flag, environment))

    def set_split(self, flag: PlannedFlag, step: Step, current: ServiceSplit) -> None:
        """Change one strategy at a time, exclusions first, so that no state in between serves more than the step.

        Unleash has no revisions, so the change of the weights tests their old values.
        """
        key = flag.file.flag_key
        targeting = current.targeting
        split_strategy = targeting.native
        self._set_rules(flag, rules_for(flag, step.split, targeting), targeting)
        seed = new_seed(flag, step, current) if "groupId" in (split_strategy.get("parameters") or {}) else None
        if current.split.share != step.split.share or seed:
            patch = [
                {"op": "test", "path": "/variants", "value": split_strategy["variants"]},
                {"op": "replace", "path": "/variants", "value": weighted_variants(flag, step.split, targeting)},
            ]
            if seed:  # the rollout is to 100%, so its group decides only the variant
                patch.append({"op": "replace", "path": "/parameters/groupId", "value": seed})
            self.api.send("PATCH", self._path(key, "strategies", split_strategy["id"]), patch)
        if not targeting.is_on:
            self.api.send("POST", self._path(key, "on"))

    def _set_rules(self, flag: PlannedFlag, rules: Sequence[TargetingRule], targeting: Targeting) -> None:
        """Delete and add strategies until the flag has these rules, in this order, before its percentage split."""
        key = flag.file.flag_key
        new_strategies = [new_strategy(rule, targeting, order) for order, rule in enumerate(rules) if not rule.native]
        for rule in targeting.rules:
            if rule not in rules:
                self.api.send("DELETE", self._path(key, "strategies", rule.native["id"]))
        if not new_strategies:
            return

        # Number the existing strategies first, with a gap for each new strategy.
        strategies = [*(rule.native for rule in rules), targeting.native]
        orders = [{"id": strategy["id"], "sortOrder": order} for order, strategy in enumerate(strategies) if strategy]
        self.api.send("POST", self._path(key, "strategies", "set-sort-order"), orders)
        try:
            for strategy in new_strategies:
                self.api.send("POST", self._path(key, "strategies"), strategy)
        except BadRequest:
            if len(strategies) <= _MAX_STRATEGIES:
                raise
            fix = "merge strategies that list values of the same attribute"
            raise RollbackRefused(f"Unleash allows a flag {_MAX_STRATEGIES} strategies; {fix}") from None

    def _has_milestone(self, key: str, environment: Json) -> bool:
        """Return whether a milestone of Unleash's own release plans is active. The flag hides its strategies."""
        if any(plan.get("activeMilestoneId") for plan in environment.get("releasePlans") or ()):
            return True
        try:
            strategies = self.api.get(self._path(key, "strategies"))
        except NotFound:
            return False
        return isinstance(strategies, list) and any(strategy.get("milestoneId") for strategy in strategies)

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

    def _changed_at(self, key: str) -> Instant:
        """Return when the flag last changed in this environment. Events such as a new tag do not count."""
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


def _with_each_target(rollback: RollbackRequest) -> Iterator[RollbackRequest]:
    """Yield the request. For a release plan, also yield it with control, in case its target would shift other users."""
    yield rollback
    contract = rollback.contract
    if rollback.may_restart and contract and contract.control:
        if contract.control in contract.flag.retired:  # the default in the code may be that route too
            raise RollbackRefused(f"the flag cannot serve {rollback.target}, and {contract.control} is retired")
        yield replace(rollback, target=contract.control)


def _replacement_variants(rollback: RollbackRequest, strategies: Sequence[Json]) -> dict[str, list[Json]] | None:
    """Return, by strategy ID, the variants that move all weight from the harmful variant to the target.

    The result is None if that would not stop the harm, or if a third variant has users. Unleash sorts variants by
    name, so moving a weight past a third variant would shift that variant's users.
    """
    variants = [variant for strategy in strategies for variant in strategy.get("variants") or ()]
    target = next(
        (variant for variant in variants if rollback.is_target(variant["name"], variant_value(variant))), None
    )
    has_harmful = any(rollback.is_harmful(variant["name"], variant_value(variant)) for variant in variants)
    served = [variant for variant in variants if variant["weight"]]
    knows_all = all(rollback.variations(variant["name"], variant_value(variant)) for variant in served)
    is_understood = has_harmful or (rollback.may_restart and knows_all)  # a plan's candidate may not exist yet
    # A strategy without variants of its own cannot be changed this way.
    if target is None or not is_understood or not all(strategy.get("variants") for strategy in strategies):
        return None

    replacements: dict[str, list[Json]] = {}
    for strategy in strategies:
        non_targets = [variant for variant in strategy["variants"] if variant["name"] != target["name"]]
        harmful = [variant for variant in non_targets if rollback.is_harmful(variant["name"], variant_value(variant))]
        third_variants = [variant for variant in non_targets if variant not in harmful]
        if not any(variant["weight"] for variant in harmful):
            continue
        if any(variant["weight"] for variant in third_variants):
            return None
        unserved = [{**variant, "weight": 0, "weightType": "fix"} for variant in non_targets]
        replacements[strategy["id"]] = [*unserved, {**target, "weight": TOTAL_WEIGHT, "weightType": "variable"}]
    return replacements
