"""Finds the traces of the units with the worst values of a metric."""

from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.flags import Metric, RatioMetric
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.query.metrics import group_by_source
from unit_metrics.query.templates import render

TRACES_PER_VARIATION: Final = 3

_MAX_UNITS_SEARCHED: Final = 500
"""The limit per variation. It is high because services may trace only a sample of their calls."""

_HAS_TRACES: Final = "SELECT 1 FROM source.records WHERE flag_key = ? AND trace_id IS NOT NULL LIMIT 1"


class UnitTrace(NamedTuple):
    """A trace of a unit."""

    variation: str
    id: str
    value: float
    """The unit's value of the metric."""


def worst_traces(population: ExperimentPopulation, candidate: str, metric: Metric | RatioMetric) -> Iterator[UnitTrace]:
    """Yield traces of control and then of the candidate, the worst first. A ratio is ranked by its numerator."""
    if not population.connection.execute(_HAS_TRACES, [population.history.contract.flag_key]).fetchall():
        return

    numerator = metric.parts[0]
    sign = 1 if metric.goal == "decrease" else -1
    cohort = population.cohort(candidate, PHASE_SCOPE, metric.unit)
    chosen = pa.concat_tables(_worst_units(cohort, numerator, sign, so_far=population.is_provisional))

    history = population.history
    versions = [version.contract for version in history.versions]
    source = group_by_source({numerator.name: numerator}, versions, population.horizon.flagless_events)[-1]
    query = render("population/traces.sql", source=source, flag_key=history.contract.flag_key, sign=sign)
    population.connection.register("chosen", chosen.append_column("place", pa.array(np.arange(len(chosen)))))
    ids = dict(population.connection.execute(query).fetchall())

    units = enumerate(chosen.to_pylist())
    traces = [UnitTrace(unit["variation"], ids[place], unit["value"]) for place, unit in units if place in ids]
    for name in cohort.names:
        yield from islice((trace for trace in traces if trace.variation == name), TRACES_PER_VARIATION)


def _worst_units(cohort: Cohort, metric: Metric, sign: int, *, so_far: bool) -> Iterator[pa.Table]:
    """Yield the worst units of each variation. Among units with equal values, the newest comes first."""
    measured = cohort.measure(metric, so_far=so_far).values
    for name, group, values, weights in zip(cohort.names, cohort.groups, measured, cohort.weights, strict=True):
        means = values.means
        counted = np.flatnonzero(values.is_due & (weights > 0) & ~np.isnan(means))
        rows = counted[np.argsort(sign * means[counted], kind="stable")[::-1][:_MAX_UNITS_SEARCHED]]
        variation = pa.repeat(name, len(rows))
        yield pa.table(
            [variation, group["unit"][rows], group.entered_at[rows], means[rows]],
            names=["variation", "unit", "entered_at", "value"],
        )
