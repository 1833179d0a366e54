"""Rolls a flag back in Unleash."""

import re
from typing import Final

from operations.respond.rollback import CODE_DEFAULT, RollbackRefused, RollbackRequest
from operations.respond.services.base import HttpService, check_environment, parse_timestamp, url_path


class Unleash(HttpService):
    """Disables the flag. The time of its last change comes from its event log, since the flag does not record it."""

    _NO_CHANGE: Final = re.compile("tagged|favorited|stale|metadata|link")

    def roll_back(self, rollback: RollbackRequest) -> str:
        key = rollback.signal.flag_key
        path = url_path("/api/admin/projects/{}/features/{}", self.project, key)
        environments = self.api.get(path)["environments"]
        check_environment(self.environment, [environment["name"] for environment in environments])

        try:
            events = self.api.get(url_path("/api/admin/search/events?feature=IS:{}", key))["events"]
        except RollbackRefused:  # older servers have only this endpoint, which newer servers deprecate
            events = self.api.get(url_path("/api/admin/events/{}", key))["events"]

        changed_at = 0
        for event in events:
            if event.get("environment") in {None, self.environment} and not self._NO_CHANGE.search(event["type"]):
                changed_at = max(changed_at, parse_timestamp(event["createdAt"]))
        rollback.check_disabling()
        rollback.authorize(changed_at, "disable the flag in Unleash", CODE_DEFAULT)

        self.api.send("POST", path + url_path("/environments/{}/off", self.environment))
        return f"Disabled the flag in Unleash, so users get {CODE_DEFAULT}"
