"""Rolls a flag back, and sets its split, in FeatBit."""

import hashlib
import json
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final
from uuid import uuid4

from contracts.durations import Instant
from contracts.flag_files.exclusions import AttributeValue
from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from responder.flag_services.api import Forbidden
from responder.flag_services.base import HttpService, Json, find_harmful, find_target, parse_timestamp, url_path
from responder.flag_services.rollback import (
    FlagServiceUnavailable,
    NoChange,
    RollbackRefused,
    RollbackRequest,
    malformed_answers_as_outage,
)
from responder.flag_services.splits import (
    ServiceSplit,
    Targeting,
    TargetingRule,
    interpret_targeting,
    name_variations,
    new_default,
    not_understood,
    only_variation,
    rules_for,
    segments_of,
    weights_for,
)

_TOTAL_WEIGHT: Final = 1000  # a split is set in steps of 0.1%
_SEGMENT_PROPERTIES: Final = frozenset({"User is in segment", "User is not in segment"})
"""FeatBit reads the values of a condition on these properties as IDs of its own segments."""


@dataclass(frozen=True, slots=True)
class FeatBit(HttpService):
    """A rollback serves the target wherever the default, a rule or the disabled flag served the harmful variation."""

    _revised_at: dict[tuple[str, str], Instant] = field(default_factory=dict)
    """By flag and revision: the earliest `updatedAt` that was seen."""

    default_url = "https://app-api.featbit.co"
    needs = ("FLAGS_TOKEN", "--environment")
    retried = frozenset({HTTPStatus.CONFLICT})  # the revision is stale

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Serve the rollback target wherever the flag serves a harmful variation, and say what was done.

        Users who are targeted individually keep their variation. The returned text says how many they are.
        """
        path = self._flag_path(rollback.signal.flag_key)
        flag = self.api.get(path)["data"]
        target = find_target(rollback, flag["variations"], "FeatBit")["id"]
        harmful = {variation["id"] for variation in find_harmful(rollback, flag["variations"], "FeatBit")}
        targeted_users = sum(
            len(users["keyIds"]) for users in flag.get("targetUsers") or () if users["variationId"] in harmful
        )
        except_users = f", except {targeted_users:,} who are targeted individually" if targeted_users else ""

        rules = {"/fallthrough": flag["fallthrough"]}
        rules |= {f"/rules/{index}": rule for index, rule in enumerate(flag.get("rules") or ())}
        changes: dict[str, object] = {
            f"{pointer}/variations": _replace_in_rollout(rule["variations"], harmful, target)
            for pointer, rule in rules.items()
            if any(share["id"] in harmful for share in rule["variations"])
        }
        if flag.get("disabledVariationId") in harmful:
            changes["/disabledVariationId"] = target
        if rollback.apply and not changes and not targeted_users:
            return NoChange("No rule in FeatBit serves the variation any more")

        rollback.authorize(
            self._changed_at(rollback, flag), "change the flag in FeatBit", rollback.target_title + except_users
        )
        self._patch(path, flag["revision"], changes)
        warning = ". Delete its scheduled changes, which could serve it again" if self._has_schedule(path) else ""
        return f"Replaced the variation in FeatBit, so its users get {rollback.target_title}{except_users}{warning}"

    def read_split(self, flag: PlannedFlag) -> ServiceSplit:
        """Return the split that the flag has in FeatBit. Raises RollbackRefused if the flag is off."""
        definition = self.api.get(self._flag_path(flag.file.flag_key))["data"]
        if not definition["isEnabled"]:
            raise RollbackRefused("the flag is off in FeatBit; if the release should go on, turn it on")
        names = _variation_names(flag, definition)

        rules = []
        for rule in definition.get("rules") or ():
            served = {names[share["id"]] for share in rule["variations"] if _user_share(share)}
            rules.append(TargetingRule(only_variation(served), _segments(rule), rule))
        shares = sorted(definition["fallthrough"]["variations"], key=lambda share: share["rollout"])
        weights = [(names[share["id"]], _user_share(share)) for share in shares]
        default = names.get(definition.get("disabledVariationId"))
        targeting = Targeting(
            rules,
            weights,
            [*names.values()],
            is_on=True,
            revision=definition["revision"],
            native=definition,
            default=default,
            targeted={names[users["variationId"]] for users in definition.get("targetUsers") or () if users["keyIds"]},
        )
        return interpret_targeting(flag, targeting)

    def set_split(self, flag: PlannedFlag, step: Step, current: ServiceSplit) -> None:
        """Replace the flag's rules and percentage rollout by the step's split. Fails if the revision has changed."""
        definition = current.targeting.native
        identifiers = {name: identifier for identifier, name in _variation_names(flag, definition).items()}
        # FeatBit gives each variation a range of the users between 0 and 1.
        weights = weights_for(flag, step.split, current.targeting, _TOTAL_WEIGHT, first=_safe_first_variation(flag))
        (first, first_weight), (second, _) = weights
        boundary = first_weight / _TOTAL_WEIGHT
        shares = [_rollout_entry(identifiers[first], 0, boundary), _rollout_entry(identifiers[second], boundary, 1)]
        rules = rules_for(flag, step.split, current.targeting)
        targeting = {
            "targetUsers": definition.get("targetUsers") or [],
            "rules": [rule.native or _new_rule(rule, identifiers[str(rule.variation)]) for rule in rules],
            "fallthrough": definition["fallthrough"]
            | {"variations": [share for share in shares if _user_share(share)]},
            "exptIncludeAllTargets": definition.get("exptIncludeAllTargets", True),
        }
        comment = f"Release step {step.number}: {step.kind}, approved by {step.by}"
        path = self._flag_path(flag.file.flag_key)
        revision = current.targeting.revision
        # The default is set first, so that a flag with the new split is complete.
        if default := new_default(flag, step, current.targeting):
            off_change = {"revision": revision, "comment": comment, "offVariationId": identifiers[default]}
            revision = self._put(path, "off-variation", off_change, {"/disabledVariationId": identifiers[default]})

        change = {"revision": revision, "comment": comment, "targeting": targeting}
        self._put(path, "targeting", change, {f"/{part}": targeting[part] for part in ("rules", "fallthrough")})

    def _put(self, path: str, part: str, change: Json, as_patch: Json) -> str:
        """Replace a part of a flag, and return the new revision. Before version 5.3.3, tokens can only PATCH.

        FeatBit checks no permission for a PATCH, so no PATCH may follow a denied permission. Unlike that refusal, the
        refusal of an old version has no body.
        """
        try:
            return str(self._send_change("PUT", f"{path}/{part}", change))
        except Forbidden as refusal:
            if refusal.has_body:
                raise
        self._patch(path, change["revision"], as_patch)
        return str(self.api.get(path)["data"]["revision"])

    def _patch(self, path: str, revision: object, changes: Json) -> None:
        """Replace the values at some JSON pointers, unless the flag was edited: that may have moved its rules."""
        patch = [{"op": "test", "path": "/revision", "value": revision}]
        patch += [{"op": "replace", "path": pointer, "value": value} for pointer, value in changes.items()]
        try:
            self._send_change("PATCH", path, patch)
        except RollbackRefused:
            if self.api.get(path)["data"]["revision"] != revision:  # perhaps by another responder; that needs no person
                raise FlagServiceUnavailable("the flag in FeatBit has just been changed") from None
            raise

    def _flag_path(self, key: str) -> str:
        return url_path("/api/v1/envs/{}/feature-flags/{}", self.environment, key)

    def _send_change(self, method: str, path: str, body: object) -> object:
        """Send a change, and return the `data` of the response. Raises RollbackRefused if that reports a failure."""
        answer = json.loads(self.api.send(method, path, body))
        if not answer["success"]:
            raise RollbackRefused(f"FeatBit rejected the change: {answer['errors']}")
        return answer.get("data")

    def _changed_at(self, rollback: RollbackRequest, flag: Json) -> Instant:
        """Return when the flag itself was last changed.

        An edit of a segment also moves `updatedAt` of the flags that use it, but adds neither a revision nor an entry
        to their audit log.
        """
        changed_at = parse_timestamp(flag["updatedAt"])
        # While the revision is unchanged, keep the time at which it was first seen.
        changed_at = self._revised_at.setdefault((rollback.signal.flag_key, flag["revision"]), changed_at)
        if rollback.may_undo_restart(changed_at):  # before that blocks the rollback, ask the more exact audit log
            with suppress(RollbackRefused, FlagServiceUnavailable), malformed_answers_as_outage():
                path = url_path("/api/v1/envs/{}/audit-logs?refType=FeatureFlag&refId={}", self.environment, flag["id"])
                return max(parse_timestamp(entry["createdAt"]) for entry in self.api.get(path)["data"]["items"])
        return changed_at

    def _has_schedule(self, path: str) -> bool:
        """Return whether the flag is known to have a scheduled change. FeatBit applies it even after a rollback."""
        with suppress(RollbackRefused, FlagServiceUnavailable), malformed_answers_as_outage():
            changes = self.api.get(f"{path}/pending-changes")["data"]
            return any(change["type"] == "Schedule" and change["status"].startswith("Pending") for change in changes)
        return False


def _replace_in_rollout(split: list[Json], harmful: set[str], target: str) -> list[Json]:
    """Replace the harmful variations in a percentage rollout with the rollback target.

    Users of other variations keep their variation.
    """
    if {share["id"] for share in split} <= {*harmful, target}:
        return [_rollout_entry(target, 0, 1)]
    return [{**share, "id": target} if share["id"] in harmful else share for share in split]


def _safe_first_variation(flag: PlannedFlag) -> str:
    """Return which variation must have the first range, so that users without the dispatch key get control.

    SDKs hash only the flag's key for these users, so they share one position between 0 and 1. Control gets that half.
    """
    digest = hashlib.md5(flag.file.flag_key.encode(), usedforsecurity=False).digest()
    is_in_first_half = abs(int.from_bytes(digest[:4], "little", signed=True)) < 2**30
    return flag.control if is_in_first_half else flag.candidate


def _variation_names(flag: PlannedFlag, definition: Json) -> dict[str, str]:
    """Return the flag file's name of each variation, by FeatBit's ID."""
    variations = definition["variations"]
    names = name_variations(flag, variations)
    return {variation["id"]: name for name, variation in zip(names, variations, strict=True)}


def _rollout_entry(variation: str, start: float, end: float) -> Json:
    """Return the entry of a percentage rollout that serves a variation to a range of users, such as 0 to 0.05."""
    return {"id": variation, "rollout": [start, end], "exptRollout": 1}


def _user_share(share: Json) -> float:
    """Return the share of users in one entry of a percentage rollout: 0.05 for the range 0.95 to 1."""
    start, end = share["rollout"]
    return float(end - start)


def _segments(rule: Json) -> list[AttributeValue]:
    """Return the segments that a rule matches; empty unless its only condition lists values of one attribute."""
    match rule["conditions"]:
        case [{"property": attribute}] if attribute in _SEGMENT_PROPERTIES:
            return []
        case [{"property": attribute, "op": "IsOneOf", "value": values}]:
            return segments_of(attribute, json.loads(values))
        case [{"property": attribute, "op": "Equal", "value": value}]:
            return segments_of(attribute, [value])
        case _:
            return []


def _new_rule(rule: TargetingRule, variation: str) -> Json:
    """Return a new rule in FeatBit's format, which serves the variation with this ID to the rule's segments."""
    if rule.attribute in _SEGMENT_PROPERTIES:
        raise not_understood(f"FeatBit reserves the attribute {rule.attribute!r}; rename it")
    condition = {"id": str(uuid4()), "property": rule.attribute, "op": "IsOneOf", "value": json.dumps(rule.values)}
    return {
        "id": str(uuid4()),
        "name": f"Release: {rule.variation} by {rule.attribute}",
        "dispatchKey": None,
        "includedInExpt": False,
        "conditions": [condition],
        "variations": [_rollout_entry(variation, 0, 1)],
    }
