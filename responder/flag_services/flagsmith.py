"""Rolls a flag back in Flagsmith."""

import json
from collections.abc import Sequence
from typing import Final

from contracts.durations import Instant
from responder.flag_services.base import HttpService, Json, parse_timestamp, url_path
from responder.flag_services.rollback import CODE_DEFAULT, RollbackRefused, RollbackRequest

_TOTAL_WEIGHT: Final = 100
_FLAGSMITH_FIELDS: Final = {"unicode": "string_value", "int": "integer_value", "bool": "boolean_value"}


class Flagsmith(HttpService):
    """Disables the feature and its segment overrides.

    It also replaces the harmful variation's value, because SDKs return a feature's value even while the feature is
    disabled.
    """

    default_url = "https://api.flagsmith.com"
    token_prefix = "Api-Key "  # noqa: S105 - no secret

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Disable the feature and its segment overrides, give them the target's value, and say what was done."""
        feature = self._find_feature(rollback.signal.flag_key)
        if not rollback.apply:  # a real change gets the status 409
            self._check_direct_changes()
        path = url_path("/api/__future__/environments/{}/features/{}/", self.environment, feature["id"])
        flag = self.api.get(path)
        default = flag["environment_default"]
        overrides = flag["segment_overrides"]
        value, served = _target_value(rollback, feature, [default, *overrides])
        if value is not None and any(_keeps_other_value(rollback, state, value) for state in [default, *overrides]):
            served += ", or the harmless base value that the feature already had for them"
        changed_at = self._changed_at(feature["id"], has_overrides=bool(overrides))
        rollback.authorize(changed_at, "disable the feature and its variants in Flagsmith", served)

        def rollback_change(state: Json) -> Json:
            """Return the change that rolls back one state: the environment's default, or a segment override."""
            change: dict[str, object] = {"enabled": False}
            if value is not None and not _keeps_other_value(rollback, state, value):
                change["value"] = value
            if state.get("variants"):
                change["variants"] = [{"id": variant["id"], "weight": 0} for variant in state["variants"]]
            return change

        change: dict[str, object] = {"environment_default": rollback_change(default)}
        if overrides:
            change["segment_overrides"] = [
                {"segment": {"id": override["segment"]["id"]}, **rollback_change(override)} for override in overrides
            ]
        self.api.send("PATCH", path, change)
        return f"Disabled the feature, its variants and its segment overrides in Flagsmith, so users get {served}"

    def _find_feature(self, name: str) -> Json:
        path = url_path("/api/v1/projects/{}/features/?search={}", self.project, name)
        features: list[Json] = self.api.get(path)["results"]
        for feature in features:
            if feature["name"] == name:
                return feature
        raise RollbackRefused("the Flagsmith project has no such feature")

    def _check_direct_changes(self) -> None:
        """Raise RollbackRefused if the environment accepts changes only through change requests."""
        environment = self.api.get(url_path("/api/v1/environments/{}/", self.environment))
        if environment.get("minimum_change_request_approvals") is not None:  # also with 0 approvals
            raise RollbackRefused(
                "the Flagsmith environment requires change requests, which no token can bypass; turn them off, or roll"
                " back by hand"
            )

    def _changed_at(self, feature_id: int, *, has_overrides: bool) -> Instant:
        """Return when the feature's default or any of its segment overrides was last changed.

        An override for one identity is no restart, and a rollback leaves it alone.
        """
        defaults_path = url_path("/api/v1/environments/{}/featurestates/?feature={}", self.environment, feature_id)
        states = self.api.get(defaults_path)["results"]
        if has_overrides:
            environment = states[0]["environment"]
            all_states_path = url_path(
                "/api/v1/features/featurestates/?environment={}&feature={}", environment, feature_id
            )
            states += self.api.get(all_states_path)["results"]
        return max(parse_timestamp(state["updated_at"]) for state in states if state.get("identity") is None)


def _target_value(rollback: RollbackRequest, feature: Json, states: Sequence[Json]) -> tuple[Json | None, str]:
    """Return the feature value that stands for the rollback target, and a description of what users then get.

    The value is looked up among the feature's variants, then its base values, then in the flag file. It is None for an
    on/off feature, which has no values. Raises RollbackRefused if no value matches.
    """
    options = feature.get("multivariate_options") or ()
    variant_values = [
        (option.get("key"), _to_api_value(option[_FLAGSMITH_FIELDS[option["type"]]])) for option in options
    ]
    base_values = [(None, state["value"]) for state in states if (state.get("value") or {}).get("value")]
    if not variant_values and not base_values:
        rollback.check_disabling()
        return None, CODE_DEFAULT

    declared_value = rollback.contract.flag.variations.get(rollback.target) if rollback.contract else None
    from_flag_file = (
        [(rollback.target, _to_api_value(declared_value))] if isinstance(declared_value, str | bool) else []
    )
    for name, value in [*variant_values, *base_values, *from_flag_file]:
        if rollback.is_target(name, value["value"]):
            return value, rollback.target

    # Flagsmith calls a multivariate feature's base value "control".
    base = states[0].get("value") or _to_api_value("")
    has_harmful_variant = any(rollback.is_harmful(name, value["value"]) for name, value in variant_values)
    if rollback.target == "control" and has_harmful_variant and not rollback.variations(None, base["value"]):
        return base, rollback.target
    raise RollbackRefused(f"no value of the feature in Flagsmith is {rollback.target}; add a variant of that name")


def _keeps_other_value(rollback: RollbackRequest, state: Json, target: Json) -> bool:
    """Return whether some users get a base value that is neither harmful nor the target, such as `off`."""
    base = (state.get("value") or {}).get("value")
    # The base value goes to the users that the variants' weights leave over.
    is_served = sum(variant["weight"] for variant in state.get("variants") or ()) < _TOTAL_WEIGHT
    return is_served and base != target["value"] and not rollback.is_harmful(None, base)


def _to_api_value(value: str | int) -> Json:
    """Return a value as Flagsmith's API takes it."""
    if isinstance(value, str):
        return {"type": "string", "value": value}
    return {"type": "boolean" if isinstance(value, bool) else "integer", "value": json.dumps(value)}
