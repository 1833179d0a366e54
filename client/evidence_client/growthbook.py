"""GrowthBook: turns experiments and rollouts into assignments. Needs growthbook.

    views = Views(Assignments({"support_answer_model_route": "conversation"}, attributes=["plan"]))
    client = GrowthBook(..., on_experiment_viewed=views.viewed, on_feature_usage=views.used)
    route = client.get_feature_value("support_answer_model_route", default)
    with evidence.run(views.assignments.of("support_answer_model_route", conversation_id)) as run:

A view alone is not an exposure, because it does not show what ran: the run records the exposure. Only random splits
count: forced variations do not, nor do holdouts, whose variation is not the feature's.

A client calls `on_experiment_viewed` only once for each user and variation. If your client serves more than one
request, or the feature has a percentage rollout, pass `on_feature_usage` too.
"""

from __future__ import annotations  # `inspect.signature` would miss the types that only the type checker imports

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from evidence_client.assignments import Assignments, NamesOfVariations, VariationNames
from evidence_client.events import MAX_NAME_LENGTH
from evidence_client.growthbook_rollouts import Rollout, candidate_index, evaluate_both_sides, is_ramp
from evidence_client.guard import warn_once

if TYPE_CHECKING:
    from growthbook import Experiment, FeatureResult, UserContext
    from growthbook import Result as ExperimentResult

__all__ = ["Views"]


class Views:
    """Callbacks for GrowthBook's sync and async clients, which store assignments in `assignments`.

    The unit is the value of the experiment's hash attribute, and the variation is its key. If the experiment has no
    keys, GrowthBook uses "0", "1" and so on; `variations` maps these to the names in the flag file.

    A percentage rollout has no keys. Its variation is the served value, such as "gpt-5" or "true", which the pipeline
    finds in the flag file. If the value is an object, the variation is "candidate" or "control".
    """

    def __init__(self, assignments: Assignments, variations: NamesOfVariations | None = None) -> None:
        """`variations` maps GrowthBook's variation keys to the flag file's names, for all flags or per flag."""
        self.assignments = assignments
        self._variations = VariationNames(variations)
        self._units: dict[str, str] = {}  # the hash attribute of each flag

    def viewed(self, *, experiment: Experiment[Any], result: ExperimentResult[Any], user_context: UserContext) -> None:
        """Store the assignment; the callback for `on_experiment_viewed`."""
        feature = result.featureId
        flag = feature if feature in self.assignments.flags else experiment.key
        is_holdout = result.passthrough and not is_ramp(experiment.key)
        if flag not in self.assignments.flags or is_holdout or not result.hashValue:
            return
        self._units[flag] = result.hashAttribute
        unit_id = str(result.hashValue)
        if not (result.inExperiment and result.hashUsed):
            self.assignments.decided_nothing(flag, unit_id)
            return
        self.assignments.remember(
            flag,
            unit_id,
            self._variation_in(flag, experiment, result),
            result.value,
            user_context.attributes,
            is_experiment=flag != feature,
        )

    def used(self, key: str, result: FeatureResult[Any], user_context: UserContext) -> None:
        """Store the assignment, or record that the unit is in no experiment; the callback for `on_feature_usage`."""
        split = self._split_behind(key, result)
        if split.experiment is not None and split.experimentResult is not None:
            self.viewed(experiment=split.experiment, result=split.experimentResult, user_context=user_context)
        elif isinstance(split.value, Rollout):
            self._assign_by_rollout(key, split.value, result.value, user_context.attributes)
        elif key in self._units:
            self.assignments.decided_nothing(key, str(user_context.attributes.get(self._units[key])))

    def _split_behind(self, flag: str, result: FeatureResult[Any]) -> FeatureResult[Any]:
        """Return the evaluation that shows which random split led to a forced or default value, or else `result`."""
        if flag not in self.assignments.flags or result.source not in ("force", "defaultValue"):
            return result
        try:
            return evaluate_both_sides(flag) or result
        except Exception as error:  # noqa: BLE001 - another version of the SDK; experiments still work
            warn_once(
                f"percentage rollouts of {flag} assign nothing ({error}); "
                "pass views.used itself as on_feature_usage, or use an experiment rule with uneven weights"
            )
            return result

    def _assign_by_rollout(self, flag: str, rollout: Rollout, served: object, attributes: Mapping[str, Any]) -> None:
        attribute = next(name for name in rollout.hash_attributes if name and attributes.get(name) not in (None, ""))
        self._units[flag] = attribute
        variation = self._variations.name(flag, _name_of(served, is_candidate=served == rollout.value))
        self.assignments.remember(flag, str(attributes[attribute]), variation, served, attributes)

    def _variation_in(self, flag: str, experiment: Experiment[Any], result: ExperimentResult[Any]) -> str:
        """Return the name of an experiment's variation. Without a name, a monitored ramp is named like a rollout."""
        name = self._variations.name(flag, result.key)
        if name.isdigit() and is_ramp(experiment.key):
            is_candidate = result.variationId == candidate_index(experiment.key)
            return self._variations.name(flag, _name_of(result.value, is_candidate=is_candidate))
        return name


def _name_of(value: object, *, is_candidate: bool) -> str:
    """Return a served value as text, if it can stand for its variation in events."""
    if isinstance(value, (bool, int, float)):
        return json.dumps(value)
    if isinstance(value, str) and 0 < len(value) <= MAX_NAME_LENGTH:
        return value
    return "candidate" if is_candidate else "control"
