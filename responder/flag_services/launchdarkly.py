"""Rolls a flag back, and sets its split, in LaunchDarkly."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import ClassVar, Final

from contracts.releases.planned_flags import PlannedFlag
from contracts.releases.steps import Step
from responder.flag_services.api import BadRequest, Forbidden
from responder.flag_services.base import HttpService, Json, check_environment, find_harmful, find_target, url_path
from responder.flag_services.launchdarkly_splits import read_targeting, write_targeting
from responder.flag_services.rollback import FlagServiceUnavailable, NoChange, RollbackRefused, RollbackRequest
from responder.flag_services.splits import ServiceSplit, interpret_targeting, new_default, new_seed

_SEMANTIC_PATCH: Final = "application/json; domain-model=launchdarkly.semanticpatch"
_DEPENDENTS: Final = "and the off variation of any flag that has this one as a prerequisite"


class LaunchDarkly(HttpService):
    """A rollback replaces the harmful variation, and turns the flag off only if LaunchDarkly rejects that.

    A flag that is off also turns off all flags that have it as a prerequisite.
    """

    default_url = "https://app.launchdarkly.com"
    headers: ClassVar[Mapping[str, str]] = {"LD-API-Version": "20240415"}  # or else the token's version would apply
    retried = frozenset({HTTPStatus.CONFLICT})  # another request changed the flag at the same time

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Replace the harmful variations by the target in all rules, and say what was done.

        If LaunchDarkly refuses that, the flag is turned off instead, unless it also serves a third variation.
        """
        key = rollback.signal.flag_key
        flag, state = self._read(key)
        variations = flag["variations"]  # rules refer to a variation by its index in this list
        target = variations.index(find_target(rollback, variations, "LaunchDarkly"))
        harmful = {variations.index(variation) for variation in find_harmful(rollback, variations, "LaunchDarkly")}
        served = _served_variations(state)
        if not served:
            return self._turn_off(rollback, flag, target)

        patch = [*_replacements(state, harmful, target)]
        if rollback.apply and not patch:
            return NoChange("No rule in LaunchDarkly serves the variation any more")
        rollback.authorize(state["lastModified"] * 1000, "replace the variation in LaunchDarkly", rollback.target_title)
        try:
            warning = self._force_patch(key, self._in_environment(patch))
        except RollbackRefused:
            _, current_state = self._read(key)
            if current_state != state:
                raise FlagServiceUnavailable("the flag in LaunchDarkly has just been changed") from None
            serves_third_variation = bool(served - {*harmful, target})
            if serves_third_variation:  # turning the flag off would take it from its users
                raise
            return self._turn_off(rollback, flag, target)  # a running experiment of LaunchDarkly locks its rule
        return f"Replaced the variation in LaunchDarkly, so its users get {rollback.target_title}{warning}"

    def read_split(self, flag: PlannedFlag) -> ServiceSplit:
        definition, state = self._read(flag.file.flag_key)
        return interpret_targeting(flag, read_targeting(flag, definition["variations"], state))

    def set_split(self, flag: PlannedFlag, step: Step, current: ServiceSplit) -> None:
        patch = write_targeting(flag, step.split, current.targeting)
        path = self._flag_path(flag.file.flag_key)
        _, names = current.targeting.native
        if default := new_default(flag, step, current.targeting):
            patch.append({"op": "replace", "path": "offVariation", "value": names.index(default)})
        if seed := new_seed(flag, step, current):
            with suppress(BadRequest, Forbidden):  # a role may forbid changing the salt; the step works without that
                self.api.send(
                    "PATCH", path, self._in_environment([*patch, {"op": "replace", "path": "salt", "value": seed}])
                )
                return
        self.api.send("PATCH", path, self._in_environment(patch))

    def _flag_path(self, key: str) -> str:
        return url_path("/api/v2/flags/{}/{}", self.project, key)

    def _read(self, key: str) -> tuple[Json, Json]:
        """Return a flag, and its state in the environment."""
        flag = self.api.get(self._flag_path(key))
        check_environment(self.environment, flag["environments"])
        return flag, flag["environments"][self.environment]

    def _in_environment(self, patch: list[Json]) -> list[Json]:
        """Prefix the paths of a JSON Patch, so that it applies to the configured environment."""
        return [{**operation, "path": f"/environments/{self.environment}/{operation['path']}"} for operation in patch]

    def _turn_off(self, rollback: RollbackRequest, flag: Json, target: int) -> str:
        """Turn the flag off, with the target as its off variation. LaunchDarkly's default is the last variation."""
        state = flag["environments"][self.environment]
        served = f"{rollback.target_title}, {_DEPENDENTS}"
        rollback.authorize(state["lastModified"] * 1000, "turn the flag off in LaunchDarkly", served)

        instructions = [{"kind": "turnFlagOff"}]
        if state.get("offVariation") != target:
            instructions.insert(0, {"kind": "updateOffVariation", "variationId": flag["variations"][target]["_id"]})
        change = {"environmentKey": self.environment, "instructions": instructions}
        warning = self._force_patch(rollback.signal.flag_key, change, _SEMANTIC_PATCH)
        return f"Turned the flag off in LaunchDarkly, so users get {served}{warning}"

    def _force_patch(self, key: str, patch: object, content_type: str = "application/json") -> str:
        """Send a patch, even if it conflicts with a scheduled change or an approval request.

        Returns a warning to append to the rollback's description if there was a conflict, and otherwise "".
        """
        try:
            self.api.send("PATCH", self._flag_path(key), patch, content_type)
        except BadRequest:
            self.api.send("PATCH", f"{self._flag_path(key)}?ignoreConflicts=true", patch, content_type)
            return ". That conflicts with a scheduled change or an approval request of the flag; delete it"
        return ""


def _rules(state: Json) -> Iterator[tuple[str, Json]]:
    """Yield each part of an environment that has a `variation` or a `rollout`, with its JSON pointer."""
    yield "fallthrough", state.get("fallthrough") or {}
    for kind in ("targets", "contextTargets", "rules"):
        for number, rule in enumerate(state.get(kind) or ()):
            yield f"{kind}/{number}", rule


def _rollout_entries(rule: Json) -> list[Json]:
    """Return the entries of a rule's percentage rollout, each with `variation` and `weight`; empty if it has none."""
    return [*(rule.get("rollout") or {}).get("variations", ())]


def _served_variations(state: Json) -> set[int | None]:
    """Return the indexes of the variations that an environment serves."""
    # Users also get the off variation if they fail a prerequisite.
    serves_off_variation = state.get("on") is False or state.get("prerequisites")
    served = {state.get("offVariation")} if serves_off_variation else set()
    for _, rule in _rules(state):
        served.update(share["variation"] for share in _rollout_entries(rule) if share["weight"])
        if rule.get("variation") is not None:
            served.add(rule["variation"])
    return served


def _replacements(state: Json, harmful: Collection[int], target: int) -> Iterator[Json]:
    """Yield the JSON Patch that serves the target in place of the harmful variations.

    That includes the off variation, in case a person turns the flag off next. The operation `test` fails if somebody
    has just reordered the rules.
    """
    if state.get("offVariation") in harmful:
        yield from _checked_replace("offVariation", state["offVariation"], target)
    for pointer, rule in _rules(state):
        if rule.get("variation") in harmful:
            yield from _checked_replace(f"{pointer}/variation", rule["variation"], target)
        yield from _rollout_replacements(pointer, _rollout_entries(rule), harmful, target)


def _rollout_replacements(
    rule_pointer: str, shares: list[Json], harmful: Collection[int], target: int
) -> Iterator[Json]:
    """Yield the JSON Patch that gives the harmful variations' users in a percentage rollout to the target.

    If the target is the only other variation, it gets all the weight, so that each variation stays listed once.
    Otherwise that would shift the users of a third variation, so each harmful entry is pointed at the target instead.
    """
    is_target_alone = [share["variation"] for share in shares if share["variation"] not in harmful] == [target]
    total_weight = sum(share["weight"] for share in shares)
    for number, share in enumerate(shares):
        pointer = f"{rule_pointer}/rollout/variations/{number}"
        new_weight = 0 if share["variation"] in harmful else total_weight
        if is_target_alone and share["weight"] != new_weight:
            yield from _checked_replace(f"{pointer}/weight", share["weight"], new_weight)
        elif share["weight"] and share["variation"] in harmful:
            yield from _checked_replace(f"{pointer}/variation", share["variation"], target)


def _checked_replace(pointer: str, old: int, new: int) -> list[Json]:
    """Return the JSON Patch operations that replace a value, and fail if it is no longer `old`."""
    return [{"op": "test", "path": pointer, "value": old}, {"op": "replace", "path": pointer, "value": new}]
