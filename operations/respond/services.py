"""Rolls a flag back through the API of a flag service, or through a webhook."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any, ClassVar, Final, Literal
from urllib.parse import quote

from contracts.errors import SettingsError
from operations.respond.api import Api
from operations.respond.flagd import FlagdFile
from operations.respond.rollback import CODE_DEFAULT, FlagService, Rollback, RollbackRefused

ServiceName = Literal["featbit", "flagd", "flagsmith", "growthbook", "launchdarkly", "unleash", "webhook"]

Json = Mapping[str, Any]

_FLAGSMITH_FIELDS: Final = {"unicode": "string_value", "int": "integer_value", "bool": "boolean_value"}


@dataclass(frozen=True, slots=True)
class _HttpService:
    api: Api
    project: str
    environment: str

    default_url: ClassVar[str] = ""
    token_prefix: ClassVar[str] = ""
    retried: ClassVar[frozenset[int]] = frozenset()
    needs: ClassVar[tuple[str, ...]] = ("FLAGS_TOKEN", "--project", "--environment")


class FeatBit(_HttpService):
    """Targeting rules and the variation of a disabled flag come before the default, so they are changed too."""

    default_url = "https://app-api.featbit.co"
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: Rollback) -> str:
        path = _path("/api/v1/envs/{}/feature-flags/{}", self.environment, rollback.signal.flag_key)
        flag = self.api.get(path)["data"]
        target = _find_target(rollback, flag["variations"], "FeatBit")["id"]
        harmful = {each["id"] for each in flag["variations"] if rollback.is_harmful(each["name"], each.get("value"))}
        kept = sum(len(users["keyIds"]) for users in flag.get("targetUsers") or () if users["variationId"] in harmful)
        exception = f", except {kept:,} who are targeted individually" if kept else ""
        rollback.authorize(_microseconds(flag["updatedAt"]), "change the flag in FeatBit", rollback.target + exception)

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


class Flagsmith(_HttpService):
    """A disabled feature keeps its value and its variants, so these are changed too; so are its segment overrides."""

    default_url = "https://api.flagsmith.com"
    token_prefix = "Api-Key "  # noqa: S105 - no secret

    def roll_back(self, rollback: Rollback) -> str:
        feature = self._find_feature(rollback.signal.flag_key)
        path = _path("/api/__future__/environments/{}/features/{}/", self.environment, feature["id"])
        flag = self.api.get(path)
        default, overrides = flag["environment_default"], flag["segment_overrides"]
        value, served = _flagsmith_value(rollback, feature, [default, *overrides])
        changed_at = self._changed_at(feature["id"], has_overrides=bool(overrides))
        rollback.authorize(changed_at, "disable the feature and its variants in Flagsmith", served)

        def rolled_back(state: Json) -> Json:
            change: dict[str, object] = {"enabled": False}
            if value is not None:
                change["value"] = value
            if state.get("variants"):
                change["variants"] = [{"id": variant["id"], "weight": 0} for variant in state["variants"]]
            return change

        change: dict[str, object] = {"environment_default": rolled_back(default)}
        if overrides:
            change["segment_overrides"] = [
                {"segment": {"id": override["segment"]["id"]}, **rolled_back(override)} for override in overrides
            ]
        self.api.send("PATCH", path, change)
        return f"Disabled the feature, its variants and its segment overrides in Flagsmith, so users get {served}"

    def _find_feature(self, name: str) -> Json:
        features: list[Json] = self.api.get(_path("/api/v1/projects/{}/features/?search={}", self.project, name))[
            "results"
        ]
        for feature in features:
            if feature["name"] == name:
                return feature
        raise RollbackRefused("the Flagsmith project has no such feature")

    def _changed_at(self, feature: int, *, has_overrides: bool) -> int:
        defaults = _path("/api/v1/environments/{}/featurestates/?feature={}", self.environment, feature)
        states = self.api.get(defaults)["results"]
        if has_overrides:
            environment = states[0]["environment"]
            every = _path("/api/v1/features/featurestates/?environment={}&feature={}", environment, feature)
            states += self.api.get(every)["results"]
        return max(_microseconds(state["updated_at"]) for state in states)


def _flagsmith_value(rollback: Rollback, feature: Json, states: Sequence[Json]) -> tuple[Json | None, str]:
    """Return the value that a feature should have, and what users then get. An on/off feature has none."""
    options = feature.get("multivariate_options") or ()
    named = [(option.get("key"), _typed(option[_FLAGSMITH_FIELDS[option["type"]]])) for option in options]
    unnamed = [(None, state["value"]) for state in states if (state.get("value") or {}).get("value")]
    if not named and not unnamed:
        rollback.check_disabling()
        return None, CODE_DEFAULT

    planned = rollback.contract.flag.variations.get(rollback.target) if rollback.contract else None
    of_file = [(rollback.target, _typed(planned))] if isinstance(planned, str | bool) else []
    for name, value in [*named, *unnamed, *of_file]:
        if rollback.is_target(name, value["value"]):
            return value, rollback.target

    # Flagsmith calls the value beside the variants "control".
    base = states[0].get("value") or _typed("")
    has_harmful_variant = any(rollback.is_harmful(name, value["value"]) for name, value in named)
    if rollback.target == "control" and has_harmful_variant and not rollback.variations(None, base["value"]):
        return base, rollback.target
    raise RollbackRefused(f"no value of the feature in Flagsmith is {rollback.target}; add a variant with this key")


def _typed(value: str | int) -> Json:
    """Return a value as Flagsmith's API takes it."""
    if isinstance(value, str):
        return {"type": "string", "value": value}
    return {"type": "boolean" if isinstance(value, bool) else "integer", "value": json.dumps(value)}


class GrowthBook(_HttpService):
    """A disabled feature has the default value of the service's code."""

    default_url = "https://api.growthbook.io"
    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ("FLAGS_TOKEN", "--environment")

    def roll_back(self, rollback: Rollback) -> str:
        path = _path("/api/v2/features/{}", rollback.signal.flag_key)
        feature = self.api.get(path)["feature"]
        rollback.check_disabling()
        rollback.authorize(_microseconds(feature["dateUpdated"]), "disable the feature in GrowthBook", CODE_DEFAULT)

        change = {"environments": {self.environment: False}, "reason": rollback.signal.summary}
        self.api.send("POST", f"{path}/toggle", change)
        return f"Disabled the feature in GrowthBook, so users get {CODE_DEFAULT}"


class LaunchDarkly(_HttpService):
    """A flag that is off serves its off variation, which is the last one unless someone chose another."""

    default_url = "https://app.launchdarkly.com"
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the flag at the same time

    def roll_back(self, rollback: Rollback) -> str:
        path = _path("/api/v2/flags/{}/{}", self.project, rollback.signal.flag_key)
        flag = self.api.get(path)
        state = flag["environments"][self.environment]
        target = _find_target(rollback, flag["variations"], "LaunchDarkly")
        rollback.authorize(state["lastModified"] * 1000, "turn the flag off in LaunchDarkly", rollback.target)

        instructions = [{"kind": "turnFlagOff"}]
        if state.get("offVariation") != flag["variations"].index(target):
            instructions.insert(0, {"kind": "updateOffVariation", "variationId": target["_id"]})
        change = {"environmentKey": self.environment, "instructions": instructions}
        self.api.send("PATCH", path, change, "application/json; domain-model=launchdarkly.semanticpatch")
        return f"Turned the flag off in LaunchDarkly, so users get {rollback.target}"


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
        rollback.check_disabling()
        rollback.authorize(changed_at, "disable the flag in Unleash", CODE_DEFAULT)

        path = _path("/api/admin/projects/{}/features/{}/environments/{}/off", self.project, key, self.environment)
        self.api.send("POST", path)
        return f"Disabled the flag in Unleash, so users get {CODE_DEFAULT}"


class Webhook(_HttpService):
    """The receiver knows when the flag was changed, and decides."""

    token_prefix = "Bearer "  # noqa: S105 - no secret
    needs = ()

    def roll_back(self, rollback: Rollback) -> str:
        rollback.authorize(0, "post the signal to the webhook", "what its receiver chooses")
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
    return service(Api(url, headers, service.retried), project, environment)


def _find_target(rollback: Rollback, variations: Sequence[Json], service: str) -> Json:
    """Return the target among a flag's variations, by its name or else by its value."""
    matching = [each for each in variations if rollback.is_target(each.get("name"), each.get("value"))]
    if not matching:
        raise RollbackRefused(f"the flag has no variation {rollback.target} in {service}; give one this name")
    return max(matching, key=lambda variation: variation.get("name") == rollback.target)


def _path(template: str, *names: object) -> str:
    return template.format(*(quote(str(name), safe="") for name in names))


def _microseconds(text: str) -> int:
    time = datetime.fromisoformat(text)
    return round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1_000_000)
