"""Says how a unit counts under one flag, and which records its metrics are from."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import msgspec
import numpy as np

from contracts.durations import Duration
from contracts.flags import Metric
from contracts.metrics.aggregates import aggregate_traits
from contracts.times import to_datetime
from readout.observe.unit.entry import UnitEntry
from readout.observe.unit.explanations import (
    CAVEATS,
    NOT_COMPARED,
    OUTAGE,
    OUTSIDE,
    as_other_unit,
    caveats,
    explain_exclusion,
    explain_not_counted,
)
from readout.observed import metrics_by_role
from readout.unit_result import MetricOfUnit, RecordOfUnit, UnitUnderFlag, UnitWindow
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.duplicates import position_of
from unit_metrics.kernel.eligibility import lacks_eligible_segment, matching_exclusions
from unit_metrics.tasks.reader import SnapshotReader

Row = Mapping[str, Any]


class UnitRows(NamedTuple):
    """The records and windows of a unit under one flag."""

    unit: str
    flag_key: str
    records: Sequence[Row]
    windows: Sequence[Row] = ()


def as_assigned_unit(unit_rows: UnitRows, reader: SnapshotReader, experiment: FlagExperiment) -> UnitUnderFlag:
    """Return how an ID counts as the unit that the flag assigns: for which variation, with which values, or why not."""
    unit, flag_key, rows, _ = unit_rows
    records = msgspec.convert(rows, list[RecordOfUnit])
    windows = msgspec.convert(unit_rows.windows, list[UnitWindow])

    entry = UnitEntry.read(reader, experiment, unit, None)
    not_counted = UnitUnderFlag(flag_key=flag_key, counts_as=None, why=NOT_COMPARED, windows=windows, records=records)
    if entry.variation is None:
        return _with_cause(not_counted, unit_rows, entry)
    if not entry.is_compared:
        return not_counted

    events_since = to_datetime(entry.population.horizon.events_since)
    without_flag = [row for row in rows if row["fate"] == "by_unit"]
    has_outcome_without_flag = any(row["kind"] == "outcome" for row in without_flag)
    has_outcome = entry.has("answered") or has_outcome_without_flag
    is_open = entry.entered_at + _duration(experiment.contract.window.minimum) > entry.known_until
    incidents = [text for mark, text in CAVEATS.items() if entry.has(mark)]
    if any(entry.is_from_outage(row["time"]) for row in rows):
        incidents.append(OUTAGE)
    metrics = [metric for metric in metrics_by_role(experiment.contract) if isinstance(metric, Metric)]
    if entry.has("has_outside_events"):
        incidents.append(OUTSIDE)
    return UnitUnderFlag(
        flag_key=flag_key,
        counts_as=entry.variation,
        why=caveats(
            incidents,
            entry.variation,
            has_outcome=has_outcome,
            is_open=is_open,
            events_since=events_since if entry.entered_at < events_since else None,
        ),
        windows=windows,
        metrics=[_metric_of_unit(metric, entry, rows) for metric in metrics],
        records=records,
    )


def as_other_units(unit_rows: UnitRows, reader: SnapshotReader, experiment: FlagExperiment) -> list[UnitUnderFlag]:
    """Return how an ID counts as a metric's own unit, such as a customer; nothing if no exposure has that ID."""
    unit, flag_key, rows, _ = unit_rows
    metrics = [metric for metric in metrics_by_role(experiment.contract) if isinstance(metric, Metric) and metric.unit]
    records = msgspec.convert(rows, list[RecordOfUnit])

    results = []
    for attribute in dict.fromkeys(metric.unit for metric in metrics):
        entry = UnitEntry.read(reader, experiment, unit, attribute)
        if entry.variation is not None and entry.is_compared:
            result = UnitUnderFlag(
                flag_key=flag_key,
                counts_as=entry.variation,
                why=as_other_unit(attribute or "", entry.assigned_id, entry.entered_at),
                metrics=[_metric_of_unit(metric, entry, rows) for metric in metrics if metric.unit == attribute],
                records=records,
            )
            results.append(result)
        elif exposed_at := entry.first_exposure:
            why = NOT_COMPARED if entry.variation else entry.explain_no_entry(exposed_at)
            results.append(UnitUnderFlag(flag_key=flag_key, counts_as=None, why=why, records=records))
    return results


def _with_cause(result: UnitUnderFlag, unit_rows: UnitRows, entry: UnitEntry) -> UnitUnderFlag:
    """Add why a unit has no entry. As in the readout, the newest flag file says who is excluded, and not the marks.

    The unit's last exposure in the compared phase decides, or else its last exposure.
    """
    if not entry.attribute and entry.unit_id in entry.population.experiment.contract.excluded_units:
        return msgspec.structs.replace(result, why="the flag file lists it in excludedUnits")

    counted = [row for row in unit_rows.records if row["kind"] == "exposure" and row["is_counted"]]
    # Only facts have the attributes of deleted exposures, and of the formats 1 and 2, which had no `assignment_unit`.
    stored = [row for row in counted if row["assignment_unit"]]
    from_facts = [{**window, "time": window["start"], "segments": None} for window in unit_rows.windows]
    exposures = [*stored, *from_facts]  # of equal times, `max` takes the first
    if last := max(exposures, key=lambda row: (entry.is_in_phase(row["time"]), row["time"]), default=None):
        contract = entry.population.experiment.contract
        segments = last["segments"] or ()
        exclusions = matching_exclusions(contract, segments, last["attributes"] or {})
        missing_segment = contract.eligible_segment if lacks_eligible_segment(contract, segments) else None
        if exclusions or missing_segment:
            why = explain_exclusion(exclusions, missing_segment)
            return msgspec.structs.replace(result, why=why, exclusions=exclusions, missing_segment=missing_segment)

    why = explain_not_counted(result.windows, result.records, entry.explain_no_entry, has_segments=bool(stored))
    return msgspec.structs.replace(result, why=why)


def _metric_of_unit(metric: Metric, entry: UnitEntry, rows: Sequence[Row]) -> MetricOfUnit:
    """Return a unit's value of a metric, when it is known, and the records that it comes from."""
    value, is_known, left_out = entry.value(metric)
    horizon = entry.population.horizon
    are_events_deleted = entry.entered_at < to_datetime(horizon.events_since)
    reads_events = metric.table is None
    return MetricOfUnit(
        name=metric.name,
        kind=metric.kind,
        unit=metric.unit,
        value=value,
        known=entry.entered_at + _duration(metric.window.minimum),
        is_known=is_known,
        problem=horizon.table_errors.get(metric.name),
        records=_source_records(metric, entry, rows),
        is_deleted=value is None and reads_events and are_events_deleted,
        measured_in=metric.measured_in,
        left_out=left_out,
    )


def _source_records(metric: Metric, entry: UnitEntry, rows: Sequence[Row]) -> list[str]:
    """Return the places of the records that a value comes from: one for an aggregate such as `last`, or else all."""
    if metric.unit != entry.attribute:  # the metric is about another kind of unit, such as this unit's customer
        return []
    readings = entry.readings(metric)
    traits = aggregate_traits(metric.aggregate)
    adds_to_value = ~np.isnan(readings.value)
    if metric.where and not traits.reads_values:  # an event that fails the conditions has the reading 0
        adds_to_value &= readings.value != 0
    values, positions = readings.value[adds_to_value], readings.position[adds_to_value]
    if (picks := traits.reduction.picks) and len(values):
        picked = {"first": 0, "last": -1, "min": int(values.argmin()), "max": int(values.argmax())}[picks]
        positions = positions[[picked]]

    accepted = (row for row in rows if row["fate"] != "refused")  # a refused row has no generation, so no position
    of_kind = [row for row in accepted if row["kind"] == metric.reads]
    counted = {*positions.tolist()}
    own_rows = (row for row in of_kind if position_of(row["generation"], row["offset"]) in counted)
    return [msgspec.convert(row, RecordOfUnit).place for row in own_rows]


def _duration(microseconds: Duration) -> timedelta:
    return timedelta(microseconds=microseconds)
