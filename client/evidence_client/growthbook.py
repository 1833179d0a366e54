"""GrowthBook: turns viewed experiments into assignments. Needs growthbook.

    views = Views(Assignments({"support_answer_model_route": "conversation"}, attributes=["plan"]))
    client = GrowthBook(..., on_experiment_viewed=views.viewed, on_feature_usage=views.used)
    route = client.get_feature_value("support_answer_model_route", default)
    with evidence.run(views.assignments.of("support_answer_model_route", conversation_id)) as run:

A view alone is not an exposure, because it does not show what ran: the run records the exposure. Forced variations and
features that no experiment decided do not count, nor do holdouts, whose variation is not the feature's.

A client calls `on_experiment_viewed` only once for each user and variation. If your client serves more than one
request, pass `on_feature_usage` too.
"""

from typing import TYPE_CHECKING, Any

from evidence_client.assignments import Assignments, NamesOfVariations, VariationNames

if TYPE_CHECKING:
    from growthbook import Experiment, FeatureResult, UserContext
    from growthbook import Result as ExperimentResult

__all__ = ["Views"]


class Views:
    """Callbacks for GrowthBook's sync and async clients, which store assignments in `assignments`.

    The unit is the value of the experiment's hash attribute, and the variation is its key. If the experiment has no
    keys, GrowthBook uses "0", "1" and so on; `variations` maps these to the names in the flag file.
    """

    def __init__(self, assignments: Assignments, variations: NamesOfVariations | None = None) -> None:
        """`variations` maps GrowthBook's variation keys to the flag file's names, for all flags or per flag."""
        self.assignments = assignments
        self._variations = VariationNames(variations)
        self._units: dict[str, str] = {}  # the hash attribute of each flag

    def viewed(
        self, *, experiment: "Experiment[Any]", result: "ExperimentResult[Any]", user_context: "UserContext"
    ) -> None:
        """Store the assignment; the callback for `on_experiment_viewed`."""
        feature = result.featureId
        flag = feature if feature in self.assignments.flags else experiment.key
        if flag not in self.assignments.flags or result.passthrough or not result.hashValue:
            return
        self._units[flag] = result.hashAttribute
        unit_id = str(result.hashValue)
        if not (result.inExperiment and result.hashUsed):
            self.assignments.decided_nothing(flag, unit_id)
            return
        self.assignments.remember(
            flag,
            unit_id,
            self._variations.name(flag, result.key),
            result.value,
            user_context.attributes,
            is_experiment=flag != feature,
        )

    def used(self, key: str, result: "FeatureResult[Any]", user_context: "UserContext") -> None:
        """Store the assignment, or record that the unit is in no experiment; the callback for `on_feature_usage`."""
        if result.experiment is not None and result.experimentResult is not None:
            self.viewed(experiment=result.experiment, result=result.experimentResult, user_context=user_context)
        elif key in self._units:
            self.assignments.decided_nothing(key, str(user_context.attributes.get(self._units[key])))
