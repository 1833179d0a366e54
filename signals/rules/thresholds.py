"""Detects too many fallbacks or failed calls, and metrics beyond a bound: `{above: 0.05, window: 15m}`. Pure.

These rules count units, not events. One fires when so many affected units have a chance below one in a million if the
true rate were the bound, so a healthy rate near the bound raises no alarm.
"""

import math
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import ClassVar, Final, TypeVar, assert_never

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.aggregates import Aggregate, traits
from contracts.durations import HOUR, MINUTE
from contracts.figures import amount, duration, percent
from contracts.flag_files import FailureRule, FallbackRule, MetricRule
from contracts.flags import Metric
from signals.readings import is_read_sql, reading_sql, readings
from signals.rules.detector import HASHES, LEAST_UNITS, Detector, Scale, TimeRange, Watch, by_variation, events_of
from signals.signal import Signal
from signals.statistics.rollbacks import is_rolled_back
from signals.statistics.spans import SLOW_STEP, Look, Rates, judged, means, shares, spans
from signals.statistics.target import Target, stand_in
from signals.statistics.windows import STEP, Floats, Observations, by_unit, each_once, together, without_outliers
from sinks.formats.arrays import Booleans
from sinks.query.metrics import aggregated

LATEST: Final = HOUR
"""How long metrics wait for outcomes that are published late, in µs; then nobody uses the flag any more."""

_HALF: Final = 0.5
_PRIME: Final = 7_919  # mixes the number of a window into the hash of a unit

_OF_EXPOSURES: Final = """\
WITH units AS (
  SELECT variation, unit_id, coalesce(bool_or({column}), false) AS value
  FROM all_events
  WHERE {events}
  GROUP BY variation, unit_id
)"""

_OF_OUTCOMES: Final = """\
WITH readings AS (  -- each once, however often it was sent
  SELECT DISTINCT variation, unit_id, event_time, {reading} AS value
  FROM all_events
  WHERE {events}
), units AS (
  SELECT variation, unit_id, {value} AS value
  FROM readings
  WHERE value IS NOT NULL
  GROUP BY variation, unit_id
)"""

_Rule = TypeVar("_Rule", bound=FallbackRule | FailureRule | MetricRule)


class RateDetector(Detector[_Rule]):
    """Compares a share of units, or a mean, with the bound of a rule, for each variation."""

    @property
    @abstractmethod
    def metric(self) -> Metric:
        """How the events of a unit become one number."""

    @property
    def is_upper(self) -> bool:
        """Whether the rate may not exceed the bound, rather than fall below it."""
        return getattr(self.rule, "below", None) is None

    @property
    def bound_field(self) -> str:
        return "above" if self.is_upper else "below"

    @property
    def reach(self) -> int:
        return spans(self.rule.window)[-1] + self.rule.window

    @property
    def allowed(self) -> float:
        """The share of units that may be beyond the bound; of a proportion, too many yes are, or too many no."""
        bound, quantile = self.bound or 0.0, self.metric.quantile or _HALF
        upper = bound if self.metric.kind == "proportion" else 1 - quantile
        return upper if self.is_upper else 1 - upper

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        windows, names = stretch.ends(), sorted(self.contract.variations)
        if not len(windows):
            return
        lengths = spans(self.rule.window, is_brief=not any(windows % SLOW_STEP == 0))
        traffic = seen
        seen = seen.at(seen.time >= windows[0] - STEP - lengths[-1] - self.rule.window)
        if stretch.after:
            seen = self._without_harm(seen, [stretch.after.get(self.scope(name), 0) for name in names])
        rates = self._rates(seen, Look(windows, lengths, len(names), self.rule.minimum_units / stretch.one_in))
        compared = stand_in(self.contract)
        for place, name in enumerate(names):
            target = Target(rates, place, names.index(compared)) if compared and compared != name else None
            numbers = {number: values[place] for number, values in rates.numbers.items()}
            if target:
                numbers |= target.numbers()
            yield Watch(
                detector=self,
                variation=name,
                since=windows - rates.length[place],
                until=windows,
                closeness=rates.closeness[place],
                numbers=_scaled_up(numbers, stretch.one_in),
                is_over=partial(_is_over, rates, traffic, place, target),
            )

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:
        """Yield the variations that have too few units, and the control if the rule already fires for it."""
        seen, rule = without_outliers(self.observe(events)), self.rule
        if not len(seen) or units < LEAST_UNITS:
            return
        begin, end = int(seen.time.min()) // STEP * STEP, (int(seen.time.max()) // STEP + 1) * STEP
        windows = (end - begin) / rule.window
        # The whole sample is judged as one window. A unit counts once in each of the rule's windows, as in workers.
        seen = replace(seen, unit=(seen.unit + seen.time // rule.window * _PRIME) % HASHES)
        judged = -(-end // SLOW_STEP) * SLOW_STEP  # then means are judged, too
        allocation = (self.contract.experiment and self.contract.experiment.allocation) or {}
        whole = self.with_rule(window=judged - begin, minimum_units=1)
        for found in whole.watch(seen, TimeRange(judged - STEP, judged)):
            count = found.numbers["units"][0] / max(windows, 1)
            if not count or (allocation and not allocation.get(str(found.variation))):
                continue
            if windows >= 1 and count < rule.minimum_units > 1:
                longer = math.ceil(rule.minimum_units / count * rule.window / HOUR)
                yield (
                    f"{self.name} needs {rule.minimum_units:,} units, {found.variation} has about {count:.0f} in a "
                    f"window; with window: {longer}h it would have enough"
                )
            if found.variation == self.contract.control and found.closeness[0] >= 1:
                yield f"{self.name} already fires for {found.variation}: {found.signal(0).summary}"

    def _without_harm(self, seen: Observations, until: Sequence[int]) -> Observations:
        """Return the events with harmless values up to a time in each variation, or without these events."""
        is_old = seen.time < np.array(until)[seen.variation]
        if self.metric.kind == "mean" or not traits(self.metric.aggregate).is_answer:
            return seen.at(~is_old)
        return replace(seen, value=np.where(is_old, -np.inf if self.is_upper else np.inf, seen.value))

    def _rates(self, seen: Observations, look: Look) -> Rates:
        metric, is_upper, bound = self.metric, self.is_upper, self.bound or 0.0
        if metric.kind == "mean":
            return judged(means(each_once(seen), metric.aggregate, bound, look), bound, look, is_upper=is_upper)
        bound = _HALF if metric.kind == "proportion" else bound

        def is_beyond(value: Floats) -> Booleans:
            return value > bound if is_upper else value < bound

        aggregate: Aggregate  # of whether each value is beyond the bound, which takes less time than that of the values
        match metric.aggregate:
            case "sum" | "mean" | "count":
                return judged(shares(each_once(seen), metric.aggregate, look, is_beyond), self.allowed, look)
            case "first" | "last":
                aggregate = metric.aggregate
            case "max" | "any" | "happened":
                aggregate = "any" if is_upper else "all"
            case "min" | "all":
                aggregate = "all" if is_upper else "any"
            case _:
                assert_never(metric.aggregate)
        is_yes = metric.aggregate in {"any", "all", "happened"}  # of these, all above 0 is a yes
        beyond = (seen.value > 0) == is_upper if is_yes else is_beyond(seen.value)
        return judged(shares(by_unit(replace(seen, value=beyond.astype(float))), aggregate, look), self.allowed, look)

    def summary(self, signal: Signal) -> str:
        if signal.rollback_helps:
            return self.finding(signal)
        rate = signal.evidence.numbers["target"]
        figure = amount(rate) if self.metric.kind == "mean" else percent(rate)
        return f"{self.finding(signal)}, but {stand_in(self.contract)} has {figure}"

    @abstractmethod
    def finding(self, signal: Signal) -> str:
        """Say how the variation compares with the threshold."""

    def query(self, signal: Signal) -> str:
        name = "mean" if self.metric.kind == "mean" else "share"
        return by_variation(self.affected(signal)[0], f"avg(value::DOUBLE) AS {name}")

    @abstractmethod
    def affected(self, signal: Signal) -> tuple[str, str]: ...


class MarkedExposures(RateDetector[_Rule]):
    """Counts the units of which any exposure has a mark."""

    reads = "exposure"
    column: ClassVar[str]
    """The column of events with the mark."""
    title: ClassVar[str]
    have: ClassVar[str]
    """What units with the mark did."""

    @property
    def metric(self) -> Metric:
        return Metric(self.column, "", self.column, "proportion", "any", 0, "decrease")

    @abstractmethod
    def condition(self, signal: Signal) -> str:
        """Return whether an exposure has the mark, in SQL."""

    def finding(self, signal: Signal) -> str:
        _, share, lately, allowed = _figures(signal)
        return f"{share} {self.have}{lately}; the threshold is {allowed}"

    def scale(self) -> Scale:
        rule = self.rule
        return Scale(self.title, "share", self.allowed, rule.window, rule.minimum_units, _round_numbers(0.001, 1))

    def affected(self, signal: Signal) -> tuple[str, str]:
        events = events_of(signal, "kind = 'exposure'")
        return _OF_EXPOSURES.format(column=self.condition(signal), events=events), "CASE WHEN value THEN 1 END"


class Failures(MarkedExposures[FailureRule]):
    """Compares the share of units with a failed call with what is allowed."""

    kind = "failures"
    column = "failed"
    title, have = "Units with a call that failed", "had a call that failed"

    def observe(self, events: pa.Table) -> Observations:
        exposures = events.filter(pc.equal(events["kind"], "exposure"))
        failed = is_set(exposures["failed"])
        if self.rule.cancelled:
            failed = failed | is_set(exposures["cancelled"])
        return self.as_observations(exposures, failed.astype(float))

    def condition(self, signal: Signal) -> str:  # noqa: ARG002
        return "failed OR cancelled" if self.rule.cancelled else "failed"

    def finding(self, signal: Signal) -> str:
        finding = super().finding(signal)
        return f"{finding}, including cancelled calls" if self.rule.cancelled else finding


class MetricBound(RateDetector[MetricRule]):
    """Compares a metric with a bound: its mean, or the share of units beyond it."""

    kind = "metric"
    reads = "outcome"

    @property
    def metric(self) -> Metric:
        """The metric as the rule counts it: `missing` is None unless units without an event count, as 0.

        They can only count for an upper bound: that a unit has no event yet says nothing about a lower one.
        """
        metric = self.contract.metric(self.rule.metric)
        if metric.per_call and metric.kind != "mean":  # a unit's mean would hide its slow or wrong calls
            return replace(metric, aggregate="last")
        aggregate: Aggregate | None = None
        if self.is_upper and metric.missing == 0:
            match metric.aggregate:
                case "happened" | "any":
                    aggregate = "any"
                case "sum" | "count":
                    aggregate = "sum"
                case "first" | "last" | "all" | "min" | "max" | "mean":
                    pass  # an exposure is no value
                case _:
                    assert_never(metric.aggregate)
        return replace(metric, missing=None) if aggregate is None else replace(metric, aggregate=aggregate)

    def observe(self, events: pa.Table) -> Observations:
        """Return the outcomes that the metric reads, and exposures if units without an outcome count."""
        rows, values = readings(self.contract.metric(self.rule.metric), events)
        seen = self.as_observations(events.select(["event_time", "unit_id", "variation"]).take(rows), values)
        if self.metric.missing is None:
            return seen
        exposures = events.filter(pc.equal(events["kind"], "exposure"))
        return together([seen, self.as_observations(exposures, np.zeros(len(exposures)))])

    def lateness(self, seen: Observations, until: int) -> int:
        """Return how long after `until` the outcomes are there. Before, harm would seem to be over."""
        if self.metric.missing is not None or not len(seen):
            return 0
        return min(max(until - int(seen.time.max()), 0), LATEST) // STEP * STEP

    def finding(self, signal: Signal) -> str:
        units, share, lately, allowed = _figures(signal)
        name, numbers, bound = self.rule.metric, signal.evidence.numbers, f"{signal.evidence.bound:g}"
        if "mean" in numbers:
            return f"{name} was {amount(numbers['mean'])} on average for {units}; the threshold is {bound}"
        return f"{name} was {self.bound_field} {bound} for {share}{lately}; the limit is {allowed}"

    def scale(self) -> Scale:
        bound, name = self.bound or 0.0, self.rule.metric
        is_mean = self.metric.kind == "mean"
        bounds = _round_numbers(bound / 100, bound * 100) if bound > 0 else []
        return Scale(
            title=f"Mean {name}" if is_mean else f"Units with {name} {self.bound_field} {bound:,g}",
            measure="mean" if is_mean else "share",
            limit=bound if is_mean else self.allowed,
            window=self.rule.window,
            units=self.rule.minimum_units,
            bounds=bounds if self.is_upper else bounds[::-1],
            worse="below" if is_mean and not self.is_upper else "above",
        )

    def affected(self, signal: Signal) -> tuple[str, str]:
        metric, reading = self.metric, reading_sql(self.contract.metric(self.rule.metric))
        value, which = aggregated(metric.aggregate, "value", "hash(readings)"), is_read_sql(metric)
        harm = "value" if self.is_upper else "-value"
        if metric.kind != "mean":
            value += f" {'>' if self.is_upper else '<'} {_HALF if metric.kind == 'proportion' else self.bound}"
            harm = "CASE WHEN value THEN 1 END"
        if metric.missing is not None:  # units without an event count as 0
            which, reading = f"({which} OR kind = 'exposure')", f"CASE WHEN kind = 'exposure' THEN 0 ELSE {reading} END"
        return _OF_OUTCOMES.format(reading=reading, value=value, events=events_of(signal, which)), harm


def is_set(column: pa.ChunkedArray) -> Booleans:
    """Return a column of booleans, with false for null."""
    return np.asarray(pc.fill_null(column, fill_value=False))


def _scaled_up(numbers: Mapping[str, Floats], one_in: int) -> Mapping[str, Floats]:
    """Return the numbers of a sample of one unit in so many, as estimates for all units."""
    if one_in == 1:
        return numbers
    counts = {name: numbers[name] * one_in for name in ("units", "affected", "target_units") if name in numbers}
    return {**numbers, **counts, "one_in": np.full_like(numbers["units"], one_in)}


def _is_over(rates: Rates, traffic: Observations, variation: int, target: Target | None, signal: Signal) -> Booleans:
    """Return in which windows a signal ends. Shared harm ends with the target's, so that a new signal can roll back."""
    is_over = rates.is_over(variation, signal) | is_rolled_back(traffic, variation, rates.windows)
    return is_over | target.has_recovered_alone(signal) if target else is_over


def _figures(signal: Signal) -> tuple[str, str, str, str]:
    """Return the units of a signal, how many of them are affected, lately if that is more, and how many may be."""
    numbers, span = signal.evidence.numbers, duration(signal.time - signal.evidence.since)
    units = f"{'about ' * ('one_in' in numbers)}{numbers['units']:,.0f} units of {signal.variation} in {span}"
    share, allowed, newest = (percent(numbers.get(name, 0)) for name in ("share", "allowed", "lately"))
    lately = ""
    if numbers["lately"] > numbers.get("share", 0):
        latest = duration(numbers["lately_minutes"] * MINUTE).removeprefix("1 ").removesuffix(f" {span.split()[1]}")
        lately = f" ({newest} in the last {latest})"
    return units, f"{share} of {units}", lately, allowed


def _round_numbers(least: float, most: float) -> list[float]:
    """Return the numbers of two digits in this range, such as 0.034 and 4,100."""
    powers = range(math.floor(math.log10(least)) - 1, math.ceil(math.log10(most)))
    numbers = [float(f"{digits}e{power}") for power in powers for digits in range(10, 100)]
    return [number for number in numbers if least <= number <= most]
