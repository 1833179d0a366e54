"""Finds the values that one variation lacks and the other has, and how far they could move a metric.

One rule serves for a source, an event and a field: the variation that has more says what to expect of the other.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, Literal

from contracts.flags import Metric, Ratio
from readout.observed import Pair, Sample
from readout.statistics import differ, uneven
from readout.thresholds import EXPECTED_SHARE, UNUSUAL

_ROUNDING: Final = 1e-9

Lack = Literal["events", "reports", "values", "fields"]
"""What a variation lacks: all events, some reports of a feed, the values of some units, or a field of some events."""


@dataclass(frozen=True, slots=True)
class Shortfall:
    """What one variation lacks, beyond chance."""

    lack: Lack
    is_of_candidate: bool
    shares: tuple[float, float]
    """The share that has it: in the variation that lacks it, and in the other one."""
    up: float
    down: float
    """By how much the true value of that variation may be above and below the observed one."""

    @property
    def gap(self) -> float:
        return self.shares[1] - self.shares[0]

    def flattery(self, goal: str) -> float:
        """Return by how much it may make the candidate look better than it is."""
        return self.down if self.is_of_candidate == (goal == "increase") else self.up

    def detraction(self, goal: str) -> float:
        """Return by how much it may make the candidate look worse than it is."""
        return self.up if self.is_of_candidate == (goal == "increase") else self.down


def find_shortfalls(pair: Pair, metric: Metric | Ratio, alpha: float) -> list[Shortfall]:
    """Return what either variation lacks. `alpha` is the chance of finding something where both are alike."""
    sides = [_Side(metric, alpha, *pair, is_candidate=False), _Side(metric, alpha, *pair[::-1], is_candidate=True)]
    return [shortfall for side in sides for shortfall in side.shortfalls()]


@dataclass(frozen=True, slots=True)
class _Side:
    """One variation, with the other as what to expect."""

    metric: Metric | Ratio
    alpha: float
    own: Sample
    other: Sample
    is_candidate: bool

    def shortfalls(self) -> Iterator[Shortfall]:
        if not self.own.units or not self.other.units:
            return
        yield from self._of_events() if self._counts_absence else self._of_values()
        yield from self._of_fields()

    def _of_values(self) -> Iterator[Shortfall]:
        """Yield the units without a value. Control's published failures explain as many of its own."""
        own, other = self.own, self.other
        valued = [sample.arm.count if sample.arm else 0 for sample in (own, other)]
        units = [
            round(count / each.known) if count else each.units for count, each in zip(valued, (own, other), strict=True)
        ]
        explained = 0 if self.is_candidate else max(own.failed - other.failed, 0)

        gap = other.known - own.known - explained
        if gap > _ROUNDING and differ(valued, units, self.alpha):
            yield self._shortfall("values", (own.known, other.known), *self._reach(gap / other.known))

    def _of_events(self) -> Iterator[Shortfall]:
        """Yield what a metric lacks that takes absence for a value, so that every unit seems to have one."""
        own, other = self.own, self.other
        read, units = [own.read, other.read], [own.units, other.units]
        shares = (own.read / own.units, other.read / other.units)
        is_feed = self._is_feed(shares[1])

        if not own.read:
            # Harm that only one variation causes is a result, and no fault of the source.
            is_result = self._reads_guardrail or (self.metric.goal == "decrease" and not self.is_candidate)
            if (is_feed or not is_result) and uneven(read, units, self.alpha):
                yield self._shortfall("events", shares, math.inf, math.inf)
            return

        gap = shares[1] - shares[0] - max(own.failed - other.failed, 0)  # a failed call has no answer to check
        if is_feed and gap > _ROUNDING and differ(read, units, self.alpha):
            largest = 1.0 if self.metric.kind == "proportion" else self._unusual_term / shares[1]
            yield self._shortfall("reports", shares, gap * largest, 0)

    def _of_fields(self) -> Iterator[Shortfall]:
        """Yield the events without the metric's field. A sum with missing terms looks like a small one."""
        own, other = self.own, self.other
        shares = (1 - own.lacking, 1 - other.lacking)
        is_expected = not self._counts_absence or shares[1] >= EXPECTED_SHARE
        lacking = [round(sample.lacking * sample.read) for sample in (own, other)]
        if not is_expected or shares[0] >= shares[1] or not differ(lacking, [own.read, other.read], self.alpha):
            return

        missing_share = 1 - shares[0] / shares[1]
        up, down = self._reach(missing_share)
        if self.metric.kind not in {"proportion", "quantile"}:
            up = missing_share * self._unusual_term
        yield self._shortfall("fields", shares, up, down)

    def _reach(self, missing_share: float) -> tuple[float, float]:
        """Return how far up and down the variation's value moves if a share of its values are the worst ones."""
        if self.own.arm is None or self.other.arm is None:
            return math.inf, math.inf
        value = self.own.arm.value
        deviation = math.sqrt(max(self.own.arm.variance, self.other.arm.variance))

        if self.metric.kind == "proportion":
            return missing_share * (1 - value), missing_share * value
        if quantile := self.metric.quantile:
            # The rank moves by the missing share. If that leaves the observed values, nothing bounds the quantile.
            odds = math.sqrt(quantile / (1 - quantile))
            up = missing_share * deviation * odds if missing_share < 1 - quantile else math.inf
            down = missing_share * deviation / odds if missing_share < quantile else math.inf
            return up, down

        room = max(UNUSUAL * deviation, abs(value), abs(self.other.arm.value))
        return missing_share * room, missing_share * (room if self.own.may_be_negative else value)

    def _is_feed(self, read_share: float) -> bool:
        """Return whether the source also reports the absence of harm, so that its silence says nothing."""
        reports_every_unit = self.metric.goal == "decrease" and read_share >= EXPECTED_SHARE
        is_mostly_cleared = 2 * self.other.cleared > self.other.read
        has_conditions = isinstance(self.metric, Metric) and bool(self.metric.where)  # harm of another kind counts as 0
        return is_mostly_cleared and (reports_every_unit or (self._reads_guardrail and not has_conditions))

    def _shortfall(self, lack: Lack, shares: tuple[float, float], up: float, down: float) -> Shortfall:
        return Shortfall(lack, self.is_candidate, shares, up, down)

    @property
    def _unusual_term(self) -> float:
        """What missing terms may add, as a multiple of their share. Terms are taken to vary as much as their mean."""
        arms = [sample.arm for sample in (self.own, self.other) if sample.arm]
        return (1 + UNUSUAL) * max((abs(arm.value) for arm in arms), default=0)

    @property
    def _counts_absence(self) -> bool:
        return isinstance(self.metric, Metric) and self.metric.missing is not None

    @property
    def _reads_guardrail(self) -> bool:
        return isinstance(self.metric, Metric) and self.metric.reads == "guardrail"
