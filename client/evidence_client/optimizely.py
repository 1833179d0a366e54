"""Optimizely: turns decisions into assignments. Needs optimizely-sdk.

    decisions = Decisions(optimizely, Assignments({"answer_model": "user"}))
    decision = optimizely.create_user_context(user_id).decide("answer_model")
    with evidence.run(decisions.assignment(decision)) as run:

Only users whom an experiment rule has decided are assigned. A `variation_key` does not prove that: users outside the
test also get a variation, usually control.
"""
# ruff: noqa: ANN401 - the SDK is optional

from collections.abc import Collection
from typing import Any

from evidence_client.assignments import Assignment, Assignments, NamesOfVariations, VariationNames
from evidence_client.guard import none_on_error

__all__ = ["Decisions"]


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
        if decision.variation_key is None or not self._assigns(flag, decision.rule_key):
            self.assignments.decided_nothing(flag, user.user_id)
            return None
        variation = self._variations.name(flag, decision.variation_key)
        return self.assignments.remember(flag, user.user_id, variation, decision.variables, user.get_user_attributes())

    def _assigns(self, flag: str, rule_key: str | None) -> bool:
        experiments = self._optimizely.get_optimizely_config().features_map[flag].experiment_rules
        return rule_key in self._deliveries or any(rule.key == rule_key for rule in experiments)
