"""Rolls a flag back in FeatBit."""

import json

from operations.respond.rollback import RollbackRefused, RollbackRequest
from operations.respond.services.base import HttpService, find_target, parse_timestamp, url_path


class FeatBit(HttpService):
    """Sets the default variation. Also changes the targeting rules and the disabled variation, which override it."""

    default_url = "https://app-api.featbit.co"
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: RollbackRequest) -> str:
        path = url_path("/api/v1/envs/{}/feature-flags/{}", self.environment, rollback.signal.flag_key)
        flag = self.api.get(path)["data"]
        target = find_target(rollback, flag["variations"], "FeatBit")["id"]
        harmful = {
            variation["id"]
            for variation in flag["variations"]
            if rollback.is_harmful(variation["name"], variation.get("value"))
        }
        targeted_users = sum(
            len(users["keyIds"]) for users in flag.get("targetUsers") or () if users["variationId"] in harmful
        )
        exception = f", except {targeted_users:,} who are targeted individually" if targeted_users else ""
        rollback.authorize(
            parse_timestamp(flag["updatedAt"]), "change the flag in FeatBit", rollback.target + exception
        )

        json_paths = ["/fallthrough"]
        for index, rule in enumerate(flag.get("rules") or ()):
            if not harmful or any(served["id"] in harmful for served in rule["variations"]):
                json_paths.append(f"/rules/{index}")

        served = [{"id": target, "rollout": [0, 1], "exptRollout": 1}]
        patch = [{"op": "replace", "path": f"{json_path}/variations", "value": served} for json_path in json_paths]
        if flag.get("disabledVariationId") in harmful:
            patch.append({"op": "replace", "path": "/disabledVariationId", "value": target})
        answer = json.loads(self.api.send("PATCH", path, patch))
        if not answer["success"]:
            raise RollbackRefused(f"FeatBit rejected the change: {answer['errors']}")
        rules = f"{len(json_paths) - 1} of the targeting rules"
        return f"Set the default and {rules} in FeatBit, so users get {rollback.target}{exception}"
