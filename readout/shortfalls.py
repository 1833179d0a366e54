"""Finds the values that one variation lacks and the other has, and how far they could move a metric.

One rule serves for a source, an event and a field: the variation that has more says what to expect of the other. That
holds for values that a service owes. Those that users choose to give can only withhold a win.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, Literal

from contracts.aggregates import traits
from contracts.flags import Metric, Ratio
from readout.observed import Pair, Sample
from readout.responses import is_chosen
from readout.statistics import differ, uneven
from readout.thresholds import COMPLETE_SHARE, EXPECTED_SHARE, EXPOSURE_GAP, MANY, OWED_SHARE, UNUSUAL
from unit_metrics.population.cohort import Both
from unit_metrics.population.values import is_expense
from unit_metrics.query.metrics import is_owed_per_request

_ROUNDING: Final = 1e-9

Lack = Literal["events", "reports", "values", "outcomes", "fields", "calls", "amounts", "ids", "exposures", "responses"]
"""What a variation lacks: all events, some reports of a feed, the values of some units or of some answered ones, a
field of some events, the events of some calls, any value but 0, the attribute that names the metric's unit, the
exposures of some units, or values that users choose to give."""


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

    @property
    def pauses(self) -> bool:
        """Whether it pauses the release if no good verdict survives it. Otherwise the test waits."""
        if self.lack == "exposures":
            return self.gap > EXPOSURE_GAP
        return self.is_of_candidate and self.lack != "responses"

    def flattery(self, goal: str) -> float:
        """Return by how much it may make the candidate look better than it is."""
        return self.down if self.is_of_candidate == (goal == "increase") else self.up

    def detraction(self, goal: str) -> float:
        """Return by how much it may make the candidate look worse than it is."""
        if self.lack == "responses":  # those who respond are the ones to compare
            return 0.0
        return self.up if self.is_of_candidate == (goal == "increase") else self.down


def find_shortfalls(pair: Pair, metric: Metric | Ratio, alpha: float, exposed: Both[float]) -> list[Shortfall]:
    """Return what either variation lacks. `alpha` is the chance of finding something where both are alike.

    `exposed` has the share of each one's units that have an exposure.
    """
    sides = [_Side(metric, alpha, *pair, is_candidate=False), _Side(metric, alpha, *pair[::-1], is_candidate=True)]
    return [shortfall for side in sides for shortfall in (*side.shortfalls(), *side.of_exposures(exposed))]


@dataclass(frozen=True, slots=True)
class _Side:
    """One variation, with the other as what to expect."""

    metric: Metric | Ratio
    alpha: float
    own: Sample
    other: Sample
    is_candidate: bool

    def shortfalls(self) -> Iterator[Shortfall]:
        yield from self._of_ids()
        if not self.own.units or not self.other.units:
            return
        yield from self._of_events() if self._counts_absence else self._of_values()
        yield from self._of_fields()
        yield from self._of_calls()
        yield from self._of_amounts()
        if isinstance(self.metric, Ratio):
            yield from self._of_parts()

    def of_exposures(self, exposed: Both[float]) -> Iterator[Shortfall]:
        """Yield the units that are outside the test in only this variation."""
        own, other = exposed[::-1] if self.is_candidate else exposed
        if other - own > EXPOSURE_GAP:
            yield self._shortfall("exposures", (own, other), math.inf, math.inf)
        elif (gap := other - own - self._shared_loss) > 0:
            yield self._shortfall("exposures", (own, other), *self._reach(gap / other))

    def _of_values(self) -> Iterator[Shortfall]:
        """Yield the units without a value. Control's published failures explain as many of its own."""
        own, other = self.own, self.other
        valued = [sample.arm.count if sample.arm else 0 for sample in (own, other)]
        units = [
            round(count / each.known) if count else each.units for count, each in zip(valued, (own, other), strict=True)
        ]
        explained = 0 if self.is_candidate else max(own.failed - other.failed, 0)

        gap = other.known - own.known - explained - self._shared_loss
        if gap > _ROUNDING and differ(valued, units, self.alpha):
            shortfall = self._shortfall("values", (own.known, other.known), *self._reach(gap / other.known))
            yield from self._unless_more_respond(shortfall)
        elif self.is_candidate and other.known + other.unserved >= COMPLETE_SHARE:
            # Only failures take control's values away, so they must not make other losses look usual.
            expected = other.known + max(other.unserved - own.failed, 0)
            gap = expected - own.known - self._shared_loss
            if gap > _ROUNDING and differ([valued[0], round(expected * units[1])], units, self.alpha):
                yield self._shortfall("outcomes", (own.known, expected), *self._reach(gap / expected))

    def _of_events(self) -> Iterator[Shortfall]:
        """Yield what a metric lacks that takes absence for a value, so that every unit seems to have one."""
        own, other = self.own, self.other
        read, units = [own.read, other.read], [own.units, other.units]
        shares = (own.read / own.units, other.read / other.units)

        if not own.read:
            # Harm that only one variation causes is a result, and no fault of the source.
            is_result = self._reads_guardrail or (self.metric.goal == "decrease" and not self.is_candidate)
            if (self._is_feed or not is_result) and uneven(read, units, self.alpha):
                yield self._shortfall("events", shares, math.inf, math.inf)
            return

        gap = shares[1] - shares[0] - max(own.failed - other.failed, 0)  # a failed call has no answer to check
        if self._is_feed and gap > _ROUNDING and differ(read, units, self.alpha):
            largest = 1.0 if self.metric.kind == "proportion" else self._unusual_term / shares[1]
            yield self._shortfall("reports", shares, gap * largest, 0)

    def _of_fields(self) -> Iterator[Shortfall]:
        """Yield the events without the metric's field. A sum with missing terms looks like a small one."""
        own, other = self.own, self.other
        explained = 0 if self.is_candidate else max(own.lacking_failed - other.lacking_failed, 0)
        shares = (1 - own.lacking + explained, 1 - other.lacking)
        is_expected = not self._counts_absence or shares[1] >= EXPECTED_SHARE
        read = [own.read, other.read]
        lacking = [round((1 - share) * count) for share, count in zip(shares, read, strict=True)]
        if is_expected and shares[0] < shares[1] and differ(lacking, read, self.alpha):
            shortfall = self._missing_terms("fields", shares, 1 - shares[0] / shares[1])
            is_owed = any(map(is_expense, self.metric.parts))
            yield from [shortfall] if is_owed else self._unless_more_respond(shortfall)

    def _unless_more_respond(self, shortfall: Shortfall) -> Iterator[Shortfall]:
        """Yield the shortfall, unless users choose to give the value, and more of them do in the candidate."""
        own, other = shortfall.shares
        rates = Both(other, own) if self.is_candidate else Both(own, other)
        if not is_chosen(self.metric, rates):
            yield shortfall
        elif self.is_candidate or rates.candidate >= OWED_SHARE or self._sums_expenses:
            yield replace(shortfall, lack="responses")

    def _of_calls(self) -> Iterator[Shortfall]:
        """Yield the further calls of units that have no event, if the other variation has one for each call."""
        own, other = self.own, self.other
        is_owed = all(map(is_owed_per_request, self.metric.parts)) and (self._is_feed or not self._counts_absence)
        if not (is_owed and own.further and _has_one_per_call(other)):
            return
        shares = (1 - own.unreported / own.further, 1 - other.unreported / other.further)
        unreported = [round(sample.unreported * sample.read) for sample in (own, other)]
        further = [round(sample.further * sample.read) for sample in (own, other)]
        # A few more are missing if outcomes are slower, so that the window's end cuts them off.
        if shares[0] < EXPECTED_SHARE * shares[1] and differ(unreported, further, self.alpha):
            yield self._missing_terms("calls", shares, own.further * (shares[1] - shares[0]))

    def _of_amounts(self) -> Iterator[Shortfall]:
        """Yield a cost or a time that is always 0, as gateways report a model that they have no price for."""
        own, other = self.own, self.other
        is_amount = isinstance(self.metric, Metric) and self.metric.kind != "proportion" and not self.metric.where
        is_expected = other.read >= MANY and 1 - other.cleared / other.read >= COMPLETE_SHARE
        flatters = self.is_candidate and self.metric.goal == "decrease" and not self._counts_absence
        if is_amount and is_expected and flatters and own.cleared == own.read >= MANY:
            yield self._shortfall("amounts", (0, 1), math.inf, math.inf)

    def _of_ids(self) -> Iterator[Shortfall]:
        """Yield the assigned units that do not name their customer, or whatever the metric's unit is."""
        identified, units = zip(self.own.identified, self.other.identified, strict=True)
        shares = (identified[0] / max(units[0], 1), identified[1] / max(units[1], 1))
        if shares[0] < shares[1] and differ(identified, units, self.alpha):
            yield self._shortfall("ids", shares, *self._reach(1 - shares[0] / shares[1]))

    def _of_parts(self) -> Iterator[Shortfall]:
        """Yield what the numerator and the denominator of a ratio lack."""
        ignored = {"values", "outcomes", "responses"}  # the ratio has no value for these units either
        if len({(part.reads, part.event, part.table) for part in self.metric.parts}) == 1:
            ignored |= {"reports", "calls"}  # a rate per event holds for any number of events

        parts = zip(self.metric.parts, self.own.parts, self.other.parts, strict=False)
        for number, (metric, own, other) in enumerate(parts):
            per_unit = replace(metric, kind="mean", quantile=None) if metric.per_call or metric.quantile else metric
            for found in _Side(per_unit, self.alpha, own, other, self.is_candidate).shortfalls():
                if found.lack not in ignored:
                    up, down = self._reach_of_ratio(found, is_of_numerator=number == 0)
                    yield replace(found, up=up, down=down)

    def _reach_of_ratio(self, of_part: Shortfall, *, is_of_numerator: bool) -> tuple[float, float]:
        """Return how far up and down a ratio moves with one of its parts."""
        numerator, denominator = (abs(part.arm.value) if part.arm else 0.0 for part in self.own.parts)
        if not denominator or math.isinf(of_part.up):
            return math.inf, math.inf
        if is_of_numerator:
            return of_part.up / denominator, of_part.down / denominator

        highest = numerator / (denominator - of_part.down) if of_part.down < denominator else math.inf
        value, lowest = numerator / denominator, numerator / (denominator + of_part.up)
        return highest - value, value - lowest

    def _missing_terms(self, lack: Lack, shares: tuple[float, float], missing_share: float) -> Shortfall:
        """Return the shortfall of units that have only some of their readings."""
        up, down = self._reach(missing_share)
        if self.metric.kind not in {"proportion", "quantile"}:
            up = missing_share * self._unusual_term
        return self._shortfall(lack, shares, up, down)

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

    @property
    def _shared_loss(self) -> float:
        """The share of units that this variation loses whole, where the other loses as many single requests.

        A lost event takes a unit with one request away. It leaves one with several with too few events, or too many.
        """
        if not _has_one_per_call(self.other):
            return 0.0
        own, other = (min(sample.unreported, sample.surplus) for sample in (self.own, self.other))
        single_requests = 1 - self.own.further / self.other.further
        return max(min(other - own, other * single_requests), 0)

    @property
    def _is_feed(self) -> bool:
        """Whether most of the source's reports are of no harm, so that every unit should have some."""
        metric, other = self.metric, self.other
        if not isinstance(metric, Metric) or 2 * other.cleared <= other.read:
            return False
        reports_every_unit = metric.goal == "decrease" and other.read / other.units >= EXPECTED_SHARE
        counts_other_harm = bool(metric.where) and not traits(metric.aggregate).reads_values  # as 0
        return reports_every_unit or (self._reads_guardrail and not counts_other_harm)

    def _shortfall(self, lack: Lack, shares: tuple[float, float], up: float, down: float) -> Shortfall:
        return Shortfall(lack, self.is_candidate, shares, up, down)

    @property
    def _unusual_term(self) -> float:
        """What missing terms may add, as a multiple of their share. Terms are taken to vary as much as their mean."""
        arms = [sample.arm for sample in (self.own, self.other) if sample.arm]
        return (1 + UNUSUAL) * max((abs(arm.value) for arm in arms), default=0)

    @property
    def _sums_expenses(self) -> bool:
        """Whether more units with a value are themselves harm, as with refunds."""
        return isinstance(self.metric, Metric) and self.metric.aggregate == "sum" and is_expense(self.metric)

    @property
    def _counts_absence(self) -> bool:
        return isinstance(self.metric, Metric) and self.metric.missing is not None

    @property
    def _reads_guardrail(self) -> bool:
        return isinstance(self.metric, Metric) and self.metric.reads == "guardrail"


def _has_one_per_call(sample: Sample) -> bool:
    """Return whether units with several calls have about one event for each."""
    return sample.further > 0 and 1 - (sample.unreported + sample.surplus) / sample.further >= EXPECTED_SHARE
