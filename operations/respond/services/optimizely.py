"""Rolls a flag back in Optimizely."""

import json
from http import HTTPStatus
from typing import Final

from operations.respond.rollback import RollbackRefused, RollbackRequest
from operations.respond.services.base import HttpService, Json, find_target, parse_timestamp, url_path

_SWITCH: Final = {"on": True, "off": False}  # the variations that every flag has


class Optimizely(HttpService):
    """Disables the rules that serve the harmful variation. A weight of 0 would not move users with sticky bucketing."""

    default_url = "https://api.optimizely.com"
    token_prefix = "Bearer "  # noqa: S105 - no secret
    pause_s = 0.6  # two requests per second are allowed
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the ruleset at the same time

    def roll_back(self, rollback: RollbackRequest) -> str:
        flag = url_path("/flags/v1/projects/{}/flags/{}", self.project, rollback.signal.flag_key)
        path = flag + url_path("/environments/{}/ruleset", self.environment)
        ruleset = self.api.get(path)
        if not ruleset.get("update_url"):
            raise RollbackRefused("the token may not change this flag in Optimizely; give its user that permission")

        keys = {ruleset["default_variation_key"]}.union(*map(_served_by, ruleset["rules"].values()))
        harmful = {key for key in keys if rollback.is_harmful(key, _SWITCH.get(key, key))}
        if not harmful:
            raise RollbackRefused(
                f"nothing serves {rollback.signal.variation} in Optimizely; use that name as the variation's key"
            )
        default = ruleset["default_variation_key"]  # all users outside the test get this variation too
        if default in harmful:
            default = self._find_target(rollback, flag, keys)
        rules = _enabled_rules(ruleset, harmful)
        change = f"{len(rules)} of the flag's rules in Optimizely"
        served = f"the default, {default}, unless another rule applies"
        rollback.authorize(parse_timestamp(ruleset["updated_time"]), f"disable {change}", served)

        patch = [_replace(f"/rules/{key.replace('~', '~0').replace('/', '~1')}/enabled", value=False) for key in rules]
        if default != ruleset["default_variation_key"]:
            patch.append(_replace("/default_variation_key", value=default))
        if not patch:
            return f"The variation's rules in Optimizely are already disabled, so their users get {served}"
        changed = json.loads(self.api.send("PATCH", path, patch, "application/json-patch+json"))
        if changed.get("default_variation_key") != default or _enabled_rules(changed, harmful):
            raise RollbackRefused("Optimizely has not applied the change; check whether changes need approval")
        return f"Disabled {change}, so their users get {served}"

    def _find_target(self, rollback: RollbackRequest, flag: str, keys: set[str]) -> str:
        """Return the key of the target. If no rule serves it yet, look it up among all variations of the flag."""
        if not any(rollback.is_target(key, _SWITCH.get(key, key)) for key in keys):
            keys = {variation["key"] for variation in self.api.get(f"{flag}/variations?per_page=100")["items"]}
        variations = [{"name": key, "value": _SWITCH.get(key, key)} for key in sorted(keys)]
        return str(find_target(rollback, variations, "Optimizely")["name"])


def _served_by(rule: Json) -> set[str]:
    return set(rule.get("variations") or ())


def _enabled_rules(ruleset: Json, variations: set[str]) -> list[str]:
    return [
        key for key, rule in ruleset["rules"].items() if rule.get("enabled", True) and _served_by(rule) & variations
    ]


def _replace(path: str, *, value: object) -> Json:
    return {"op": "replace", "path": path, "value": value}
