"""The rows of the exported tables `units` and `unit_metrics`, from the entries that a readout has read.

Unlike the view `comparison_…`, their columns do not depend on a flag file.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.flags import Metric, RatioMetric
from contracts.wire.columns import TIMESTAMP
from unit_metrics.cohorts.cohort import UnitWeights
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.unit_sets import UnitSet
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import EntryTable, UnitGroup
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.rows.profiles import decode_attributes, decode_segments
from unit_metrics.views.comparison import DETAILS, PROFILE

_ENTRY: Final = {"unit_id": pa.string(), "variation": pa.string(), "entered_at": TIMESTAMP}

UNIT_COLUMNS: Final = _ENTRY | DETAILS | PROFILE
VALUE_COLUMNS: Final = (
    {"metric": pa.string()} | _ENTRY | dict.fromkeys(["value", "numerator", "denominator", "history"], pa.float64())
)

LeftOut = dict[Metric | RatioMetric, Sequence[TimeSpan]]
"""For each metric, the entry times of the units that its figure leaves out. These units get the weight 0."""


def unit_rows(units: UnitSet, listed_attributes: Sequence[str] | None) -> Iterator[pa.Table]:
    """Yield the `UNIT_COLUMNS` of one variation's units, a block at a time. None keeps all attributes."""
    return units.entries.map_blocks(partial(_unit_rows_in, units.variation, listed_attributes))


def value_rows(population: ExperimentPopulation, candidate: str, left_out: LeftOut) -> Iterator[pa.Table]:
    """Yield the `VALUE_COLUMNS` of a candidate and control, for the metrics in `left_out`."""
    for unit in dict.fromkeys(metric.unit for metric in left_out):
        cohort = population.cohort(candidate, PHASE_SCOPE, unit)
        metrics = [
            _MetricValues(metric, measure(cohort, metric, so_far=population.is_provisional).values, spans)
            for metric, spans in left_out.items()
            if metric.unit == unit
        ]
        rows_in = partial(_value_rows_in, cohort.names, cohort.weights, metrics)
        for tables in cohort.units.control.entries.map_blocks(rows_in):
            yield from tables


def _unit_rows_in(variation: str, listed_attributes: Sequence[str] | None, block: EntryTable) -> pa.Table:
    group = block.group(variation, PHASE_SCOPE)
    columns = _entry_columns(group) | {name: pa.array(group[name]) for name in DETAILS}
    columns["segments"] = decode_segments(group["segments"])

    attributes = group["attributes"].dictionary_encode()  # many units share them, so they are decoded once
    maps = decode_attributes(attributes.dictionary, listed_attributes)
    return pa.table(columns | {"attributes": maps.take(attributes.indices)})


@dataclass(frozen=True)
class _MetricValues:
    metric: Metric | RatioMetric
    read: ReadValues
    left_out: Sequence[TimeSpan]

    @np.errstate(all="ignore")  # a ratio's denominator may be 0
    def rows_of(self, group: UnitGroup, weights: UnitWeights) -> pa.Table:
        """Return a row for each unit whose value is known."""
        values = self.read(group)
        size = np.ones(len(group)) if values.size is None else values.size
        weight = weights.of_units(group) * group.entered_outside(self.left_out)
        has_no_sum = np.full(len(group), self.metric.quantile is not None)

        columns = {"metric": pa.repeat(self.metric.name, len(group))} | _entry_columns(group)
        columns["value"] = pa.array(values.total / size, pa.float64(), mask=size == 0)
        columns["numerator"] = pa.array(weight * values.total, pa.float64(), mask=has_no_sum)
        columns["denominator"] = pa.array(weight * size, pa.float64(), mask=has_no_sum)
        has_history = values.history is not None and self.metric.parts[0].history_us
        history = values.history if has_history else np.full(len(group), np.nan)
        columns["history"] = pa.array(history, pa.float64(), from_pandas=True)
        return pa.table(columns).filter(values.is_due & ~np.isnan(values.total))


def _value_rows_in(
    variations: Sequence[str], weights: UnitWeights, metrics: Sequence[_MetricValues], block: EntryTable
) -> list[pa.Table]:
    groups = [block.group(variation, PHASE_SCOPE) for variation in variations]
    return [metric.rows_of(group, weights) for metric in metrics for group in groups]


def _entry_columns(group: UnitGroup) -> dict[str, pa.Array]:
    return {
        "unit_id": group["unit_id"],
        "variation": pa.repeat(group.variation, len(group)),
        "entered_at": pa.array(group.entered_at, TIMESTAMP),
    }
