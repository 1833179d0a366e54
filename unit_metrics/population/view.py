"""The view `comparison_<flag key>`: the units that readouts compare, each with its entry, period and weight.

The readout's own code computes the rows, so the view and the readout give the same figures.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Final

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import TIMESTAMP
from contracts.flags import Contract, Metric
from contracts.quantiles import WeightedDistribution
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.population import ExperimentPopulation
from unit_metrics.population.values import GroupValues
from unit_metrics.query.flag_views import metric_columns, view_name
from unit_metrics.query.lazy import LazyTable
from unit_metrics.query.session import configure_for_entries

_FIELDS: Final = pa.schema(
    [
        *((name, pa.string()) for name in ("experiment_key", "state", "candidate", "unit", "unit_id", "variation")),
        ("entered_at", TIMESTAMP),
        ("period", pa.int32()),
        ("weight", pa.float64()),
    ]
)

CALLS: Final = "calls"
"""The column with the individual values of per-call metrics: a struct with one list per metric."""


def comparison_columns(versions: Sequence[Contract]) -> dict[str, str]:
    """Return the column of each metric that any version of a flag file has."""
    names = {metric.name: None for metric in _metrics(versions)}
    return metric_columns(names, taken={*_FIELDS.names, CALLS})


def create_comparison_views(
    connection: duckdb.DuckDBPyConnection,
    flags: Mapping[str, Sequence[Contract]],
    reconnect: Callable[[], duckdb.DuckDBPyConnection],
) -> None:
    """Create the view of each flag, given its versions. `reconnect` opens the same snapshot of the lake again."""
    numbers = duckdb.list_type("DOUBLE")
    connection.create_function("weighted_quantile", _quantile_of_lists, [numbers, numbers, "DOUBLE"], "DOUBLE")
    for flag_key, versions in flags.items():
        schema = _schema(versions)
        rows = LazyTable(schema, partial(_read_rows, reconnect, versions, schema))
        connection.from_arrow(rows).create_view(view_name("comparison", flag_key))


def _quantile_of_lists(values: list[float | None], weights: list[float], quantile: float) -> float:
    known = [(value, weight) for value, weight in zip(values, weights, strict=True) if value is not None]
    if not known:
        return float("nan")
    columns = np.array(known)
    return float(WeightedDistribution(columns[:, 0], columns[:, 1]).quantiles(np.array(quantile)))


def _metrics(versions: Sequence[Contract]) -> list[Metric]:
    return [metric for contract in versions for metric in contract.all_metrics if isinstance(metric, Metric)]


def _schema(versions: Sequence[Contract]) -> pa.Schema:
    columns = comparison_columns(versions)
    fields = [*_FIELDS, *(pa.field(column, pa.float64()) for column in columns.values())]
    lists = {columns[metric.name]: pa.list_(pa.float64()) for metric in _metrics(versions) if metric.per_call}
    return pa.schema([*fields, pa.field(CALLS, pa.struct(lists))] if lists else fields)


def _read_rows(
    reconnect: Callable[[], duckdb.DuckDBPyConnection], versions: Sequence[Contract], schema: pa.Schema
) -> Iterator[pa.RecordBatch]:
    columns = comparison_columns(versions)
    with closing(reconnect()) as connection:
        configure_for_entries(connection)
        for key in dict.fromkeys(version.experiment_key for version in versions if version.experiment_key):
            history = ExperimentHistory.read(connection, versions[0].flag_key, key)
            if history.contract.control is None:
                continue
            population = ExperimentPopulation(
                connection, history, history.phase_at(time.time_ns() // 1_000), history.contract.control, with_ids=True
            )
            units = dict.fromkeys([None, *(metric.unit for metric in history.contract.all_metrics)])
            for candidate in population.candidates:
                for unit in units:
                    yield from _rows_of(population.cohort(candidate, unit=unit), population, columns, schema)


def _rows_of(
    cohort: Cohort, population: ExperimentPopulation, columns: Mapping[str, str], schema: pa.Schema
) -> Iterator[pa.RecordBatch]:
    contract = population.history.contract
    unit = cohort.groups.control.entries.query.unit
    measured = {
        columns[metric.name]: cohort.measure(metric, so_far=population.is_provisional).values
        for metric in _metrics([contract])
        if metric.unit == unit
    }
    for side, group in enumerate(cohort.groups):
        constants = {
            "experiment_key": contract.experiment_key,
            "state": population.phase,
            "candidate": cohort.names.candidate,
            "unit": unit,
            "variation": cohort.names[side],
        }
        rows = {name: pa.repeat(pa.scalar(text, pa.string()), len(group)) for name, text in constants.items()}
        rows["unit_id"] = group["unit_id"]
        rows["entered_at"] = pa.array(group.entered_at, TIMESTAMP)
        rows["period"] = pa.array(
            np.searchsorted([period.since for period in cohort.periods], group.entered_at, "right")
        )
        rows["weight"] = pa.array(cohort.weights[side])
        rows |= {column: _numbers(both[side]) for column, both in measured.items()}
        if CALLS in schema.names:
            lists = {column: _lists(both[side]) for column, both in measured.items() if both[side].is_per_call}
            fields = [*schema.field(CALLS).type]
            rows[CALLS] = pa.StructArray.from_arrays(_align_to_fields(lists, fields, len(group)), fields=fields)
        yield pa.RecordBatch.from_arrays(_align_to_fields(rows, [*schema], len(group)), schema=schema)


def _numbers(values: GroupValues) -> pa.Array:
    return pa.array(values.means, mask=~values.is_due | np.isnan(values.total))


def _lists(values: GroupValues) -> pa.Array:
    return pc.if_else(pa.array(values.is_due), values.calls, None)


def _align_to_fields(arrays: Mapping[str, pa.Array], fields: Sequence[pa.Field], count: int) -> list[pa.Array]:
    """Return an array for each field. A field that is missing from `arrays` is filled with nulls."""
    return [
        arrays[field.name].cast(field.type) if field.name in arrays else pa.nulls(count, field.type) for field in fields
    ]
