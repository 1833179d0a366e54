"""Rolls a flag back in Statsig."""

from collections.abc import Mapping, Sequence
from typing import ClassVar, Final

from contracts.durations import Instant
from responder.flag_services.api import NotFound
from responder.flag_services.base import HttpService, Json, url_path
from responder.flag_services.rollback import NoChange, RollbackRefused, RollbackRequest

_DEFAULTS: Final = (
    "Statsig's default values, which the responder cannot read and which may differ from control's values"
)


class Statsig(HttpService):
    """Disables an experiment's harmful group, which can be undone.

    Statsig's "make decision" action is not used, because it would end the experiment permanently.
    """

    default_url = "https://statsigapi.net"
    token_header = "STATSIG-API-KEY"  # noqa: S105 - no secret
    headers: ClassVar[Mapping[str, str]] = {"STATSIG-API-VERSION": "20240601"}
    pause_s = 1.0  # about 900 changes are allowed in 15 minutes
    needs = ("FLAGS_TOKEN",)

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Disable the experiment's harmful groups, and say what was done. If the flag is a gate, disable the gate."""
        path = url_path("/console/v1/experiments/{}", rollback.signal.flag_key)
        try:
            experiment = self.api.get(path)["data"]
        except NotFound:
            return self._disable_gate(rollback)
        if experiment["status"] not in {"active", "assignment_stopped"}:
            raise RollbackRefused(f"the experiment's status in Statsig is {experiment['status']}; change it by hand")

        names = _harmful_groups(rollback, experiment["groups"])
        groups = f"the group {' and '.join(names)} in Statsig"
        rollback.authorize(_changed_at(experiment), f"disable {groups}", _DEFAULTS)
        self.api.send("POST", f"{path}/disable_groups", {"group_names": names})
        return f"Disabled {groups}, so its users get {_DEFAULTS}"

    def _disable_gate(self, rollback: RollbackRequest) -> str:
        """Roll back a flag that is a feature gate, by disabling it, and say what was done."""
        path = url_path("/console/v1/gates/{}", rollback.signal.flag_key)
        gate = self.api.get(path)["data"]
        rollback.check_disabling()
        served = "false, also in the rules of other gates and experiments that refer to it"
        if rollback.apply and gate.get("isEnabled") is False:
            return NoChange(f"The gate is already disabled in Statsig, so users get {served}")
        rollback.authorize(_changed_at(gate), "disable the gate in Statsig", served)
        self.api.send("PUT", f"{path}/disable")
        return f"Disabled the gate in Statsig, so users get {served}"


def _changed_at(entity: Json) -> Instant:
    """Return when a gate or an experiment was last changed; 0 if it was never changed."""
    return round((entity["lastModifiedTime"] or 0) * 1000)


def _harmful_groups(rollback: RollbackRequest, groups: Sequence[Json]) -> list[str]:
    """Return the names of the groups to disable. With only two groups, the non-control group may have any name."""
    variations_by_group = {group["name"]: _variations(rollback, group) for group in groups}
    if harmful := [name for name in variations_by_group if variations_by_group[name] == {rollback.signal.variation}]:
        return harmful

    non_control_groups = [
        name
        for name in variations_by_group
        if name.lower() != "control" and rollback.target not in variations_by_group[name]
    ]
    is_only_other_group = len(non_control_groups) == 1 and len(groups) - len(non_control_groups) == 1
    # A group that matches some other variation of the flag file is known not to be the harmful one.
    if is_only_other_group and not variations_by_group[non_control_groups[0]]:
        return non_control_groups
    raise RollbackRefused(
        f"no group in Statsig is {rollback.signal.variation}; rename the group to match the flag file"
    )


def _variations(rollback: RollbackRequest, group: Json) -> set[str]:
    """Return the flag file's variations that match a group, by its name or else its parameters."""
    name = group["name"]
    parameters = group.get("parameterValues") or {}
    return rollback.variations(name, None) or rollback.variations(name.lower(), parameters)
