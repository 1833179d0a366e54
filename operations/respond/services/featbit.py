"""Rolls a flag back in FeatBit."""

import json

from operations.respond.rollback import RollbackRefused, RollbackRequest
from operations.respond.services.base import HttpService, Json, find_harmful, find_target, parse_timestamp, url_path


class FeatBit(HttpService):
    """Serves the target wherever the default, a targeting rule or the disabled flag served the harmful variation."""

    default_url = "https://app-api.featbit.co"
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: RollbackRequest) -> str:
        path = url_path("/api/v1/envs/{}/feature-flags/{}", self.environment, rollback.signal.flag_key)
        flag = self.api.get(path)["data"]
        target = find_target(rollback, flag["variations"], "FeatBit")["id"]
        harmful = {variation["id"] for variation in find_harmful(rollback, flag["variations"], "FeatBit")}
        targeted_users = sum(
            len(users["keyIds"]) for users in flag.get("targetUsers") or () if users["variationId"] in harmful
        )
        exception = f", except {targeted_users:,} who are targeted individually" if targeted_users else ""
        rollback.authorize(
            parse_timestamp(flag["updatedAt"]), "change the flag in FeatBit", rollback.target + exception
        )

        rules = {"/fallthrough": flag["fallthrough"]}
        rules |= {f"/rules/{index}": rule for index, rule in enumerate(flag.get("rules") or ())}
        patch: list[Json] = [
            {"op": "replace", "path": f"{pointer}/variations", "value": _replace(rule["variations"], harmful, target)}
            for pointer, rule in rules.items()
            if any(share["id"] in harmful for share in rule["variations"])
        ]
        if flag.get("disabledVariationId") in harmful:
            patch.append({"op": "replace", "path": "/disabledVariationId", "value": target})
        answer = json.loads(self.api.send("PATCH", path, patch))
        if not answer["success"]:
            raise RollbackRefused(f"FeatBit rejected the change: {answer['errors']}")
        return f"Replaced the variation in FeatBit, so its users get {rollback.target}{exception}"


def _replace(split: list[Json], harmful: set[str], target: str) -> list[Json]:
    """Replace the harmful variations in a percentage rollout with the rollback target.

    Users of other variations keep their variation.
    """
    if {share["id"] for share in split} <= {*harmful, target}:
        return [{"id": target, "rollout": [0, 1], "exptRollout": 1}]
    return [{**share, "id": target} if share["id"] in harmful else share for share in split]
