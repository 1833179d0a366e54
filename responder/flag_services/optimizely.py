"""Rolls a flag back in Optimizely."""

import json
from http import HTTPStatus
from typing import Final

from responder.flag_services.base import HttpService, Json, find_target, parse_timestamp, url_path
from responder.flag_services.rollback import NoChange, RollbackRefused, RollbackRequest

_SWITCH: Final = {"on": True, "off": False}  # the variations that every flag has


class Optimizely(HttpService):
    """Disables the rules that serve the harmful variation. A weight of 0 would not move users with sticky bucketing."""

    default_url = "https://api.optimizely.com"
    token_prefix = "Bearer "  # noqa: S105 - no secret
    pause_s = 0.6  # two requests per second are allowed
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the ruleset at the same time

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Disable the rules that serve a harmful variation, replace a harmful default, and say what was done."""
        flag_path = url_path("/flags/v1/projects/{}/flags/{}", self.project, rollback.signal.flag_key)
        path = flag_path + url_path("/environments/{}/ruleset", self.environment)
        ruleset = self.api.get(path)
        if not ruleset.get("update_url"):  # Optimizely lists only the links that the token may use
            raise RollbackRefused("the token may not change this flag in Optimizely; give its user that permission")

        served_keys = {ruleset["default_variation_key"]}.union(*map(_served_by, ruleset["rules"].values()))
        harmful = {key for key in served_keys if rollback.is_harmful(key, _SWITCH.get(key, key))}
        if not harmful:
            raise RollbackRefused(
                f"nothing serves {rollback.signal.variation} in Optimizely; use that name as the variation's key"
            )
        default = ruleset["default_variation_key"]  # all users outside the test get this variation too
        if default in harmful:
            default = self._find_target(rollback, flag_path, served_keys)
        rules = _enabled_rules(ruleset, harmful)
        change = f"{len(rules)} of the flag's rules in Optimizely"
        served = f"the default, {default}, unless another rule applies"
        escaped_keys = [key.replace("~", "~0").replace("/", "~1") for key in rules]  # as JSON Pointer requires
        patch = [_replace_operation(f"/rules/{key}/enabled", value=False) for key in escaped_keys]
        if default != ruleset["default_variation_key"]:
            patch.append(_replace_operation("/default_variation_key", value=default))
        if rollback.apply and not patch:
            return NoChange(f"The variation's rules in Optimizely are already disabled, so their users get {served}")

        rollback.authorize(parse_timestamp(ruleset["updated_time"]), f"disable {change}", served)
        new_ruleset = json.loads(self.api.send("PATCH", path, patch, "application/json-patch+json"))
        if new_ruleset.get("default_variation_key") != default or _enabled_rules(new_ruleset, harmful):
            raise RollbackRefused("Optimizely has not applied the change; check whether changes need approval")
        return f"Disabled {change}, so their users get {served}"

    def _find_target(self, rollback: RollbackRequest, flag_path: str, variation_keys: set[str]) -> str:
        """Return the key of the target. If no rule serves it yet, look it up among all variations of the flag."""
        if not any(rollback.is_target(key, _SWITCH.get(key, key)) for key in variation_keys):
            variation_keys = {
                variation["key"] for variation in self.api.get(f"{flag_path}/variations?per_page=100")["items"]
            }
        variations = [{"name": key, "value": _SWITCH.get(key, key)} for key in sorted(variation_keys)]
        return str(find_target(rollback, variations, "Optimizely")["name"])


def _served_by(rule: Json) -> set[str]:
    """Return the keys of the variations that a rule serves."""
    return set(rule.get("variations") or ())


def _enabled_rules(ruleset: Json, variations: set[str]) -> list[str]:
    """Return the keys of the enabled rules that serve any of these variations."""
    return [
        key for key, rule in ruleset["rules"].items() if rule.get("enabled", True) and _served_by(rule) & variations
    ]


def _replace_operation(path: str, *, value: object) -> Json:
    return {"op": "replace", "path": path, "value": value}
