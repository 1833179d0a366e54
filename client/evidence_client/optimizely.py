"""Optimizely: turns decisions into assignments. Needs optimizely-sdk.

    decisions = Decisions(optimizely, Assignments({"answer_model": "user"}))
    decision = optimizely.create_user_context(user_id).decide("answer_model")
    with evidence.run(decisions.assignment(decision)) as run:

Only users whom an experiment rule has decided are assigned. A `variation_key` does not prove that: users outside the
test also get a variation, usually control.

Uses the SDK's `ProjectConfig`, because its public configuration omits the traffic share of a targeted delivery.
"""
# ruff: noqa: ANN401 - the SDK is optional

from collections.abc import Collection
from typing import Any, Final

from evidence_client.assignments import Assignment, Assignments, NamesOfVariations, VariationNames
from evidence_client.guard import none_on_error, warn_once

__all__ = ["Decisions"]

_ALL_TRAFFIC: Final = 10_000


class Decisions:
    """Stores assignments in `assignments`. The unit is the ID of the user context."""

    def __init__(
        self,
        optimizely: Any,
        assignments: Assignments,
        variations: NamesOfVariations | None = None,
        *,
        deliveries: Collection[str] = (),
    ) -> None:
        """`optimizely` is the SDK's client. `variations` maps its keys to the flag file's names, optionally per flag.

        `deliveries` are the keys of targeted deliveries whose users also count as assigned, such as a canary.
        """
        self.assignments = assignments
        self._optimizely = optimizely
        self._variations = VariationNames(variations)
        self._deliveries = frozenset(deliveries)

    @none_on_error
    def assignment(self, decision: Any) -> Assignment | None:
        """Return the assignment in a result of `decide`; None if the user is outside the test."""
        flag = decision.flag_key
        user = decision.user_context
        if flag not in self.assignments.flags:
            return None
        self._warn_of_one_sided_delivery(flag, decision.rule_key)
        if decision.variation_key is None or not self._assigns(flag, decision.rule_key):
            self.assignments.decided_nothing(flag, user.user_id)
            return self.assignments.of(flag, user.user_id)
        variation = self._variations.name(flag, decision.variation_key)
        return self.assignments.remember(flag, user.user_id, variation, decision.variables, user.get_user_attributes())

    def _warn_of_one_sided_delivery(self, flag: str, rule_key: str | None) -> None:
        """Warn if a delivery to a share of the traffic has decided, and one side of that split is not assigned."""
        config = self._optimizely.config_manager.get_config()
        feature = config.feature_key_map.get(flag)
        rollout = config.rollout_id_map.get(feature.rolloutId) if feature else None
        rules = rollout.experiments if rollout else []
        delivery = next((rule for rule in rules[:-1] if rule["key"] == rule_key), None)
        if delivery is None or any(part["endOfRange"] >= _ALL_TRAFFIC for part in delivery["trafficAllocation"]):
            return
        both_sides = [rule_key, rules[-1]["key"]]  # the remaining users skip to the rule for everyone else
        if not self._deliveries.issuperset(both_sides):
            warn_once(
                f"the targeted delivery {rule_key} of {flag} splits traffic, but not both sides are assigned; "
                f"pass deliveries={both_sides}, or use an A/B rule if the delivery has an audience"
            )

    def _assigns(self, flag: str, rule_key: str | None) -> bool:
        experiments = self._optimizely.get_optimizely_config().features_map[flag].experiment_rules
        return rule_key in self._deliveries or any(rule.key == rule_key for rule in experiments)
