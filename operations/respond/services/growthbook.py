"""Rolls a flag back in GrowthBook."""

from operations.respond.rollback import CODE_DEFAULT, RollbackRequest
from operations.respond.services.base import HttpService, check_environment, parse_timestamp, url_path


class GrowthBook(HttpService):
    """Disables the feature. SDKs then return the default value from the calling code."""

    default_url = "https://api.growthbook.io"
    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: RollbackRequest) -> str:
        path = url_path("/api/v2/features/{}", rollback.signal.flag_key)
        feature = self.api.get(path)["feature"]
        if environments := feature.get("environments"):
            check_environment(self.environment, environments)
        rollback.check_disabling()
        rollback.authorize(parse_timestamp(feature["dateUpdated"]), "disable the feature in GrowthBook", CODE_DEFAULT)

        change = {"environments": {self.environment: False}, "reason": rollback.signal.summary}
        self.api.send("POST", f"{path}/toggle", change)
        return f"Disabled the feature in GrowthBook, so users get {CODE_DEFAULT}"
