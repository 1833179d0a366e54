"""Explains why a metric lacks values: its source does not cover some units, or its rows join no unit."""
# ruff: noqa: S608 - SQL is composed of our own names; users' texts are parameters

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from contracts.flags import Metric, RatioMetric
from contracts.formatting import share
from contracts.times import to_datetime
from readout.observed import SourceCoverage, SourceStop
from readout.thresholds import MIN_UNITS_FOR_ABSENCE, PLACEHOLDER_SHARE
from unit_metrics.population.attribute_names import read_attribute_names
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.measurement import CohortMeasurement
from unit_metrics.population.population import ExperimentPopulation
from unit_metrics.population.silences import MIN_EXPECTED_HITS
from unit_metrics.tasks.summaries import Extent, merge_all
from unit_metrics.warehouse.views import relation_name

_EVENTS: Final = """
    SELECT unit_id, event_time, $field IS NULL OR source.value_of("values", $field) IS NOT NULL AS has_field
    FROM source.records
    WHERE flag_key = $flag_key AND kind = 'outcome' AND event = $event
    UNION ALL
    SELECT unit_id, event_time, $field IS NULL OR "values"[$field] IS NOT NULL
    FROM source.current_unit_events
    WHERE kind = 'outcome' AND event = $event
"""

_SUMMARY: Final = """
    WITH delivered AS MATERIALIZED (FROM ({rows}) WHERE epoch_us(event_time) BETWEEN $since AND $until)
    SELECT
        count(*) FILTER (has_field),
        count(*) FILTER (event_time > (SELECT coalesce(max(event_time), '-infinity') FROM delivered WHERE has_field)),
        arg_max(unit_id, (event_time, unit_id)) FILTER (has_field)
    FROM delivered
"""


class _DeliveredRows(NamedTuple):
    """The rows of a source in a time span, whether or not they match a unit."""

    with_field: int
    after_last_field: int
    """Rows after the last row that had the metric's field."""
    example: str | None
    """The ID in the newest row that has the field."""


@dataclass(frozen=True, slots=True)
class _Members:
    """How many assigned units the customers of a cohort have in total, and which customer has the most."""

    total: int
    of_largest: int
    largest_id: str

    def __add__(self, other: "_Members") -> "_Members":
        larger = self if self.of_largest >= other.of_largest else other
        return replace(larger, total=self.total + other.total)


def coverage_of(
    population: ExperimentPopulation, cohort: Cohort, metric: Metric | RatioMetric, measured: CohortMeasurement
) -> SourceCoverage:
    """Return which units a metric's source covers, and the cause of any gaps."""
    due_entries = merge_all(side.entry_times for side in measured.due) or Extent(0, 0)
    first_due, last_due = int(due_entries.low), int(due_entries.high)
    has_open_gap = bool(measured.uncovered) and measured.uncovered[-1].until > last_due

    due_units = sum(side.minutes.total for side in measured.due)
    units_without_rows = sum(side.without_rows.total for side in measured.due)
    is_silent = due_units >= MIN_UNITS_FOR_ABSENCE and units_without_rows == due_units

    problem = None
    stray_id = None
    lacks_field = False
    for part in metric.parts:
        problem = problem or population.horizon.table_errors.get(part.name) or _unit_problem(population, cohort, part)
        if problem or part.reads == "guardrail" or not (has_open_gap or is_silent):
            continue
        since = measured.uncovered[-1].since if has_open_gap else first_due
        until = max(last_due, measured.uncovered[-1].until if has_open_gap else 0) + part.window_us
        delivered = _read_delivered(population, part, since, until)

        # If the metric has a default value (`missing`), its field may simply be rare. The field then counts as no
        # longer sent only if the newest units lack it too.
        lacks_field |= (
            delivered.after_last_field > MIN_EXPECTED_HITS
            and part.table is None
            and (has_open_gap or part.missing is None)
        )
        if has_open_gap and delivered.with_field > MIN_EXPECTED_HITS:
            stray_id = delivered.example
        if is_silent and isinstance(metric, Metric):
            problem = _join_problem(part, cohort, delivered)

    return SourceCoverage(
        gaps=[(to_datetime(span.since), to_datetime(span.until)) for span in measured.uncovered],
        uncovered_units=measured.uncovered_units,
        has_open_gap=has_open_gap,
        lacks_field=lacks_field,
        problem=problem,
        stray_id=stray_id,
        pending_units=measured.pending_units,
        stop=next(_stops(measured), None),
    )


def _stops(measured: CohortMeasurement) -> Iterator[SourceStop]:
    for is_of_candidate, since in zip((False, True), measured.stopped_since, strict=True):
        if since is not None:
            yield SourceStop(is_of_candidate, to_datetime(since))


def _read_delivered(population: ExperimentPopulation, metric: Metric, since: int, until: int) -> _DeliveredRows:
    """Count the rows of a metric's source from `since` to `until`, both included."""
    parameters: dict[str, object] = {"since": since, "until": until}
    if metric.table:
        rows = f"SELECT unit_id, event_time, true AS has_field FROM {relation_name(metric)}"
    else:
        rows = _EVENTS
        parameters |= {"flag_key": population.history.contract.flag_key, "event": metric.event, "field": metric.field}
    [counts] = population.reader.undivided.query(_SUMMARY.format(rows=rows), parameters)
    return _DeliveredRows(*counts)


def _join_problem(metric: Metric, cohort: Cohort, delivered: _DeliveredRows) -> str | None:
    """Return a message if a source has rows, but no row belongs to a unit."""
    unit_name = metric.unit or "unit"
    if metric.table and metric.table.traces_of:
        path = metric.table.path
        column = metric.table.unit
        return f"no row of {path} has the traceId of an exposure in its column {column!r}"
    if metric.table:
        path = metric.table.path
        column = metric.table.unit
        example = f"; its column {column!r} has {delivered.example!r}, for example" if delivered.example else ""
        return f"{path} has no row in the metric's window of any {unit_name}{example}"
    if delivered.with_field <= MIN_EXPECTED_HITS:
        return None
    return (
        f"none of {delivered.with_field:,} {metric.event} events joins a {unit_name} of {' or '.join(cohort.names)} "
        f"within the metric's window; one event has the ID {delivered.example!r}"
    )


def _unit_problem(population: ExperimentPopulation, cohort: Cohort, metric: Metric) -> str | None:
    """Say why the attribute that names a metric's unit, such as `customer_id`, cannot be used; None if it can.

    Either no exposure has the attribute, or most have the same placeholder, such as `unknown`.
    """
    if metric.unit is None:
        return None
    members = cohort.summarise_both(_count_members)
    if members is None:
        if not any(map(len, population.cohort(cohort.names.candidate).units)):
            return None
        others = ", ".join(read_attribute_names(population.reader, population.history.contract.flag_key)[:10])
        return f"no exposure has the attribute {metric.unit}" + (f"; exposures have: {others}" if others else "")

    largest_share = members.of_largest / members.total
    is_one_of_two = sum(map(len, cohort.units)) == 2  # noqa: PLR2004 - one of two IDs always has half
    if members.total < MIN_UNITS_FOR_ABSENCE or largest_share <= PLACEHOLDER_SHARE or is_one_of_two:
        return None
    return (
        f"{share(largest_share)} of the units have the {metric.unit} {members.largest_id!r}; "
        "omit the attribute if it is unknown"
    )


def _count_members(group: UnitGroup) -> _Members | None:
    if not len(group):
        return None
    members = group["members"]
    largest = int(members.argmax())
    return _Members(int(members.sum()), int(members[largest]), group["unit_id"][largest].as_py())
