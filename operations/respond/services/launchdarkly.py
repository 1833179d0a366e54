"""Rolls a flag back in LaunchDarkly."""

from http import HTTPStatus

from operations.respond.rollback import RollbackRequest
from operations.respond.services.base import HttpService, check_environment, find_target, url_path


class LaunchDarkly(HttpService):
    """Turns the flag off, and makes the target its off variation. By default, that would be the last variation."""

    default_url = "https://app.launchdarkly.com"
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the flag at the same time

    def roll_back(self, rollback: RollbackRequest) -> str:
        path = url_path("/api/v2/flags/{}/{}", self.project, rollback.signal.flag_key)
        flag = self.api.get(path)
        check_environment(self.environment, flag["environments"])
        state = flag["environments"][self.environment]
        target = find_target(rollback, flag["variations"], "LaunchDarkly")
        rollback.authorize(state["lastModified"] * 1000, "turn the flag off in LaunchDarkly", rollback.target)

        instructions = [{"kind": "turnFlagOff"}]
        if state.get("offVariation") != flag["variations"].index(target):
            instructions.insert(0, {"kind": "updateOffVariation", "variationId": target["_id"]})
        change = {"environmentKey": self.environment, "instructions": instructions}
        self.api.send("PATCH", path, change, "application/json; domain-model=launchdarkly.semanticpatch")
        return f"Turned the flag off in LaunchDarkly, so users get {rollback.target}"
