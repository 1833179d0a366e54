"""Says how a unit counts under one flag, and which records its metrics are from."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any, Final, NamedTuple

import msgspec

from contracts.durations import Duration
from contracts.flags import Metric
from contracts.metrics.aggregates import aggregate_traits
from contracts.times import to_datetime, to_microseconds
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
from unit_metrics.history.history import ExperimentHistory
from unit_metrics.kernel.eligibility import lacks_eligible_segment, matching_exclusions
from unit_metrics.kernel.outside_events import checks_requests
from unit_metrics.tasks.reader import SnapshotReader

Row = Mapping[str, Any]

_UNASSIGNED: Final = "unassigned"
"""The `request_code` of the feedback of a run without an assignment."""


class UnitRows(NamedTuple):
    """The records and windows of a unit under one flag."""

    unit: str
    flag_key: str
    records: Sequence[Row]
    windows: Sequence[Row] = ()


def as_assigned_unit(unit_rows: UnitRows, reader: SnapshotReader, history: ExperimentHistory) -> UnitUnderFlag:
    """Return how an ID counts as the unit that the flag assigns: for which variation, with which values, or why not."""
    unit, flag_key, rows, _ = unit_rows
    records = msgspec.convert(rows, list[RecordOfUnit])
    windows = msgspec.convert(unit_rows.windows, list[UnitWindow])

    entry = UnitEntry.read(reader, history, unit, None)
    not_counted = UnitUnderFlag(flag_key=flag_key, counts_as=None, why=NOT_COMPARED, windows=windows, records=records)
    if entry.variation is None:
        return _with_cause(not_counted, unit_rows, entry)
    if not entry.is_compared:
        return not_counted

    events_since = to_datetime(entry.population.horizon.events_since)
    without_flag = [row for row in rows if row["fate"] == "by_unit" and row["request_code"] != _UNASSIGNED]
    has_outcome_without_flag = any(row["kind"] == "outcome" for row in without_flag)
    has_outcome = entry.has("answered") or has_outcome_without_flag
    is_open = entry.entered_at + _duration(history.contract.window.minimum) > entry.known_until
    incidents = [text for mark, text in CAVEATS.items() if entry.has(mark)]
    counted_rows = [row for row in rows if not entry.is_from_outage(row["time"])]
    if len(counted_rows) < len(rows):
        incidents.append(OUTAGE)
    metrics = [metric for metric in metrics_by_role(history.contract) if isinstance(metric, Metric)]
    if any(_leaves_out_feedback(metric, counted_rows, entry) for metric in metrics):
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
        metrics=[_metric_of_unit(metric, entry, counted_rows) for metric in metrics],
        records=records,
    )


def as_other_units(unit_rows: UnitRows, reader: SnapshotReader, history: ExperimentHistory) -> list[UnitUnderFlag]:
    """Return how an ID counts as a metric's own unit, such as a customer; nothing if no exposure has that ID."""
    unit, flag_key, rows, _ = unit_rows
    metrics = [metric for metric in metrics_by_role(history.contract) if isinstance(metric, Metric) and metric.unit]
    records = msgspec.convert(rows, list[RecordOfUnit])

    results = []
    for attribute in dict.fromkeys(metric.unit for metric in metrics):
        entry = UnitEntry.read(reader, history, unit, attribute)
        if entry.variation is not None and entry.is_compared:
            counted_rows = [row for row in rows if row["fate"] == "by_unit" and not entry.is_from_outage(row["time"])]
            result = UnitUnderFlag(
                flag_key=flag_key,
                counts_as=entry.variation,
                why=as_other_unit(attribute or "", entry.assigned_id, entry.entered_at),
                metrics=[
                    _metric_of_unit(metric, entry, counted_rows) for metric in metrics if metric.unit == attribute
                ],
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
    if not entry.attribute and entry.unit_id in entry.population.history.contract.excluded_units:
        return msgspec.structs.replace(result, why="the flag file lists it in excludedUnits")

    counted = [row for row in unit_rows.records if row["kind"] == "exposure" and row["is_counted"]]
    # Only facts have the attributes of deleted exposures, and of the formats 1 and 2, which had no `assignment_unit`.
    stored = [row for row in counted if row["assignment_unit"]]
    from_facts = [{**window, "time": window["start"], "segments": None} for window in unit_rows.windows]
    exposures = [*stored, *from_facts]  # of equal times, `max` takes the first
    if last := max(exposures, key=lambda row: (entry.is_in_phase(row["time"]), row["time"]), default=None):
        contract = entry.population.history.contract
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
    exposed_variations = {row["variation"] for row in rows if row["kind"] == "exposure" and row["fate"] != "refused"}
    # A record that names a variation to which the unit was never exposed is in no metric.
    matching_rows = [row for row in rows if row["variation"] is None or row["variation"] in exposed_variations]
    source_rows = [row for row in _without_outside(metric, matching_rows) if _reads(metric, row, entry)]
    # List no records if the metric is about another kind of unit, such as this unit's customer.
    if metric.unit != entry.attribute:
        source_rows = []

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
        records=[msgspec.convert(row, RecordOfUnit).place for row in _deciding_records(metric, source_rows)],
        is_deleted=value is None and reads_events and are_events_deleted,
        measured_in=metric.measured_in,
        left_out=left_out,
    )


def _leaves_out_feedback(metric: Metric, rows: Sequence[Row], entry: UnitEntry) -> bool:
    read_rows = [row for row in rows if row["kind"] == "exposure" or _reads(metric, row, entry)]
    return len(_without_outside(metric, read_rows)) < len(read_rows)


def _without_outside(metric: Metric, rows: Sequence[Row]) -> Sequence[Row]:
    """Leave out the events without a flag that do not count for this flag; see `kernel.outside_events`."""
    if not checks_requests(metric):
        return [row for row in rows if metric.about == "unit" or row["request_code"] != _UNASSIGNED]
    exposures = [row for row in rows if row["kind"] == "exposure"]
    codes = {None, *(f"request {row['user_request_id']}" for row in exposures)}
    codes.update(f"trace {row['trace_id']}" for row in exposures)
    return [row for row in rows if row["request_code"] in codes]


def _reads(metric: Metric, row: Row, entry: UnitEntry) -> bool:
    """Return whether a metric reads a record: its event, window, field and conditions must all match."""
    event_name = row["guardrail"] if metric.reads == "guardrail" else row["event"]
    if not row["is_counted"] or (row["kind"], event_name) != (metric.reads, metric.event):
        return False

    length = metric.window.length(to_microseconds(entry.entered_at), entry.population.grows_until)
    time_since_entry = row["time"] - entry.entered_at
    is_in_window = _duration(metric.min_event_age) <= time_since_entry < _duration(length)
    has_field = metric.read(dict(row["values"] or {})) is not None
    return is_in_window and has_field and all(condition.holds(*_fields_of(row)) for condition in metric.where)


def _fields_of(row: Row) -> tuple[dict[str, str], dict[str, float]]:
    """Return the texts and the numbers of a record that a condition may name."""
    texts = dict(row["attributes"] or {})
    numbers = dict(row["values"] or {})
    if row["severity"] is not None:
        texts["severity"] = row["severity"]
    if row["confirmed"] is not None:
        numbers["confirmed"] = float(row["confirmed"])
    return texts, numbers


def _deciding_records(metric: Metric, rows: Sequence[Row]) -> Sequence[Row]:
    """Return the records that the value comes from: one for an aggregate such as `last`, and all for a sum or mean."""

    def value(row: Row) -> float:
        return metric.read(dict(row["values"] or {})) or 0.0

    if len(rows) < 2:  # noqa: PLR2004
        return rows
    match aggregate_traits(metric.aggregate).reduction.picks:
        case "last":
            return [max(rows, key=lambda row: (row["time"], row["tiebreak"]))]
        case "first":
            return [min(rows, key=lambda row: (row["time"], row["tiebreak"]))]
        case "max":
            return [max(rows, key=value)]
        case "min":
            return [min(rows, key=value)]
        case None:
            return rows


def _duration(microseconds: Duration) -> timedelta:
    return timedelta(microseconds=microseconds)
