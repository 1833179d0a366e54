"""Plans the sample size: how many units and days a test needs until its metrics can show a change."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

from contracts.durations import DAY
from contracts.flags import Contract, Metric, RatioMetric, Role
from contracts.metrics.intervals import SummaryStats, squared_error_margins, tuned_to, units_needed
from contracts.metrics.margins import DEFAULT_MARGIN, Margin
from readout.decide.canary import canary_days
from readout.decide.remedies import suggest_remedy
from readout.observed import MetricSample, MetricStats, ObservedRelease, UnitUsage
from readout.statistics import ConfidenceLevel, ErrorBudget

_MAX_UNITS: Final = 10**10  # more than any test gets


@dataclass(frozen=True, slots=True)
class IntervalDesign:
    """What the interval of a metric depends on, besides its values."""

    kind: str
    level: ConfidenceLevel
    share: float = 0.5
    """The candidate's share of the units of control and the candidate."""
    variance: float | None = None
    """The variance of one of the candidate's units; None if it equals control's variance."""


@dataclass(frozen=True, slots=True)
class ValuesPerUnit:
    """How many values of a metric the units of a test give."""

    so_far: float
    """Values per assigned unit, once its window has ended."""
    lately: float
    """Values per recently assigned unit.

    For a metric per customer, this is below `so_far`, because more and more new units belong to known customers.
    """


@dataclass(frozen=True, slots=True)
class PlanningInputs:
    """The inputs of a plan, from the lake or from the user."""

    summaries: Mapping[str, SummaryStats]
    """The statistics of control, for each metric that has values."""
    units: Mapping[str, int]
    """Units so far, by variation."""
    units_a_day: float | None
    yields: Mapping[str, ValuesPerUnit] = field(default_factory=dict)
    """By metric. For a metric that is not listed, each unit gives one value."""
    values: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """By metric: the effective sample sizes of control and of a candidate today."""
    has_planned_end: bool = False
    usage: Mapping[str, UnitUsage] = field(default_factory=dict)
    is_in_test: bool = False
    with_history: Sequence[str] = ()
    """The metrics whose variance is that after CUPED."""
    rehearsed_days: float | None = None
    """If the statistics are from before the test: the days of traffic that they cover."""
    rehearsed_on: str = "control's traffic"


@dataclass(frozen=True, slots=True)
class PlannedMetric:
    """The units and days that a metric needs to show a change."""

    name: str
    kind: str
    quantile: float | None
    change: Margin
    control: float | None = None
    """The metric in control; None if it is unknown."""
    units: int | None = None
    """Units of all variations together; None if that is unknown, or more than any test gets."""
    days: int | None = None
    """From the start of the test until the last of these units has a value."""
    today: float | None = None
    """The smallest change that the units so far can show. It is relative or absolute, like `change`."""
    is_share: bool = False
    """Whether its values are shares, so that a change in points applies."""


@dataclass(frozen=True, slots=True)
class Bottleneck:
    """The primary or guardrail metric that sets the duration of a test. Other metrics never delay a decision."""

    name: str
    role: Role
    minimum_units: int | None
    """The units per variation that all deciding metrics need; None if that is more than any test gets."""
    remedy: str | None


@dataclass(frozen=True, slots=True)
class SampleSizePlan:
    """The plan of a test."""

    flag_key: str
    units: int
    """Units so far."""
    units_a_day: float | None
    metrics: tuple[PlannedMetric, ...]
    slowest: str | None
    """The metric that takes longest."""
    minimum_units: int | None
    """The units per variation that all metrics need: the suggested `minimumUnits` for the flag file."""
    bottleneck: Bottleneck | None = None
    canary_days: int | None = None
    """How long the canary of a release plan takes."""
    total_days: int | None = None
    """The canary, and the test until its deciding metrics can show their changes."""
    shares: Mapping[str, float] = field(default_factory=dict)
    """The split of the test."""


def planning_inputs(observed: ObservedRelease) -> PlanningInputs:
    """Return control's statistics and the rate of new units, from a running test's first comparison."""
    summaries = {}
    yields = {}
    values = {}
    usage = {}
    with_history = []
    if first_candidate := next(iter(observed.candidates.values()), None):
        for name, stats in first_candidate.metrics.items():
            control, candidate = (sample.adjusted for sample in stats.overall)
            if control is None or not has_events(stats.overall.control):
                continue
            summaries[name] = control
            yields[name] = _values_per_unit(stats, assigned_units=sum(first_candidate.units))
            values[name] = control.count, candidate.count if candidate else 0
            usage[name] = stats.usage
            with_history += [name] if stats.overall.control.adjustment else []

    return PlanningInputs(
        summaries=summaries,
        units=observed.units,
        units_a_day=sum(observed.per_day.values()) or None,
        yields=yields,
        values=values,
        has_planned_end=observed.planned_end is not None,
        usage=usage,
        is_in_test=observed.phase == "ab" and any(observed.units.values()),
        with_history=with_history,
    )


def has_events(sample: MetricSample) -> bool:
    """Return whether any unit has a metric's event. Without one, a count is 0 everywhere, and its variance unknown."""
    return all(part.units_with_rows for part in sample.parts or [sample])


def _values_per_unit(stats: MetricStats, assigned_units: int) -> ValuesPerUnit:
    """Return how many values an assigned unit gives. With ten users per customer, a metric per customer gets 0.1."""
    value_share = stats.overall.control.value_share
    if stats.new_customers_per_unit is None:
        return ValuesPerUnit(so_far=value_share, lately=value_share)
    return ValuesPerUnit(
        so_far=value_share * stats.customers / max(assigned_units, 1),
        lately=value_share * stats.new_customers_per_unit,
    )


def units_to_show(
    control: SummaryStats, change: float, design: IntervalDesign, observed_loss: float = 0.0
) -> int | None:
    """Return how many units with a value control and a candidate need together to show a change.

    That is the size at which the `minimum_detectable_effect` falls below the change; None if no test gets so large.
    `observed_loss` is a loss of the units so far, times their number. Further units dilute it.
    """

    def is_shown(units: int) -> bool:
        return minimum_detectable_effect(control, units, design) + observed_loss / units < change

    if not is_shown(_MAX_UNITS):
        return None
    min_units = math.ceil(units_needed(design.kind) / min(design.share, 1 - design.share))
    extra_units = bisect_left(range(min_units, _MAX_UNITS), x=True, key=is_shown)  # the first size that shows it
    return min_units + extra_units


def minimum_detectable_effect(control: SummaryStats, units: int, design: IntervalDesign) -> float:
    """Return the half-width of the interval at this many units with a value, assuming no true difference.

    This is the minimum detectable effect at a statistical power of about 50%.
    """
    control_units = max(round(units * (1 - design.share)), 2)  # a variance needs two values
    candidate_units = max(round(units * design.share), 2)
    candidate_variance = control.variance if design.variance is None else design.variance

    squared_margins = squared_error_margins(
        SummaryStats(control_units, control.value, control.variance),
        SummaryStats(candidate_units, control.value, candidate_variance),
        errors=design.level.critical_value(control_units + candidate_units),
        rare=1.0 if design.kind == "proportion" else 0.0,  # widens a proportion's interval by one unseen event
    )
    return math.sqrt(sum(squared_margins))


def plan(contract: Contract, inputs: PlanningInputs, change: Margin | None = None) -> SampleSizePlan:
    """Return the units and days that each metric needs to show `change`, or by default its margin.

    An absolute change applies only to shares; other metrics keep their margin. The contract needs a control and
    another variation.
    """
    shares = _shares(contract, inputs)
    metrics = tuple(_plan_metric(metric, contract, shares, inputs, change) for metric in contract.all_metrics)
    feasible = [metric for metric in metrics if metric.units]  # the others lack values, or need too many units
    slowest = max(feasible, key=lambda metric: (metric.days or 0, metric.units), default=None)
    max_units = max((metric.units or 0 for metric in feasible), default=0)
    smallest_share = min(shares.values())  # `minimumUnits` is per variation, so the smallest variation sets it
    minimum_units = math.ceil(max_units * smallest_share) if slowest else None

    bottleneck = _find_bottleneck(contract, metrics, inputs, smallest_share)
    test_days = next((metric.days for metric in metrics if bottleneck and metric.name == bottleneck.name), None)
    canary = None
    if (release := contract.plan) and inputs.units_a_day:
        planned_time = timedelta(microseconds=release.canary_time) if release.canary_time else None
        canary = math.ceil(canary_days(inputs.units_a_day * release.canary, planned_time))
        test_days = test_days if release.test else 0

    return SampleSizePlan(
        flag_key=contract.flag_key,
        units=sum(inputs.units.get(name, 0) for name in shares),
        units_a_day=inputs.units_a_day,
        metrics=metrics,
        slowest=slowest.name if slowest else None,
        minimum_units=minimum_units,
        bottleneck=bottleneck,
        canary_days=canary,
        total_days=None if test_days is None else test_days + (canary or 0),
        shares=shares,
    )


def _find_bottleneck(
    contract: Contract, planned: Sequence[PlannedMetric], inputs: PlanningInputs, smallest_share: float
) -> Bottleneck | None:
    """Return the primary or guardrail metric that takes longest; None if none of them has values to plan with."""
    deciding = {metric.name: metric for metric in contract.all_metrics if metric.role != "other"}
    rows = [row for row in planned if row.name in deciding and row.control is not None]
    if not rows:
        return None

    # A row without units needs more than any test gets, so it is the slowest.
    slowest = max(rows, key=lambda row: (row.units is None, row.days or 0, row.units or 0))
    most_units = max(row.units or 0 for row in rows)
    minimum_units = math.ceil(most_units * smallest_share) if slowest.units else None

    metric = deciding[slowest.name]
    remedy = suggest_remedy(metric, inputs.usage.get(metric.name, UnitUsage()))
    return Bottleneck(metric.name, metric.role, minimum_units, remedy)


def _plan_metric(
    metric: Metric | RatioMetric,
    contract: Contract,
    shares: Mapping[str, float],
    inputs: PlanningInputs,
    change: Margin | None,
) -> PlannedMetric:
    """Return the units and days that one metric needs, for the candidate with the smallest share of the traffic."""
    target = metric.margin or DEFAULT_MARGIN
    control = inputs.summaries.get(metric.name)
    is_share = _is_share(metric, control)
    if change and (change.is_relative or is_share):
        target = change
    if control is None:
        return PlannedMetric(metric.name, metric.kind, metric.quantile, target, is_share=is_share)

    control_name = contract.control or ""
    candidate_share = min(share for name, share in shares.items() if name != control_name)
    compared_share = shares[control_name] + candidate_share
    budget = ErrorBudget(len(shares) - 1, len(contract.all_metrics), tuned_to(contract), inputs.has_planned_end)
    design = IntervalDesign(metric.kind, budget.deciding(metric.role), candidate_share / compared_share)
    scale = abs(control.value) if target.is_relative else 1.0  # converts the target to the metric's own unit

    units = None
    if values_needed := units_to_show(control, target.amount * scale, design):
        values_per_unit = inputs.yields.get(metric.name, ValuesPerUnit(so_far=1, lately=1))
        units = _units_for(values_needed / compared_share, values_per_unit, sum(inputs.units.values()))

    days = None
    if units and inputs.units_a_day:
        days = math.ceil(units / inputs.units_a_day + metric.window.minimum / DAY)

    detectable_today = None
    control_values, candidate_values = inputs.values.get(metric.name, (0, 0))
    if scale and min(control_values, candidate_values) >= units_needed(metric.kind):
        values = control_values + candidate_values
        design_today = replace(design, share=candidate_values / values)
        detectable_today = minimum_detectable_effect(control, values, design_today) / scale
    return PlannedMetric(
        metric.name, metric.kind, metric.quantile, target, control.value, units, days, detectable_today, is_share
    )


def _is_share(metric: Metric | RatioMetric, control: SummaryStats | None) -> bool:
    """Return whether a metric is a proportion, or a score from 0 to 1 such as each user's share of solved tasks."""
    is_score = metric.role == "primary" or metric.goal == "increase"  # a cost is often below 1 too
    has_no_unit = metric.kind != "quantile" and metric.measured_in is None
    return metric.kind == "proportion" or (is_score and has_no_unit and control is not None and 0 <= control.value <= 1)


def _units_for(values: float, values_per_unit: ValuesPerUnit, units_so_far: int) -> int | None:
    """Return how many units are needed for this many values; None if new units give no values."""
    missing_values = values - units_so_far * values_per_unit.so_far
    if missing_values <= 0:
        return math.ceil(values / values_per_unit.so_far)

    values_per_new_unit = values_per_unit.lately
    if not values_per_new_unit:
        return None
    return math.ceil(units_so_far + missing_values / values_per_new_unit)


def _shares(contract: Contract, inputs: PlanningInputs) -> dict[str, float]:
    """Return each variation's share of the units: by the allocation if it includes control, or else equal shares.

    Until the test has begun, the allocation of a file with a canary is that canary's.
    """
    shares = dict(contract.allocation)
    if "canary" in dict(contract.states) and not inputs.is_in_test:
        shares = dict.fromkeys(shares, 1.0)
    if contract.control not in shares or len(shares) == 1:
        running = [name for name in contract.variations if inputs.units.get(name) or name == contract.control]
        has_running_candidate = len(running) > 1
        shares = dict.fromkeys(running if has_running_candidate else contract.variations, 1.0)
    total = sum(shares.values())
    return {name: share / total for name, share in shares.items()}
