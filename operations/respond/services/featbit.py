"""Rolls a flag back in FeatBit."""

import json

from operations.respond.rollback import Rollback, RollbackRefused
from operations.respond.services.base import HttpService, find_target, microseconds, url_path


class FeatBit(HttpService):
    """Targeting rules and the variation of a disabled flag come before the default, so they are changed too."""

    default_url = "https://app-api.featbit.co"
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: Rollback) -> str:
        path = url_path("/api/v1/envs/{}/feature-flags/{}", self.environment, rollback.signal.flag_key)
        flag = self.api.get(path)["data"]
        target = find_target(rollback, flag["variations"], "FeatBit")["id"]
        harmful = {each["id"] for each in flag["variations"] if rollback.is_harmful(each["name"], each.get("value"))}
        kept = sum(len(users["keyIds"]) for users in flag.get("targetUsers") or () if users["variationId"] in harmful)
        exception = f", except {kept:,} who are targeted individually" if kept else ""
        rollback.authorize(microseconds(flag["updatedAt"]), "change the flag in FeatBit", rollback.target + exception)

        places = ["/fallthrough"]
        for index, rule in enumerate(flag.get("rules") or ()):
            if not harmful or any(served["id"] in harmful for served in rule["variations"]):
                places.append(f"/rules/{index}")

        served = [{"id": target, "rollout": [0, 1], "exptRollout": 1}]
        patch = [{"op": "replace", "path": f"{place}/variations", "value": served} for place in places]
        if flag.get("disabledVariationId") in harmful:
            patch.append({"op": "replace", "path": "/disabledVariationId", "value": target})
        answer = json.loads(self.api.send("PATCH", path, patch))
        if not answer["success"]:
            raise RollbackRefused(f"FeatBit rejected the change: {answer['errors']}")
        rules = f"{len(places) - 1} of the targeting rules"
        return f"Set the default and {rules} in FeatBit, so users get {rollback.target}{exception}"
