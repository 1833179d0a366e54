"""Compares a variation that breaks a threshold with the *target*, the variation that a rollback would serve. Pure.

If a provider fails for both, a rollback helps nobody and ends the test. So a target that also breaks the threshold must
be better in a two-sample z-test. With 200 units each, 10% failures against 30% is better (z = 5), but 25% is not.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from contracts.flags import Contract
from signals.signal import TARGET_IS_HEALTHIER, Signal
from signals.statistics.threshold_significance import ThresholdTest
from sinks.formats.arrays import Booleans
from unit_metrics.unit_values.observations import Floats

_HEALTHIER_Z: Final = 3.5
"""If the rollback target also breaks the threshold, it counts as healthier only if it is better by this z-score."""

_REPEATED_HEALTHIER_Z: Final = 4.5
"""The z-score that applies while a signal is open. It is higher because the test is repeated in every window."""


def target_of(contract: Contract) -> str | None:
    """Return the variation whose traffic shows how healthy a rollback's target is.

    This is normally the target itself. It is control if the target gets no traffic and control runs the same model.
    """
    rollback = contract.flag.rollback
    control = contract.control
    if rollback is None or control is None:
        return rollback.default_variation if rollback else control
    target = rollback.default_variation
    model = contract.variations[target].model_route
    is_like_control = model is not None and model == contract.variations[control].model_route
    return control if is_like_control and target not in contract.allocation else target


@dataclass(frozen=True, slots=True)
class TargetComparison:
    """Compares one variation with the rollback target. Both are given by their numbers."""

    test: ThresholdTest
    variation: int
    target: int

    def describe(self, window: int) -> dict[str, float]:
        """Return the rollback target's measurements in the time span that shows the harm; empty if it had no units."""
        span = self.test.clearest_span[self.variation, window]
        units = self.test.spans.units[span, self.target, window]
        rate = self.test.spans.observed[span, self.target, window]
        is_healthier = not self.test.is_beyond(rate) or self._advantage_z()[span, window] >= _HEALTHIER_Z
        return {"target_units": units, "target": rate, TARGET_IS_HEALTHIER: float(is_healthier)} if units else {}

    def has_recovered_alone(self, signal: Signal) -> Booleans:
        """For a signal whose harm also affected the target, return in which windows the target is now healthier."""
        is_healthier = self.test.is_after(signal) & self.test.is_tested & (self._advantage_z() >= _REPEATED_HEALTHIER_Z)
        return np.logical_and(is_healthier.any(axis=0), not signal.rollback_helps)

    def _advantage_z(self) -> Floats:
        """Return the z-score by which the target is better, by span and sliding window."""
        difference, variance = self.test.spans.difference(self.variation, self.target)
        z_score = difference / np.sqrt(np.maximum(variance, 1e-300))
        both_have_units = self.test.spans.units[:, [self.variation, self.target]].all(axis=1)
        return np.where(both_have_units, z_score if self.test.is_upper else -z_score, 0)
