"""Rolls a flag back in GrowthBook."""

from http import HTTPStatus
from typing import Final

from responder.flag_services.api import NotFound
from responder.flag_services.base import HttpService, Json, check_environment, parse_timestamp, url_path
from responder.flag_services.rollback import CODE_DEFAULT, RollbackRequest

_SERVED: Final = f"{CODE_DEFAULT}, also for any feature that has this one as a prerequisite"


class GrowthBook(HttpService):
    """Disables the feature. SDKs then return the default value from the calling code."""

    default_url = "https://api.growthbook.io"
    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ("FLAGS_TOKEN", "--environment")
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the feature at the same time

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Disable the feature in the configured environment, and say what was done."""
        path, feature = self._read(rollback.signal.flag_key)
        if environments := feature.get("environments"):
            check_environment(self.environment, environments)
        rollback.check_disabling()
        rollback.authorize(parse_timestamp(feature["dateUpdated"]), "disable the feature in GrowthBook", _SERVED)

        change = {"environments": {self.environment: False}, "reason": rollback.signal.summary}
        self.api.send("POST", f"{path}/toggle", change)
        return f"Disabled the feature in GrowthBook, so users get {_SERVED}"

    def _read(self, key: str) -> tuple[str, Json]:
        """Return the feature's API path, and the feature. Servers before 4.4 have it only under `/api/v1`."""
        path = url_path("/api/v2/features/{}", key)
        try:
            return path, self.api.get(path)["feature"]
        except NotFound:
            path = url_path("/api/v1/features/{}", key)
            return path, self.api.get(path)["feature"]
