"""Finds the traces of the units with the worst values of a metric."""

from collections import ChainMap
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, Self

import numpy as np
import pyarrow as pa

from contracts.flags import Metric, RatioMetric
from unit_metrics.cohorts.cohort import UnitWeights
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.lake.metrics import group_by_source
from unit_metrics.lake.records import LakeRecords
from unit_metrics.lake.templates import render

TRACES_PER_VARIATION: Final = 3

_MAX_UNITS_SEARCHED: Final = 500
"""The limit per variation. It is high because services may trace only a sample of their calls."""

_HAS_TRACES: Final = """
    SELECT 1 FROM source.records WHERE flag_key = ? AND kind = 'exposure' AND trace_id IS NOT NULL LIMIT 1
"""


class UnitTrace(NamedTuple):
    """A trace of a unit."""

    variation: str
    id: str
    value: float
    """The unit's value of the metric."""


@dataclass(frozen=True, slots=True)
class _WorstUnits:
    """Up to `_MAX_UNITS_SEARCHED` units, the worst first. Among units with equal values, the newest comes first."""

    rows: pa.Table

    @classmethod
    def among(cls, rows: pa.Table) -> Self:
        order = [("badness", "descending"), ("entered_at", "descending"), ("unit", "descending")]
        return cls(rows.sort_by(order).slice(0, _MAX_UNITS_SEARCHED).combine_chunks())

    def __add__(self, other: Self) -> Self:
        return self.among(pa.concat_tables([self.rows, other.rows]))


def worst_traces(population: ExperimentPopulation, candidate: str, metric: Metric | RatioMetric) -> Iterator[UnitTrace]:
    """Yield traces of control and then of the candidate, the worst first. A ratio is ranked by its numerator."""
    history = population.history
    numerator = metric.parts[0]
    sign = 1 if metric.goal == "decrease" else -1
    cohort = population.cohort(candidate, PHASE_SCOPE, metric.unit)
    values = measure(cohort, numerator, so_far=population.is_provisional).values
    worst_units = pa.concat_tables(side.rows for side in cohort.summarise(_find_worst, values, cohort.weights, sign))

    versions = history.contracts
    source = group_by_source({numerator.name: numerator}, versions, population.horizon.flagless_events)[-1]
    flag_key = history.contract.flag_key
    query = render("cohorts/traces.sql", source=source, flag_key=flag_key, sign=sign)
    reader = history.survey.reader_for(population.reader, metric.unit)
    ids_by_part = reader.map(partial(_find_traces, flag_key, query, worst_units), "Finding traces")
    ids = ChainMap(*ids_by_part)

    units = enumerate(worst_units.to_pylist())
    traces = [UnitTrace(unit["variation"], ids[place], unit["value"]) for place, unit in units if place in ids]
    for name in cohort.names:
        yield from islice((trace for trace in traces if trace.variation == name), TRACES_PER_VARIATION)


def _find_worst(group: UnitGroup, read_values: ReadValues, weights: UnitWeights, sign: int) -> _WorstUnits:
    """Return the worst units of a block. `sign` is 1 if high values are bad, and -1 if low values are."""
    values = read_values(group)
    means = values.means
    rows = np.flatnonzero(values.is_due & (weights.of_units(group) > 0) & ~np.isnan(means))
    columns = {
        "variation": pa.repeat(group.variation, len(rows)),
        "unit": group["unit"][rows],
        "entered_at": group.entered_at[rows],
        "value": means[rows],
        "badness": sign * means[rows],
    }
    return _WorstUnits.among(pa.table(columns))


def _find_traces(flag_key: str, query: str, units: pa.Table, records: LakeRecords) -> dict[int, str]:
    """Return a trace ID for each of the units that has one in a part of the snapshot, by the unit's row number."""
    if not records.connection.execute(_HAS_TRACES, [flag_key]).fetchall():
        return {}
    connection = records.connection_with_kernel
    connection.register("chosen", units.append_column("place", pa.array(np.arange(len(units)))))
    return dict(connection.execute(query).fetchall())
