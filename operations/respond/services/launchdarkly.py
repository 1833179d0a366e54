"""Rolls a flag back in LaunchDarkly."""

from collections.abc import Iterator
from http import HTTPStatus

from operations.respond.rollback import RollbackRequest
from operations.respond.services.base import HttpService, Json, check_environment, find_harmful, find_target, url_path


class LaunchDarkly(HttpService):
    """Turns the flag off if that affects only the harmful variation's users; otherwise replaces that variation."""

    default_url = "https://app.launchdarkly.com"
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the flag at the same time

    def roll_back(self, rollback: RollbackRequest) -> str:
        path = url_path("/api/v2/flags/{}/{}", self.project, rollback.signal.flag_key)
        flag = self.api.get(path)
        check_environment(self.environment, flag["environments"])
        state = flag["environments"][self.environment]
        target = find_target(rollback, flag["variations"], "LaunchDarkly")
        target_index = flag["variations"].index(target)
        harmful = {*map(flag["variations"].index, find_harmful(rollback, flag["variations"], "LaunchDarkly"))}
        served = dict(_served_variations(state))
        if {*served.values()} <= {*harmful, target_index}:
            return self._turn_off(rollback, path, flag, target)

        rollback.authorize(state["lastModified"] * 1000, "replace the variation in LaunchDarkly", rollback.target)
        patch = []
        for pointer, index in served.items():
            if index in harmful:  # the "test" operation fails if somebody has just reordered the rules
                location = f"/environments/{self.environment}/{pointer}"
                patch.append({"op": "test", "path": location, "value": index})
                patch.append({"op": "replace", "path": location, "value": target_index})
        if not patch:
            return "No rule in LaunchDarkly serves the variation any more"
        self.api.send("PATCH", path, patch)
        return f"Replaced the variation in LaunchDarkly, so its users get {rollback.target}"

    def _turn_off(self, rollback: RollbackRequest, path: str, flag: Json, target: Json) -> str:
        """Turn the flag off, with the target as its off variation. LaunchDarkly's default is the last variation."""
        state = flag["environments"][self.environment]
        rollback.authorize(state["lastModified"] * 1000, "turn the flag off in LaunchDarkly", rollback.target)

        instructions = [{"kind": "turnFlagOff"}]
        if state.get("offVariation") != flag["variations"].index(target):
            instructions.insert(0, {"kind": "updateOffVariation", "variationId": target["_id"]})
        change = {"environmentKey": self.environment, "instructions": instructions}
        self.api.send("PATCH", path, change, "application/json; domain-model=launchdarkly.semanticpatch")
        return f"Turned the flag off in LaunchDarkly, so users get {rollback.target}"


def _served_variations(state: Json) -> Iterator[tuple[str, int | None]]:
    """Yield each place where an environment serves a variation: its JSON pointer, and the variation's index."""
    if state.get("on") is False or state.get("prerequisites"):
        yield "offVariation", state.get("offVariation")

    rules = {"fallthrough": state.get("fallthrough") or {}}
    for kind in ("targets", "contextTargets", "rules"):
        rules |= {f"{kind}/{number}": rule for number, rule in enumerate(state.get(kind) or ())}
    for pointer, rule in rules.items():
        if rule.get("variation") is not None:
            yield f"{pointer}/variation", rule["variation"]
        for number, share in enumerate((rule.get("rollout") or {}).get("variations", ())):
            if share["weight"]:
                yield f"{pointer}/rollout/variations/{number}/variation", share["variation"]
