"""Builds SQL for the units of a time span and their values, so that users can check what a rollback rule counted.

Each function returns the start of a query, which defines `units` with `variation`, `unit_id` and `value`. A metric that
compares calls has a row for each call. `each_weighted` adds the column `weight`, and a ratio the column `denominator`.
"""

from collections.abc import Collection
from itertools import pairwise
from typing import Literal, NamedTuple

from contracts.durations import Instant
from contracts.flags import Contract, Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.times import format_time
from signals.unit_values.observing import RANDOMISED_STATES
from signals.unit_values.sliding import LOOKBACK
from unit_metrics.kernel.eligibility import is_excluded_sql
from unit_metrics.lake.metrics import group_by_source


class UnitSelection(NamedTuple):
    """Which units to show."""

    units: Literal["entries", "outcomes", "exposures", "ended windows"]
    """How units are selected: as in `MetricTimeline.first_entries`, or in the constructors of `SlidingUnits`."""
    since: Instant
    until: Instant
    known_until: Instant
    """Later readings do not count."""
    segment: tuple[str, str] | None = None
    """An attribute, and its value at entry."""


def units_sql(contract: Contract, metric: Metric | RatioMetric, question: UnitSelection) -> str:
    from unit_metrics.lake.templates import render  # noqa: PLC0415 - loads DuckDB, which a worker does not need

    sources = [group_by_source({part.name: part}, [contract], None)[-1] for part in metric.parts]
    sql = render(
        "lake/rule_units.sql",
        contract=contract,
        metric=metric,
        question=question,
        sources=sources,
        is_excluded=is_excluded_sql(contract),
        is_tested=_is_during(contract, RANDOMISED_STATES) if contract.states else "true",
        is_offline=_is_during(contract, {"offline"}),
        picks_first=aggregate_traits(metric.parts[0].aggregate).reduction.picks == "first",
        lookback=LOOKBACK,
        pause=min(metric.window_us, LOOKBACK),
        time=format_time,
    )
    return "\n".join(line for line in sql.splitlines() if line.strip())


def overall_sql(metric: Metric | RatioMetric) -> str:
    """Return the aggregate that gives the metric of some rows of `units`."""
    if isinstance(metric, RatioMetric):
        return "sum(value) / sum(denominator)"
    if metric.shares_unit_weight:
        return f"weighted_quantile(list(value), list(weight), {metric.quantile})"
    return "avg(value)" if metric.quantile is None else f"quantile_cont(value, {metric.quantile})"


def _is_during(contract: Contract, states: Collection[str]) -> str:
    tests = []
    for (state, since), (_, until) in pairwise([*contract.states, ("", 0)]):
        if state in states:
            end = f" AND event_time < '{format_time(until)}'" if until else ""
            tests.append(f"event_time >= '{format_time(since)}'{end}")
    return f"({' OR '.join(tests)})" if tests else "false"
