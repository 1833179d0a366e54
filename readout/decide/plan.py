"""Plans the sample size: how many units and days a test needs until its metrics can show a change."""

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from contracts.comparison import SummaryStats, squared_error_margins, tuned_to, units_needed
from contracts.durations import DAY
from contracts.flags import Contract, Metric, RatioMetric, Role
from contracts.margins import DEFAULT_MARGIN, Margin
from readout.decide.remedies import suggest_remedy
from readout.observed import ObservedRelease, UnitUsage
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


def planning_inputs(observed: ObservedRelease) -> PlanningInputs:
    """Return control's statistics and the rate of new units, from a running test."""
    summaries = {}
    yields = {}
    values = {}
    usage = {}
    for candidate_stats in [*observed.candidates.values()][:1]:
        for name, stats in candidate_stats.metrics.items():
            control, candidate = stats.overall
            if control.summary is None:
                continue
            summaries[name] = control.summary
            usage[name] = stats.usage
            values[name] = control.summary.count, candidate.summary.count if candidate.summary else 0
            yields[name] = ValuesPerUnit(control.value_share, control.value_share)
            if stats.new_customers_per_unit is not None:
                yields[name] = ValuesPerUnit(
                    control.value_share * stats.customers / max(sum(candidate_stats.units), 1),
                    control.value_share * stats.new_customers_per_unit,
                )
    units_a_day = sum(observed.per_day.values()) or None
    return PlanningInputs(
        summaries, observed.units, units_a_day, yields, values, observed.planned_end is not None, usage
    )


def units_to_show(control: SummaryStats, change: float, design: IntervalDesign) -> int | None:
    """Return how many units with a value control and a candidate need together to show a change.

    That is the size at which the `minimum_detectable_effect` falls below the change; None if no test gets so large.
    """

    def is_shown(units: int) -> bool:
        return minimum_detectable_effect(control, units, design) < change

    if not is_shown(_MAX_UNITS):
        return None
    min_units = math.ceil(units_needed(design.kind) / min(design.share, 1 - design.share))
    return min_units + bisect_left(range(min_units, _MAX_UNITS), x=True, key=is_shown)


def minimum_detectable_effect(control: SummaryStats, units: int, design: IntervalDesign) -> float:
    """Return the half-width of the interval at this many units with a value, assuming no true difference.

    This is the minimum detectable effect at a statistical power of about 50%.
    """
    counts = round(units * (1 - design.share)), round(units * design.share)
    control_summary = SummaryStats(max(counts[0], 2), control.value, control.variance)
    candidate_summary = SummaryStats(
        max(counts[1], 2), control.value, control.variance if design.variance is None else design.variance
    )
    errors = design.level.critical_value(control_summary.count + candidate_summary.count)
    return math.sqrt(
        sum(squared_error_margins(control_summary, candidate_summary, errors, rare=float(design.kind == "proportion")))
    )


def plan(contract: Contract, figures: PlanningInputs, change: Margin | None = None) -> SampleSizePlan:
    """Return the units and days that each metric needs to show `change`, or by default its margin.

    An absolute change applies only to proportions; other metrics keep their margin. The contract needs a control and
    another variation.
    """
    shares = _shares(contract, figures)
    metrics = tuple(_plan_metric(metric, contract, shares, figures, change) for metric in contract.all_metrics)
    possible = [metric for metric in metrics if metric.units]
    slowest = max(possible, key=lambda metric: (metric.days or 0, metric.units), default=None)
    max_units = max((metric.units or 0 for metric in possible), default=0)
    minimum_units = math.ceil(max_units * min(shares.values())) if slowest else None

    return SampleSizePlan(
        flag_key=contract.flag_key,
        units=sum(figures.units.get(name, 0) for name in shares),
        units_a_day=figures.units_a_day,
        metrics=metrics,
        slowest=slowest.name if slowest else None,
        minimum_units=minimum_units,
        bottleneck=_find_bottleneck(contract, metrics, figures, min(shares.values())),
    )


def _find_bottleneck(
    contract: Contract, planned: Sequence[PlannedMetric], figures: PlanningInputs, smallest_share: float
) -> Bottleneck | None:
    deciding = {metric.name: metric for metric in contract.all_metrics if metric.role != "other"}
    known = [row for row in planned if row.name in deciding and row.control is not None]
    if not known:
        return None

    slowest = max(known, key=lambda row: (row.units is None, row.days or 0, row.units or 0))
    minimum_units = math.ceil(max(row.units or 0 for row in known) * smallest_share) if slowest.units else None
    metric = deciding[slowest.name]
    remedy = suggest_remedy(metric, figures.usage.get(metric.name, UnitUsage()))
    return Bottleneck(metric.name, metric.role, minimum_units, remedy)


def _plan_metric(
    metric: Metric | RatioMetric,
    contract: Contract,
    shares: Mapping[str, float],
    figures: PlanningInputs,
    change: Margin | None,
) -> PlannedMetric:
    target = metric.margin or DEFAULT_MARGIN
    if change and (change.is_relative or metric.kind == "proportion"):
        target = change
    summary = figures.summaries.get(metric.name)
    control = contract.control or ""
    if summary is None:
        return PlannedMetric(metric.name, metric.kind, metric.quantile, target)
    smallest_share = min(share for name, share in shares.items() if name != control)  # the slowest candidate
    pair_share = shares[control] + smallest_share
    budget = ErrorBudget(len(shares) - 1, len(contract.all_metrics), tuned_to(contract), figures.has_planned_end)
    design = IntervalDesign(metric.kind, budget.deciding(metric.role), smallest_share / pair_share)
    scale = abs(summary.value) if target.is_relative else 1.0

    values = units_to_show(summary, target.amount * scale, design)
    values_per_unit = figures.yields.get(metric.name, ValuesPerUnit(1, 1))
    units = _units_for(values / pair_share, values_per_unit, sum(figures.units.values())) if values else None
    days = (
        math.ceil(units / figures.units_a_day + metric.window.minimum / DAY) if units and figures.units_a_day else None
    )

    today = None
    counts = figures.values.get(metric.name, (0, 0))
    if min(counts) >= units_needed(metric.kind) and scale:
        today = minimum_detectable_effect(summary, sum(counts), replace(design, share=counts[1] / sum(counts))) / scale
    return PlannedMetric(metric.name, metric.kind, metric.quantile, target, summary.value, units, days, today)


def _units_for(values: float, values_per_unit: ValuesPerUnit, units_so_far: int) -> int | None:
    """Return how many units are needed for this many values; None if new units give no values."""
    lacking = values - units_so_far * values_per_unit.so_far
    if lacking <= 0:
        return math.ceil(values / values_per_unit.so_far)
    return math.ceil(units_so_far + lacking / values_per_unit.lately) if values_per_unit.lately else None


def _shares(contract: Contract, figures: PlanningInputs) -> dict[str, float]:
    """Return each variation's share of the units: by the allocation if it includes control, or else equal shares."""
    shares = dict(contract.allocation)
    if contract.control not in shares or len(shares) == 1:
        running = [name for name in contract.variations if figures.units.get(name) or name == contract.control]
        shares = dict.fromkeys(running if len(running) > 1 else contract.variations, 1.0)
    whole = sum(shares.values())
    return {name: share / whole for name, share in shares.items()}
