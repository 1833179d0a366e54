"""Rolls a flag back through the API of a flag service, or through a webhook."""

import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import ClassVar, Final, Literal
from urllib.parse import quote

from contracts.errors import SettingsError
from operations.respond.api import Api
from operations.respond.flagd import FlagdFile
from operations.respond.rollback import FlagService, Rollback, RollbackRefused

ServiceName = Literal["featbit", "flagd", "flagsmith", "growthbook", "launchdarkly", "unleash", "webhook"]


@dataclass(frozen=True, slots=True)
class _HttpService:
    api: Api
    project: str
    environment: str

    default_url: ClassVar[str] = ""
    token_prefix: ClassVar[str] = ""
    needs: ClassVar[tuple[str, ...]] = ("FLAGS_TOKEN", "--project", "--environment")


class FeatBit(_HttpService):
    """Targeting rules come before the default, so those that serve the variation are changed too."""

    default_url = "https://app-api.featbit.co"
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: Rollback) -> str:
        path = _path("/api/v1/envs/{}/feature-flags/{}", self.environment, rollback.signal.flag_key)
        flag = self.api.get(path)["data"]
        ids = {variation["name"]: variation["id"] for variation in flag["variations"]}
        if rollback.target not in ids:
            raise RollbackRefused(f"the flag has no variation {rollback.target} in FeatBit")
        rollback.authorize(_microseconds(flag["updatedAt"]), f"serve {rollback.target} in FeatBit")

        places = ["/fallthrough"]
        for index, rule in enumerate(flag.get("rules") or ()):
            if any(served["id"] == ids.get(rollback.signal.variation) for served in rule["variations"]):
                places.append(f"/rules/{index}")

        target = [{"id": ids[rollback.target], "rollout": [0, 1], "exptRollout": 1}]
        patch = [{"op": "replace", "path": f"{place}/variations", "value": target} for place in places]
        answer = json.loads(self.api.send("PATCH", path, patch))
        if not answer["success"]:
            raise RollbackRefused(f"FeatBit rejected the change: {answer['errors']}")
        return f"Set the default and {len(places) - 1} of the targeting rules to {rollback.target} in FeatBit"


class Flagsmith(_HttpService):
    """Segment overrides come before the default, so they are disabled too."""

    default_url = "https://api.flagsmith.com"
    token_prefix = "Api-Key "  # noqa: S105 - no secret

    def roll_back(self, rollback: Rollback) -> str:
        feature = self._find_feature(rollback.signal.flag_key)
        path = _path("/api/__future__/environments/{}/features/{}/", self.environment, feature)
        overrides = self.api.get(path)["segment_overrides"]

        defaults = _path("/api/v1/environments/{}/featurestates/?feature={}", self.environment, feature)
        states = self.api.get(defaults)["results"]
        if overrides:
            every = _path(
                "/api/v1/features/featurestates/?environment={}&feature={}", states[0]["environment"], feature
            )
            states += self.api.get(every)["results"]
        changed_at = max(_microseconds(state["updated_at"]) for state in states)
        rollback.authorize(changed_at, "disable the feature in Flagsmith")

        change: dict[str, object] = {"environment_default": {"enabled": False}}
        if overrides:
            segments = [override["segment"]["id"] for override in overrides]
            change["segment_overrides"] = [{"segment": {"id": segment}, "enabled": False} for segment in segments]
        self.api.send("PATCH", path, change)
        return "Disabled the feature and its segment overrides in Flagsmith"

    def _find_feature(self, name: str) -> int:
        for feature in self.api.get(_path("/api/v1/projects/{}/features/?search={}", self.project, name))["results"]:
            if feature["name"] == name:
                return int(feature["id"])
        raise RollbackRefused("the Flagsmith project has no such feature")


class GrowthBook(_HttpService):
    """A disabled feature has the default value of the service's code."""

    default_url = "https://api.growthbook.io"
    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: Rollback) -> str:
        path = _path("/api/v2/features/{}", rollback.signal.flag_key)
        feature = self.api.get(path)["feature"]
        rollback.authorize(_microseconds(feature["dateUpdated"]), "disable the feature in GrowthBook")

        change = {"environments": {self.environment: False}, "reason": rollback.signal.summary}
        self.api.send("POST", f"{path}/toggle", change)
        return "Disabled the feature in GrowthBook"


class LaunchDarkly(_HttpService):
    """A flag that is off serves its off variation."""

    default_url = "https://app.launchdarkly.com"

    def roll_back(self, rollback: Rollback) -> str:
        path = _path("/api/v2/flags/{}/{}", self.project, rollback.signal.flag_key)
        state = self.api.get(path)["environments"][self.environment]
        rollback.authorize(state["lastModified"] * 1000, "turn the flag off in LaunchDarkly")

        change = {"environmentKey": self.environment, "instructions": [{"kind": "turnFlagOff"}]}
        self.api.send("PATCH", path, change, "application/json; domain-model=launchdarkly.semanticpatch")
        return "Turned the flag off in LaunchDarkly"


class Unleash(_HttpService):
    """A flag has no change time, but its events do."""

    _NO_CHANGE: Final = re.compile("tagged|favorited|stale|metadata|link")

    def roll_back(self, rollback: Rollback) -> str:
        key = rollback.signal.flag_key
        try:
            events = self.api.get(_path("/api/admin/search/events?feature=IS:{}", key))["events"]
        except RollbackRefused:  # older servers have only this endpoint, which newer ones deprecate
            events = self.api.get(_path("/api/admin/events/{}", key))["events"]

        changed_at = 0
        for event in events:
            if event.get("environment") in {None, self.environment} and not self._NO_CHANGE.search(event["type"]):
                changed_at = max(changed_at, _microseconds(event["createdAt"]))
        rollback.authorize(changed_at, "disable the flag in Unleash")

        path = _path("/api/admin/projects/{}/features/{}/environments/{}/off", self.project, key, self.environment)
        self.api.send("POST", path)
        return "Disabled the flag in Unleash"


class Webhook(_HttpService):
    """The receiver knows when the flag was changed, and decides."""

    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ()

    def roll_back(self, rollback: Rollback) -> str:
        rollback.authorize(0, "post the signal to the webhook")
        self.api.send("POST", "", json.loads(rollback.signal.to_bytes()))
        return "Posted the signal to the webhook"


_SERVICES: Final[dict[str, type[FeatBit | Flagsmith | GrowthBook | LaunchDarkly | Unleash | Webhook]]] = {
    "featbit": FeatBit,
    "flagsmith": Flagsmith,
    "growthbook": GrowthBook,
    "launchdarkly": LaunchDarkly,
    "unleash": Unleash,
    "webhook": Webhook,
}


def flag_service(name: ServiceName, *, url: str, token: str, project: str, environment: str) -> FlagService:
    """Return the service. Raises SettingsError if something that it needs is missing."""
    if name == "flagd":
        return FlagdFile(Path(url.removeprefix("file:")))

    service = _SERVICES[name]
    url = url or service.default_url
    if not re.fullmatch(r"https?://[!-~]+", url):
        raise SettingsError(f"{name} needs --url, beginning with https:// or http://; set it")
    if service is not Webhook:
        url = url.rstrip("/").removesuffix("/api")

    given = {"FLAGS_TOKEN": token, "--project": project, "--environment": environment}
    if missing := [option for option in service.needs if not given[option]]:
        raise SettingsError(f"{name} needs more settings; set {' and '.join(missing)}")

    headers = {"Authorization": service.token_prefix + token.strip()} if token else {}
    return service(Api(url, headers), project, environment)


def _path(template: str, *names: object) -> str:
    return template.format(*(quote(str(name), safe="") for name in names))


def _microseconds(text: str) -> int:
    time = datetime.fromisoformat(text)
    return round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1_000_000)
