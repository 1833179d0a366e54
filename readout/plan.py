"""How many units and days a test takes until its metrics can show a change."""

import math
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from contracts.comparison import Arm, tuned_to, uncertainty, units_needed
from contracts.durations import DAY
from contracts.flags import Contract, Metric, Ratio
from contracts.margins import DEFAULT_MARGIN, Margin
from readout.observed import Observed
from readout.statistics import Budget, Level

_MOST: Final = 10**10  # units: no test gets so many


@dataclass(frozen=True, slots=True)
class Design:
    """What the interval of a metric depends on, besides its values."""

    kind: str
    level: Level
    share: float = 0.5
    """Of the units of control and a variation, what the variation has."""
    variance: float | None = None
    """Of one unit of the variation; None if it is like control."""


@dataclass(frozen=True, slots=True)
class Yield:
    """How many values of a metric the units of a test give."""

    so_far: float
    """Values per assigned unit, once its window has ended."""
    lately: float
    """The same for new units. It is lower for a metric on customers, of whom ever more only return."""


@dataclass(frozen=True, slots=True)
class Figures:
    """What is known before a test is planned, from the lake or from who plans it."""

    arms: Mapping[str, Arm]
    """Statistics of control, by metric; a metric that nothing is known of is missing."""
    units: Mapping[str, int]
    """Units so far, by variation."""
    units_a_day: float | None
    yields: Mapping[str, Yield] = field(default_factory=dict)
    """By metric; without an entry, each unit gives a value."""
    values: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """By metric: the effective sample sizes of control and of a candidate today."""
    has_planned_end: bool = False


@dataclass(frozen=True, slots=True)
class PlannedMetric:
    """What it takes until a metric can show a change."""

    name: str
    kind: str
    quantile: float | None
    change: Margin
    control: float | None = None
    """The metric in control; None if nothing is known of it."""
    units: int | None = None
    """Units of all variations together; None if that is unknown, or more than any test gets."""
    days: int | None = None
    """From the start of the test until the last of these units has a value."""
    today: float | None = None
    """The smallest change that the units so far can show, as a share of control or not, like `change`."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The plan of a test."""

    flag_key: str
    units: int
    """Units so far."""
    units_a_day: float | None
    metrics: tuple[PlannedMetric, ...]
    slowest: str | None
    """The metric that takes longest."""
    minimum_units: int | None
    """Units that each variation has by then: what `minimumUnits` in the flag file may say."""


def figures_of(observed: Observed) -> Figures:
    """Return what a running test shows of its control, and how fast units come."""
    arms, yields, values = {}, {}, {}
    for trial in [*observed.trials.values()][:1]:
        for name, seen in trial.metrics.items():
            control, candidate = seen.overall
            if control.arm is None:
                continue
            arms[name] = control.arm
            values[name] = control.arm.count, candidate.arm.count if candidate.arm else 0
            yields[name] = Yield(control.known, control.known)
            if seen.arrivals is not None:
                yields[name] = Yield(
                    control.known * seen.entered / max(sum(trial.units), 1), control.known * seen.arrivals
                )
    units_a_day = sum(observed.per_day.values()) or None
    return Figures(arms, observed.units, units_a_day, yields, values, observed.planned_end is not None)


def units_to_show(control: Arm, change: float, design: Design) -> int | None:
    """Return how many units with a value control and a variation need together, so that they can show a change.

    They can as soon as it is above the `smallest_change`. None if no test gets so many units.
    """

    def is_shown(units: int) -> bool:
        return smallest_change(control, units, design) < change

    if not is_shown(_MOST):
        return None
    fewest = math.ceil(units_needed(design.kind) / min(design.share, 1 - design.share))
    return fewest + bisect_left(range(fewest, _MOST), x=True, key=is_shown)


def smallest_change(control: Arm, units: int, design: Design) -> float:
    """Return half of the interval after so many units with a value, if the variation has control's value.

    About half of the tests that truly have this change show it by then.
    """
    counts = round(units * (1 - design.share)), round(units * design.share)
    one = Arm(max(counts[0], 2), control.value, control.variance)
    other = Arm(max(counts[1], 2), control.value, control.variance if design.variance is None else design.variance)
    errors = design.level.errors(one.count + other.count)
    return math.sqrt(sum(uncertainty(one, other, errors, rare=float(design.kind == "proportion"))))


def plan(contract: Contract, figures: Figures, change: Margin | None = None) -> Plan:
    """Return what it takes until each metric can show a change, or without one its margin.

    A change that is no share of control is about proportions; other metrics keep their margin. The contract needs a
    control and another variation.
    """
    shares = _shares(contract, figures)
    metrics = tuple(_planned(metric, contract, shares, figures, change) for metric in contract.all_metrics)
    possible = [metric for metric in metrics if metric.units]
    slowest = max(possible, key=lambda metric: (metric.days or 0, metric.units), default=None)
    most_units = max((metric.units or 0 for metric in possible), default=0)
    return Plan(
        flag_key=contract.flag_key,
        units=sum(figures.units.get(name, 0) for name in shares),
        units_a_day=figures.units_a_day,
        metrics=metrics,
        slowest=slowest.name if slowest else None,
        minimum_units=math.ceil(most_units * min(shares.values())) if slowest else None,
    )


def _planned(
    metric: Metric | Ratio, contract: Contract, shares: Mapping[str, float], figures: Figures, change: Margin | None
) -> PlannedMetric:
    wanted = metric.margin or DEFAULT_MARGIN
    if change and (change.is_relative or metric.kind == "proportion"):
        wanted = change
    arm, control = figures.arms.get(metric.name), contract.control or ""
    if arm is None:
        return PlannedMetric(metric.name, metric.kind, metric.quantile, wanted)
    rarest = min(share for name, share in shares.items() if name != control)  # the last to be known
    both = shares[control] + rarest
    budget = Budget(len(shares) - 1, len(contract.all_metrics), tuned_to(contract), figures.has_planned_end)
    design = Design(metric.kind, budget.deciding(metric.role), rarest / both)
    scale = abs(arm.value) if wanted.is_relative else 1.0

    values = units_to_show(arm, wanted.amount * scale, design)
    gives = figures.yields.get(metric.name, Yield(1, 1))
    units = _units_for(values / both, gives, sum(figures.units.values())) if values else None
    days = math.ceil(units / figures.units_a_day + metric.window_us / DAY) if units and figures.units_a_day else None

    today = None
    counts = figures.values.get(metric.name, (0, 0))
    if min(counts) >= units_needed(metric.kind) and scale:
        today = smallest_change(arm, sum(counts), replace(design, share=counts[1] / sum(counts))) / scale
    return PlannedMetric(metric.name, metric.kind, metric.quantile, wanted, arm.value, units, days, today)


def _units_for(values: float, gives: Yield, units_so_far: int) -> int | None:
    """Return how many units give so many values; None if new units give none."""
    lacking = values - units_so_far * gives.so_far
    if lacking <= 0:
        return math.ceil(values / gives.so_far)
    return math.ceil(units_so_far + lacking / gives.lately) if gives.lately else None


def _shares(contract: Contract, figures: Figures) -> dict[str, float]:
    """Return the share of all units that each variation in the test gets: equal shares, unless control has one."""
    shares = dict(contract.allocation)
    if contract.control not in shares or len(shares) == 1:
        running = [name for name in contract.variations if figures.units.get(name) or name == contract.control]
        shares = dict.fromkeys(running if len(running) > 1 else contract.variations, 1.0)
    whole = sum(shares.values())
    return {name: share / whole for name, share in shares.items()}
