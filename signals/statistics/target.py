"""Compares a harmful variation with the *target*, the variation that a rollback would serve. Pure.

If a provider fails for both, a rollback helps nobody and ends the test. So the target must be healthier, judged by its
requests that began during the surge. Its earlier answers say nothing, and a target that hangs has no answers at all.

Only a target that is shown to have no traffic, as in a full rollout, is taken to be healthy without such evidence.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np

from contracts.durations import MINUTE
from contracts.flags import Contract
from signals.signal import TARGET_IS_HEALTHIER
from signals.statistics.rollbacks import PRIOR_UNITS
from signals.statistics.spans import SpanMeans, SpanShares
from signals.statistics.surges import BLIP
from unit_metrics.experiments.silences import has_stopped, is_negligible
from unit_metrics.kernel.spans import TimeSpan

_HEALTHIER_Z: Final = 3.5
"""A target that also breaks the threshold must be better by this z-score."""

_REPEATED_HEALTHIER_Z: Final = 4.5
"""The z-score that applies while a signal is open. It is higher because the test is repeated in every window."""

LONGEST_HANG: Final = 10 * MINUTE
"""A target that has hardly answered for this long has no traffic. Requests rarely hang for longer."""

_LONGEST_WAIT: Final = 10 * MINUTE
"""If harm has lasted this long, a target within the threshold is healthier, even if it has few units."""

_WORSE_SURPRISE: Final = 8.0
"""The evidence that a variation is worse than the target's last known rate: a p-value of 1e-8, as for an outage."""

_BASELINE_GAPS: Final = (BLIP, 2 * MINUTE, 4 * MINUTE)
"""How long before a silence the usual traffic is counted. Requests that take minutes are missing from the nearest."""


def target_of(contract: Contract) -> str | None:
    """Return the variation whose traffic shows how healthy a rollback's target is.

    This is normally the target itself. It is control if the target gets no traffic and control runs the same model.
    """
    target = contract.rollback_target
    control = contract.control
    if target is None or control is None:
        return target
    model = contract.variations[target].model_route
    is_like_control = model is not None and model == contract.variations[control].model_route
    return control if is_like_control and target not in contract.allocation else target


@dataclass(frozen=True, slots=True)
class TargetComparison:
    """Compares one variation with the rollback target. Both are given by their numbers."""

    measure: Callable[[TimeSpan], SpanShares | SpanMeans]
    """Returns the share or mean of each variation, as one span of one sliding window."""
    variation: int
    target: int
    threshold: float
    is_upper: bool
    silence: TimeSpan
    """From the start of the target's last answered request until now; `LONGEST_HANG` at most."""
    one_in: tuple[int, int] = (1, 1)
    """The sampling factors of the variation and of the target."""

    def describe(self, spans: list[TimeSpan], *, is_repeated: bool, last_rate: float | None = None) -> dict[str, float]:
        """Return a signal's numbers about the target; empty if it has no traffic, as in a full rollout.

        `spans` has the surge, and then its newer parts, in which the target may have recovered alone.

        `last_rate` is the rate at which both were found equally harmful. It stands in for a target without traffic: if
        users cancelled 10% with both, the winner is not rolled back for 10%, but it is for 50%.
        """
        surge = spans[0]
        for span in spans:
            if self._is_healthier(span, is_repeated=is_repeated or span != surge):
                return self._numbers(span, is_healthier=True)

        has_answered = self._units(surge)[1] > 0
        is_as_before = last_rate is not None and not any(self._is_worse_than(last_rate, span) for span in spans)
        if has_answered or is_as_before or self._has_traffic():
            return self._numbers(surge, is_healthier=False)
        return {}

    def is_undecided(self, surge: TimeSpan) -> bool:
        """Return whether the target looks better, but on too few units. A rule on requests then waits for more.

        For example, 10 of 20 requests have failed, and none of the target's 8. A shared burst often looks like that.
        Waiting ends after ten minutes of harm, and is pointless if the target has no traffic.
        """
        can_wait = surge.until - surge.since < _LONGEST_WAIT and self._has_traffic()
        return can_wait and self._looks_better(surge) and self._advantage(surge) < _HEALTHIER_Z

    def _is_healthier(self, span: TimeSpan, *, is_repeated: bool) -> bool:
        """Return whether the target is within the threshold, or clearly better.

        With a threshold of 5% and 200 units each, 10% failures against 30% is healthier, but 25% is not.
        """
        if not self._looks_better(span):
            return False
        own, target = self._excess(span)
        if is_repeated:
            return own > 0 and self._advantage(span) >= _REPEATED_HEALTHIER_Z
        return target <= 0 or self._advantage(span) >= _HEALTHIER_Z

    def _looks_better(self, span: TimeSpan) -> bool:
        """Return whether the target is at most half as far beyond the threshold as the variation.

        This must also hold in the newer half of the span, since a shared outage may reach the target seconds later.
        """
        own, target = self._excess(span)
        allowed = max(own / 2, 0)
        return target <= allowed and not self._excess(span.newer_half)[1] > allowed

    def _advantage(self, span: TimeSpan) -> float:
        """Return the z-score by which the target is better."""
        higher, lower = (self.variation, self.target) if self.is_upper else (self.target, self.variation)
        return self.measure(span).z_score(higher, lower)

    def _is_worse_than(self, rate: float, span: TimeSpan) -> bool:
        """Return whether the variation is clearly worse than a rate, and twice as far beyond the threshold."""
        surprise = self.measure(span).surprise(rate, is_above=self.is_upper).ravel()[self.variation]
        own_excess, _ = self._excess(span)
        excess_of_rate = abs(rate - self.threshold)
        return bool(surprise >= _WORSE_SURPRISE and own_excess >= 2 * excess_of_rate)

    def _has_traffic(self) -> bool:
        """Return whether the target still gets requests, although it may hang, or have had none lately by chance."""
        now = self.silence.until
        own, target = self._units(TimeSpan(now - LONGEST_HANG, now))
        return not is_negligible(target, own) and not self._has_lost_its_units()

    def _has_lost_its_units(self) -> bool:
        """Return whether the target's silence is too long for chance, and the variation has got its units.

        For example, both had 100 units per minute. If the variation now has under 150, the target's units hang.
        """
        since, until = self.silence
        earlier = [TimeSpan(since - gap - (until - since), since - gap) for gap in _BASELINE_GAPS]
        own_before, target_before = max(map(self._units, earlier), key=lambda units: units[1])
        is_beyond_chance = has_stopped(target_before / self.one_in[1] + PRIOR_UNITS)
        return bool(is_beyond_chance and self._units(self.silence)[0] > own_before + target_before / 2)

    def _excess(self, span: TimeSpan) -> tuple[float, float]:
        """Return how far the variation and the target are beyond the threshold; NaN without units."""
        rates = self.measure(span)
        excess = (rates.observed - self.threshold) * (1 if self.is_upper else -1)
        by_variation = np.where(rates.units > 0, excess, np.nan).ravel()
        return float(by_variation[self.variation]), float(by_variation[self.target])

    def _units(self, span: TimeSpan) -> tuple[float, float]:
        units = self.measure(span).units.ravel()
        return units[self.variation] * self.one_in[0], units[self.target] * self.one_in[1]

    def _numbers(self, span: TimeSpan, *, is_healthier: bool) -> dict[str, float]:
        units = self._units(span)[1]
        rate = self.measure(span).observed.ravel()[self.target] if units else np.nan
        return {"target_units": units, "target": rate, TARGET_IS_HEALTHIER: float(is_healthier)}
