"""What the rules have in common that compare recent units with a threshold: `{above: 0.05, window: 15m}`. Pure.

One fires when so many affected units have a chance below one in a million if the true rate were the threshold, so a
healthy rate near the threshold raises no alarm.
"""

import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import TypeVar

import numpy as np
import pyarrow as pa

from contracts.durations import HOUR, MINUTE
from contracts.figures import amount, duration, percent
from contracts.flag_files import FailureRule, FallbackRule, MetricRule
from contracts.flags import Metric
from signals.rules.detector import LEAST_UNITS, Detector, TimeRange, Watch, waited
from signals.signal import Signal
from signals.statistics.rollbacks import REACH, is_rolled_back
from signals.statistics.spans import (
    SLOW_STEP,
    Look,
    Rates,
    judged,
    mean_spans,
    mean_terms,
    share_spans,
    share_terms,
    spans,
)
from signals.statistics.target import Target, stand_in
from signals.statistics.windows import STEP, sum_by_window, without_outliers
from sinks.formats.arrays import Booleans, Integers
from sinks.unit_values.observations import HASHES, Floats, Observations, hash_rows
from sinks.unit_values.readings import UnitValues
from sinks.unit_values.sliding import SlidingUnits

_Rule = TypeVar("_Rule", bound=FallbackRule | FailureRule | MetricRule)


class Threshold(Detector[_Rule]):
    """Compares a share, or a mean, with the threshold of a rule, for each variation."""

    @property
    @abstractmethod
    def metric(self) -> Metric:
        """How the events of a unit become one number."""

    @abstractmethod
    def units(self, seen: Observations, since: int) -> SlidingUnits:
        """Return the units of the spans that begin at a time or later, in µs."""

    @abstractmethod
    def finding(self, signal: Signal) -> str:
        """Say how the variation compares with the threshold."""

    @property
    def is_upper(self) -> bool:
        """Whether the rate may not exceed the threshold, rather than fall below it."""
        return getattr(self.rule, "below", None) is None

    @property
    def bound_field(self) -> str:
        return "above" if self.is_upper else "below"

    @property
    def bound(self) -> float:
        return float(getattr(self.rule, self.bound_field))

    @property
    def lengths(self) -> list[int]:
        """Of the spans that the rule tests, in µs."""
        return spans(self.rule.window)

    @property
    def reach(self) -> int:
        return self.lengths[-1] + STEP

    @property
    def allowed(self) -> float:
        """The share that may be beyond the threshold; of a proportion, too many yes are, or too many no."""
        upper = self.bound if self.metric.quantile is None else 1 - self.metric.quantile
        return upper if self.is_upper else 1 - upper

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        windows, names = stretch.ends(), sorted(self.contract.variations)
        if not len(windows):
            return
        lengths = self.lengths if any(windows % SLOW_STEP == 0) else self.lengths[:2]
        units = self.units(seen, int(windows[0]) - max(lengths[-1], REACH))
        look = Look(windows, lengths, len(names), self.rule.minimum_units / stretch.one_in)
        rates = self._rates(units, look, np.array([stretch.after.get(self.scope(name), 0) for name in names]))

        compared = stand_in(self.contract)
        for place, name in enumerate(names):
            target = Target(rates, place, names.index(compared)) if compared and compared != name else None
            numbers = {number: values[place] for number, values in rates.numbers.items()}
            numbers |= {number: np.full(len(windows), value) for number, value in waited(units.delay).items()}
            if target:
                numbers |= target.numbers()
            yield Watch(
                detector=self,
                variation=name,
                since=windows - rates.length[place],
                until=windows,
                closeness=rates.closeness[place],
                numbers=_scaled_up(numbers, stretch.one_in),
                is_over=partial(_is_over, rates, units, place, target),
            )

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:
        """Yield the variations that have too few units, and the control if the rule already fires for it."""
        seen, rule = without_outliers(self.observe(events)), self.rule
        if not len(seen) or units < LEAST_UNITS or self.units(seen, 0).delay:  # a sample has few ended windows
            return
        begin, end = int(seen.time.min()) // STEP * STEP, (int(seen.time.max()) // STEP + 1) * STEP
        windows = (end - begin) / rule.window
        # The whole sample is judged as one window. A unit counts once in each of the rule's windows, as in workers.
        seen = replace(seen, unit=hash_rows(seen.unit, seen.time // rule.window) % HASHES)
        until = -(-end // SLOW_STEP) * SLOW_STEP  # then means are judged, too
        allocation = self.contract.allocation
        whole = self.with_rule(window=until - begin, minimum_units=1)
        for watch in whole.watch(seen, TimeRange(until - STEP, until)):
            count = watch.numbers["units"][0] / max(windows, 1)
            if not count or (allocation and watch.variation not in allocation):
                continue
            if windows >= 1 and count < rule.minimum_units > 1:
                longer = math.ceil(rule.minimum_units / count * rule.window / HOUR)
                yield (
                    f"{self.name} needs {rule.minimum_units:,} units, {watch.variation} has about {count:.0f} in a "
                    f"window; with window: {longer}h it would have enough"
                )
            if watch.variation == self.contract.control and watch.closeness[0] >= 1:
                yield f"{self.name} already fires for {watch.variation}: {watch.signal(0).summary}"

    def summary(self, signal: Signal) -> str:
        if signal.rollback_helps:
            return self.finding(signal)
        target = self.figure(signal.evidence.numbers["target"])
        return f"{self.finding(signal)}, but {stand_in(self.contract)} has {target}"

    def figure(self, rate: float) -> str:
        """Return a mean or an affected share as people read it: a proportion is always the share of yes."""
        if self.metric.kind == "mean":
            return amount(rate)
        return percent(1 - rate if self.metric.kind == "proportion" and not self.is_upper else rate)

    def name_units(self, signal: Signal) -> str:
        numbers, span = signal.evidence.numbers, duration(signal.time - signal.evidence.since)
        return f"{'about ' * ('one_in' in numbers)}{numbers['units']:,.0f} units of {signal.variation} in {span}"

    def name_latest_share(self, signal: Signal) -> str:
        """Return the share of the latest units in brackets, if it is worse than that of the signal."""
        numbers, span = signal.evidence.numbers, duration(signal.time - signal.evidence.since)
        if numbers["lately"] <= numbers["share"]:
            return ""
        latest = duration(numbers["lately_minutes"] * MINUTE).removeprefix("1 ").removesuffix(f" {span.split()[1]}")
        return f" ({self.figure(numbers['lately'])} in the last {latest})"

    def _rates(self, units: SlidingUnits, look: Look, restarts: Integers) -> Rates:
        sums = np.stack([self._sum_up(units, look, length, restarts) for length in look.lengths], axis=1)
        if self.metric.kind == "mean":
            return judged(mean_spans(np.array(look.lengths), sums), self.bound, look, is_upper=self.is_upper)
        return judged(share_spans(np.array(look.lengths), sums), self.allowed, look)

    def _sum_up(self, units: SlidingUnits, look: Look, length: int, restarts: Integers) -> Floats:
        """Return the sums of one span's terms, by term, variation and window.

        Harm before the restart of a variation has had its signal. Means leave it out. For shares it is harmless, so
        that the rule need not wait for `minimumUnits` again.
        """
        stays = units.stays(look.windows, length)
        unit, since, until = stays.firsts.unit, stays.firsts.time, look.windows[stays.begin]
        values = since_restart = units.values(unit, since, until)

        restart = restarts[stays.firsts.variation] - units.delay
        if (since < restart).any():
            since_restart = units.values(unit, np.maximum(since, restart), until)
            since_restart.total[(since < restart) & units.enter_at_exposure] = np.nan

        if self.metric.kind == "mean":
            terms = mean_terms(
                np.nan_to_num(since_restart.total), since_restart.size * since_restart.is_known, self.bound
            )
        else:
            terms = share_terms(self._count_affected(since_restart), values.size * values.is_known)
        return np.array([sum_by_window(stays, term, look.variations, len(look.windows)) for term in terms])

    def _count_affected(self, values: UnitValues) -> Floats:
        if self.metric.kind == "quantile":
            return values.count_beyond(self.bound, is_above=self.is_upper)
        return np.nan_to_num(values.total if self.is_upper else values.size - values.total)


def round_numbers(least: float, most: float) -> list[float]:
    """Return the numbers of two digits in this range, such as 0.034 and 4,100."""
    powers = range(math.floor(math.log10(least)) - 1, math.ceil(math.log10(most)))
    numbers = [float(f"{digits}e{power}") for power in powers for digits in range(10, 100)]
    return [number for number in numbers if least <= number <= most]


def _scaled_up(numbers: Mapping[str, Floats], one_in: int) -> Mapping[str, Floats]:
    """Return the numbers of a sample of one unit in so many, as estimates for all units."""
    if one_in == 1:
        return numbers
    counts = {name: numbers[name] * one_in for name in ("units", "affected", "target_units") if name in numbers}
    return {**numbers, **counts, "one_in": np.full_like(numbers["units"], one_in)}


def _is_over(rates: Rates, units: SlidingUnits, variation: int, target: Target | None, signal: Signal) -> Booleans:
    """Return in which windows a signal ends. Shared harm ends with the target's, so that a new signal can roll back."""
    # Units that have just entered look healthy until their events come, so a shorter span shows no recovery.
    is_provisional = units.enter_at_exposure and not units.delay
    shortest = signal.time - signal.evidence.since if is_provisional else 0
    is_over = rates.is_over(variation, signal, shortest) | is_rolled_back(units.arrivals, variation, rates.windows)
    return is_over | target.has_recovered_alone(signal) if target else is_over
