"""Compares a variation that breaks a threshold with the one that a rollback would serve. Pure.

If a provider fails for both, a rollback helps nobody and ends the test.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from contracts.flags import Contract
from signals.signal import TARGET_IS_HEALTHIER, Signal
from signals.statistics.spans import Rates
from sinks.formats.arrays import Booleans
from sinks.unit_values.observations import Floats

_CLEARLY: Final = 3.5
"""The z-score from which a target is healthier although it breaks the threshold too."""

_AT_LAST: Final = 4.5
"""The same while a signal is open, since that is tested again and again."""


def stand_in(contract: Contract) -> str | None:
    """Return the variation whose traffic shows how healthy a rollback's target is.

    That is the target; or control, if it runs the same model and the target has no share of its own.
    """
    rollback, control = contract.flag.rollback, contract.control
    if rollback is None or control is None:
        return rollback.default_variation if rollback else control
    target = rollback.default_variation
    model = contract.variations[target].model_route
    is_like_control = model is not None and model == contract.variations[control].model_route
    return control if is_like_control and target not in contract.allocation else target


@dataclass(frozen=True, slots=True)
class Target:
    """A variation beside the target, given by their numbers."""

    rates: Rates
    variation: int
    target: int

    def numbers(self) -> dict[str, Floats]:
        """Return the target's figures in each window, for the span that shows the harm; NaN if it has no units."""
        rates, spans = self.rates, self.rates.spans
        telling = rates.telling[self.variation], np.arange(len(rates.windows))
        units = spans.units[:, self.target][telling]
        rate = spans.rate[:, self.target][telling]

        is_within = rate <= rates.bound if rates.is_upper else rate >= rates.bound
        is_healthier = is_within | (self._lead()[telling] >= _CLEARLY)
        numbers = {"target_units": units, "target": rate, TARGET_IS_HEALTHIER: is_healthier}
        return {name: np.where(units > 0, values, np.nan) for name, values in numbers.items()}

    def has_recovered_alone(self, signal: Signal) -> Booleans:
        """Return in which windows the target has become healthier since a signal that it shared."""
        rates = self.rates
        is_since = rates.windows - rates.spans.lengths[:, np.newaxis] >= signal.time
        is_healthier = is_since & rates.is_judged[:, 0] & (self._lead() >= _AT_LAST)
        return np.logical_and(is_healthier.any(axis=0), not signal.rollback_helps)

    def _lead(self) -> Floats:
        """Return the z-score by which the target is better, by span and window."""
        spans, both = self.rates.spans, [self.variation, self.target]
        units = spans.trials[:, both]
        if spans.mean is None or spans.noise is None:
            pooled = spans.hits[:, both].sum(axis=1) / np.maximum(units.sum(axis=1), 1)
            rate = spans.hits / np.maximum(spans.trials, 1)
            variance = pooled * (1 - pooled) * (1 / np.maximum(units, 1)).sum(axis=1)
        else:
            rate = spans.mean
            variance = spans.noise[:, both].sum(axis=1)

        lead = (rate[:, self.variation] - rate[:, self.target]) / np.sqrt(np.maximum(variance, 1e-300))
        return np.where(units.all(axis=1), lead if self.rates.is_upper else -lead, 0)
