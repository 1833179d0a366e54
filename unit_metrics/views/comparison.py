"""The view `comparison_<flag key>`: the units that readouts compare, with their weights, metrics and attributes.

The readout's own code computes the rows, so the view and the readout give the same figures.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import Final, Self

import duckdb
import numpy as np
import pyarrow as pa

from contracts.flags import Contract, Metric
from contracts.wire.columns import TIMESTAMP
from sinks.formats.arrays import Booleans, map_lookup
from unit_metrics.cohorts.cohort import UnitWeights
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import EntryTable, UnitGroup
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.experiments.selection import open_experiment
from unit_metrics.lake.flag_views import added_columns, metric_columns, view_name
from unit_metrics.lake.lazy import dataset_by_experiment
from unit_metrics.rows.profiles import ATTRIBUTES, SEGMENTS, decode_attributes, decode_segments
from unit_metrics.tasks.distribution import WeightedDistribution
from unit_metrics.tasks.progress import Progress
from unit_metrics.tasks.reader import LakePart, SnapshotReader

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

DETAILS: Final = {
    **dict.fromkeys(["requests", "retries", "fallbacks", "failures"], pa.int64()),
    **dict.fromkeys(["cancelled", "route_drift", "crossover", "variation_mismatch"], pa.bool_()),
}
"""The columns of entries that say what went wrong for a unit.

There is no `fallback` or `failed`: users join this view with `units_…` to get those, and the names would be ambiguous.
"""

PROFILE: Final = {"segments": SEGMENTS, "attributes": ATTRIBUTES}


@dataclass(frozen=True)
class _ViewColumns:
    """The names of the view's columns. In a clash, a metric keeps its column, and an attribute is renamed first."""

    metrics: Mapping[str, str]
    details: Mapping[str, str]
    """The column of each name in `DETAILS` and `PROFILE`."""
    attributes: Mapping[str, str]
    """The column of each attribute that any version of the flag file lists, from the newest version to the oldest."""

    @classmethod
    def of(cls, versions: Sequence[Contract]) -> Self:
        metrics = comparison_columns(versions)
        taken = [*_FIELDS.names, CALLS, *metrics.values()]
        details = added_columns(DETAILS | PROFILE, taken, "evidence_")
        listed = dict.fromkeys(name for contract in reversed(versions) for name in contract.attributes or ())
        return cls(metrics, details, added_columns(listed, [*taken, *details.values()], "attribute_"))

    @property
    def of_profile(self) -> set[str]:
        """The columns for which entries need their attributes and segments."""
        return {*(self.details[name] for name in PROFILE), *self.attributes.values()}


def comparison_columns(versions: Sequence[Contract]) -> dict[str, str]:
    """Return the column of each metric that any version of a flag file has."""
    names = {metric.name: None for metric in _metrics(versions)}
    return metric_columns(names, taken={*_FIELDS.names, CALLS})


def comparison_schema(versions: Sequence[Contract]) -> pa.Schema:
    """Return the columns of the view, given all versions of the flag file."""
    columns = _ViewColumns.of(versions)
    types = dict.fromkeys(columns.metrics.values(), pa.float64())
    per_call = [columns.metrics[metric.name] for metric in _metrics(versions) if metric.per_call]
    if per_call:
        types[CALLS] = pa.struct(dict.fromkeys(per_call, pa.list_(pa.float64())))
    types |= {columns.details[name]: kind for name, kind in (DETAILS | PROFILE).items()}
    types |= dict.fromkeys(columns.attributes.values(), pa.string())
    return pa.schema([*_FIELDS, *types.items()])


def create_comparison_views(connection: duckdb.DuckDBPyConnection, lake: LakePart, progress: Progress) -> None:
    """Create the view of each flag. A query of a view reads the connection's snapshot again, in tasks."""
    numbers = duckdb.list_type("DOUBLE")
    connection.create_function("weighted_quantile", _quantile_of_lists, [numbers, numbers, "DOUBLE"], "DOUBLE")
    for flag_key, versions in lake.snapshot.versions_by_flag.items():
        keys = (version.experiment_key for version in versions if version.experiment_key)
        rows = dataset_by_experiment(comparison_schema(versions), keys, partial(_read_rows, lake, flag_key, progress))
        connection.from_arrow(rows).create_view(view_name("comparison", flag_key))


def read_comparison_rows(
    reader: SnapshotReader, experiment: FlagExperiment, *, with_ids: bool = True, with_profiles: bool = True
) -> Iterator[pa.RecordBatch]:
    """Yield the view's rows of one experiment; none if the flag file has no experiment, or no control.

    Without profiles, the attributes and segments are not read, and their columns are null. Without IDs, so are
    `unit_id` and `calls`.
    """
    if experiment.contract.experiment_key and (control := experiment.contract.control):
        phase = experiment.phase_at(time.time_ns() // 1_000)
        population = ExperimentPopulation(
            reader, experiment, phase, control, with_ids=with_ids, with_profiles=with_profiles, is_phase_only=True
        )
        yield from comparison_rows(population)


def comparison_rows(population: ExperimentPopulation) -> Iterator[pa.RecordBatch]:
    """Yield the view's rows for a population that was made `with_ids`, a block at a time."""
    contract = population.experiment.contract
    versions = population.experiment.contracts
    columns = _ViewColumns.of(versions)
    units = dict.fromkeys([None, *(metric.unit for metric in contract.all_metrics)])

    for candidate, unit in product(population.candidates, units):
        cohort = population.cohort(candidate, PHASE_SCOPE, unit)
        values = {
            columns.metrics[metric.name]: measure(cohort, metric, so_far=population.is_provisional).values
            for metric in _metrics([contract])
            if metric.unit == unit
        }
        texts = {
            "experiment_key": contract.experiment_key,
            "state": population.phase,
            "candidate": candidate,
            "unit": unit,
        }
        builder = _RowBuilder(
            schema=comparison_schema(versions),
            columns=columns,
            variations=cohort.names,
            texts=texts,
            period_starts=[period.since for period in cohort.periods],
            weights=cohort.weights,
            values=values,
            listed_attributes=contract.attributes,
        )
        for batches in cohort.units.control.entries.map_blocks(builder.rows_of_block):
            yield from batches


@dataclass(frozen=True)
class _RowBuilder:
    """Converts the entries of a cohort to rows of the view."""

    schema: pa.Schema
    columns: _ViewColumns
    variations: Sequence[str]
    texts: Mapping[str, str | None]
    """The columns that are the same in all rows."""
    period_starts: Sequence[int]
    weights: UnitWeights
    values: Mapping[str, ReadValues]
    """The metrics, by column."""
    listed_attributes: Sequence[str] | None
    """Rows have only these attributes, although open events have all. None stands for all attributes."""

    def rows_of_block(self, block: EntryTable) -> list[pa.RecordBatch]:
        return [self._rows_of(block.group(variation, PHASE_SCOPE)) for variation in self.variations]

    def _rows_of(self, group: UnitGroup) -> pa.RecordBatch:
        texts = {**self.texts, "variation": group.variation}
        rows = {name: pa.repeat(pa.scalar(text, pa.string()), len(group)) for name, text in texts.items()}
        with_ids = group.entries.layout.query.with_ids
        if with_ids:
            rows["unit_id"] = group["unit_id"]
        rows["entered_at"] = pa.array(group.entered_at, TIMESTAMP)
        rows["period"] = pa.array(np.searchsorted(self.period_starts, group.entered_at, "right"))
        rows["weight"] = pa.array(self.weights.of_units(group))

        metrics = {column: read_values(group) for column, read_values in self.values.items()}
        rows |= {column: _numbers(values) for column, values in metrics.items()}
        if with_ids and CALLS in self.schema.names:
            lists = {
                column: _lists(values.calls, values.is_due) for column, values in metrics.items() if values.is_per_call
            }
            fields = [*self.schema.field(CALLS).type]
            rows[CALLS] = pa.StructArray.from_arrays(_align_to_fields(lists, fields, len(group)), fields=fields)

        rows |= {self.columns.details[name]: pa.array(group[name]) for name in DETAILS}
        if group.entries.layout.query.with_profiles:
            rows |= self._profiles_of(group)
        return pa.RecordBatch.from_arrays(_align_to_fields(rows, [*self.schema], len(group)), schema=self.schema)

    def _profiles_of(self, group: UnitGroup) -> dict[str, pa.Array]:
        """Return the columns of attributes and segments. Many units share their values, which are decoded once."""
        attributes = group["attributes"].dictionary_encode()
        maps = decode_attributes(attributes.dictionary, self.listed_attributes)
        distinct = {column: map_lookup(maps, name) for name, column in self.columns.attributes.items()}
        distinct[self.columns.details["attributes"]] = maps

        rows = {column: values.take(attributes.indices) for column, values in distinct.items()}
        return rows | {self.columns.details["segments"]: decode_segments(group["segments"])}


def _quantile_of_lists(values: list[float | None], weights: list[float], quantile: float) -> float:
    known = [(value, weight) for value, weight in zip(values, weights, strict=True) if value is not None]
    if not known:
        return float("nan")
    columns = np.array(known)
    return float(WeightedDistribution.of(columns[:, 0], columns[:, 1]).quantiles(np.array(quantile)))


def _metrics(versions: Sequence[Contract]) -> list[Metric]:
    return [metric for contract in versions for metric in contract.plain_metrics]


def _read_rows(
    lake: LakePart, flag_key: str, progress: Progress, keys: Sequence[str | None], names: Sequence[str]
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of some experiments of a flag. Only the named columns are sure to have their values."""
    with_profiles = not _ViewColumns.of(lake.snapshot.versions_by_flag[flag_key]).of_profile.isdisjoint(names)
    with_ids = "unit_id" in names or CALLS in names
    flag = replace(lake, snapshot=lake.snapshot.of_flag(flag_key))
    for key in keys:
        with open_experiment(flag, key, progress=progress) as (reader, experiment):
            yield from read_comparison_rows(reader, experiment, with_ids=with_ids, with_profiles=with_profiles)


def _numbers(values: GroupValues) -> pa.Array:
    return pa.array(values.means, mask=~values.is_due | np.isnan(values.total))


def _lists(calls: pa.ListViewArray, is_due: Booleans) -> pa.Array:
    """Return the values of each unit's calls; null for a unit without a due value."""
    offsets = np.append(0, np.cumsum(np.asarray(calls.sizes) * is_due))
    is_null = np.asarray(calls.is_null()) | ~is_due
    return pa.ListArray.from_arrays(offsets, calls.filter(is_due).flatten(), mask=pa.array(is_null))


def _align_to_fields(arrays: Mapping[str, pa.Array], fields: Sequence[pa.Field], count: int) -> list[pa.Array]:
    """Return an array for each field. A field that is missing from `arrays` is filled with nulls."""
    return [
        arrays[field.name].cast(field.type) if field.name in arrays else pa.nulls(count, field.type) for field in fields
    ]
