"""Statsig: turns the results of experiments into assignments. Works with statsig-python-core, and with statsig 0.72.

    experiments = Experiments(statsig, Assignments({"answer_model": "user"}), {"Test": "candidate"})
    experiment = statsig.get_experiment(user, "answer_model")
    with evidence.run(experiments.assignment(user, experiment)) as run:

Only users who were randomised into a group are assigned. A `group_name` does not prove that: overridden users also have
a group name, and so does everyone once the experiment is decided.
"""
# ruff: noqa: ANN401 - the two SDKs have different types

from collections.abc import Mapping
from typing import Any

from evidence_client.assignments import Assignment, Assignments, NamesOfVariations, VariationNames
from evidence_client.guard import none_on_error, warn_once

__all__ = ["Experiments"]


class Experiments:
    """Stores assignments in `assignments`. The unit is the user's ID of the experiment's ID type."""

    def __init__(self, statsig: Any, assignments: Assignments, variations: NamesOfVariations | None = None) -> None:
        """`variations` maps group names to the flag file's names, optionally per flag. "Control" becomes "control"."""
        self.assignments = assignments
        self._statsig = statsig
        self._variations = VariationNames(variations)

    @none_on_error
    def assignment(self, user: Any, experiment: Any) -> Assignment | None:
        """Return the assignment in a result of `get_experiment`; None if the user is outside the test."""
        flag = experiment.name
        if flag not in self.assignments.flags:
            return None
        groups = self._groups(flag)
        if not groups:
            warn_once(
                f"{flag} assigns nothing, because Statsig lists no experiment groups for it; "
                "in place of a gate's pass percentage, use an experiment with uneven group sizes"
            )
            return None
        unit_id = _unit_id(user, groups[0]["id_type"])
        if not unit_id:
            return None

        variation = self._variations.name(flag, experiment.group_name)
        if variation == "Control":
            variation = "control"
        is_randomised = any(group["rule_id"] == experiment.rule_id for group in groups)
        has_lost_parameters = not experiment.value and any(group["return_value"] for group in groups)
        # Users of a disabled group get no parameters, so the service runs its default route for them.
        is_disabled = has_lost_parameters and variation != "control"
        if is_disabled or not is_randomised:
            self.assignments.decided_nothing(flag, unit_id)
            return self.assignments.of(flag, unit_id)

        context = {
            "country": user.country,
            "locale": user.locale,
            "appVersion": user.app_version,
            **(user.custom or {}),
        }
        return self.assignments.remember(flag, unit_id, variation, experiment.value, context)

    def _groups(self, flag: str) -> list[Mapping[str, Any]]:
        result = self._statsig.get_experiment_groups(flag)
        return list((result if isinstance(result, Mapping) else result.to_dict())["groups"])


def _unit_id(user: Any, id_type: str) -> str | None:
    ids = {name.lower(): value for name, value in (user.custom_ids or {}).items()} | {"userid": user.user_id}
    unit_id = ids.get(id_type.lower())
    return None if unit_id is None else str(unit_id)
