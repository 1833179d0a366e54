"""Explains why a metric lacks values: its source does not cover some units, or its rows join no unit."""
# ruff: noqa: S608 - SQL is composed of our own names; users' texts are parameters

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from contracts.flags import Metric, RatioMetric
from contracts.metrics.traits import declares_missing, filter_fix, filtered_as_false
from contracts.text.formatting import share
from contracts.times import to_datetime
from readout.observed import SourceCoverage, SourceStop
from readout.thresholds import MIN_UNITS_FOR_ABSENCE, PLACEHOLDER_SHARE
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.measurement import CohortMeasurement
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.cohorts.unit_sets import entry_span
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.attribute_names import read_attribute_names
from unit_metrics.experiments.silences import MIN_EXPECTED_HITS
from unit_metrics.kernel.outside_events import checks_requests
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.conditions import field_sql, in_entries, in_map
from unit_metrics.lake.warehouse_views import relation_name
from unit_metrics.tasks.summaries import Extent, merge_all

_EVENTS: Final = """
    SELECT unit_id, event_time, {in_entries} IS NOT NULL AS has_field
    FROM source.records
    WHERE flag_key = $flag_key AND kind = 'outcome' AND event IN $events
    UNION ALL
    SELECT unit_id, event_time, {in_map} IS NOT NULL
    FROM source.current_unit_events
    WHERE kind = 'outcome' AND event IN $events AND ($with_unassigned OR request_code LIKE 'unassigned %' IS NOT TRUE)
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

    def __add__(self, other: _Members) -> _Members:
        larger = self if self.of_largest >= other.of_largest else other
        return replace(larger, total=self.total + other.total)


def coverage_of(
    population: ExperimentPopulation, cohort: Cohort, metric: Metric | RatioMetric, measured: CohortMeasurement
) -> SourceCoverage:
    """Return which units a metric's source covers, and the cause of any gaps."""
    due_entries = merge_all(side.entry_times for side in measured.due) or Extent(0, 0)
    coverage = SourceCoverage(
        gaps=[(to_datetime(span.since), to_datetime(span.until)) for span in measured.uncovered],
        shared_gaps=[(to_datetime(span.since), to_datetime(span.until)) for span in measured.silences],
        uncovered_units=measured.uncovered_units,
        has_open_gap=bool(measured.uncovered) and measured.uncovered[-1].until > due_entries.high,
        pending_units=measured.pending_units,
        stop=next(_stops(measured), None),
    )
    coverage = _with_unstored_field(coverage, cohort, metric)

    # A source is silent if it has no row for any of many units. Without a gap or silence, there is nothing to explain.
    due_units = sum(side.minutes.total for side in measured.due)
    units_without_rows = sum(side.without_rows.total for side in measured.due)
    is_silent = due_units >= MIN_UNITS_FOR_ABSENCE and units_without_rows == due_units

    # Look for the cause among the units of the open gap, or else among all units whose value is due.
    suspect_entries = TimeSpan(int(due_entries.low), int(due_entries.high))
    if coverage.has_open_gap:
        suspect_entries = measured.uncovered[-1]

    for part in metric.parts:
        if problem := population.horizon.table_errors.get(part.name) or _unit_problem(population, cohort, part):
            return replace(coverage, problem=problem)
        # Guardrail events may be rare, so their absence needs no explanation.
        if part.reads != "guardrail" and (coverage.has_open_gap or is_silent):
            delivered = _read_delivered(population, part, suspect_entries)
            coverage = _with_delivered_rows(coverage, part, delivered)
            if is_silent and isinstance(metric, Metric):
                return replace(coverage, problem=_join_problem(metric, cohort, measured, delivered))
    return coverage


def _with_unstored_field(coverage: SourceCoverage, cohort: Cohort, metric: Metric | RatioMetric) -> SourceCoverage:
    """Add since when the lake has all fields of a metric, if any unit entered earlier."""
    fields = (cohort.horizon.unstored.get(part.name) for part in metric.parts)
    unstored = max(filter(None, fields), default=None)
    entered = entry_span(cohort.units)
    if unstored and entered and entered.since < unstored.until:
        since = to_datetime(unstored.until)
        return replace(coverage, unstored_field=unstored.name, stored_since=since, was_unsent=unstored.was_unsent)
    return coverage


def _with_delivered_rows(coverage: SourceCoverage, metric: Metric, delivered: _DeliveredRows) -> SourceCoverage:
    """Add why units have no value although rows arrived: the rows lack the metric's field, or have other IDs."""
    # If the metric has a default value (`missing`), its field may simply be rare. The field then counts as no longer
    # sent only if the newest units lack it too.
    is_field_expected = metric.table is None and (coverage.has_open_gap or not declares_missing(metric))
    if is_field_expected and delivered.after_last_field > MIN_EXPECTED_HITS:
        coverage = replace(coverage, lacks_field=True)
    if coverage.has_open_gap and delivered.with_field > MIN_EXPECTED_HITS:
        coverage = replace(coverage, stray_id=delivered.example)
    return coverage


def _stops(measured: CohortMeasurement) -> Iterator[SourceStop]:
    """Yield each variation that has stopped getting rows from the source, while the other still gets them."""
    for is_of_candidate, since in zip((False, True), measured.stopped_since, strict=True):
        if since is not None:
            yield SourceStop(is_of_candidate, to_datetime(since))


def _read_delivered(population: ExperimentPopulation, metric: Metric, entered: TimeSpan) -> _DeliveredRows:
    """Count the rows of a metric's source in the metric windows of the units that entered in a span."""
    parameters: dict[str, object] = {"since": entered.since, "until": entered.until + metric.window_us}
    if metric.table:
        rows = f"SELECT unit_id, event_time, true AS has_field FROM {relation_name(metric)}"
    else:
        rows = _EVENTS.format(in_entries=field_sql(metric, in_entries), in_map=field_sql(metric, in_map))
        parameters |= {"flag_key": population.experiment.contract.flag_key, "events": [*metric.events]}
        parameters["with_unassigned"] = metric.about == "unit"
    [counts] = population.reader.undivided.query(_SUMMARY.format(rows=rows), parameters)
    return _DeliveredRows(*counts)


def _join_problem(metric: Metric, cohort: Cohort, measured: CohortMeasurement, delivered: _DeliveredRows) -> str | None:
    """Say why no unit has a value although the source has rows; None if too few events arrived to tell."""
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
    if any(cohort.summarise(_count_with_rows, measured.values)):
        return f"{metric.event} events join only provisional values so far, and no {unit_name} whose window has ended"
    if field := filtered_as_false(metric):
        cause = f"no {metric.event} of a {unit_name} has {field}: false"
        return f"{cause}; if the service leaves out false, {filter_fix(metric)}"
    joined = "request" if checks_requests(metric) else unit_name
    return (
        f"none of {delivered.with_field:,} {metric.event} events joins a {joined} of {' or '.join(cohort.names)} "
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
        assigned_units = population.cohort(cohort.names.candidate).units
        if not any(map(len, assigned_units)):  # no exposure yet that could have had the attribute
            return None
        others = ", ".join(read_attribute_names(population.reader, population.experiment.contract.flag_key)[:10])
        return f"no exposure has the attribute {metric.unit}" + (f"; exposures have: {others}" if others else "")

    largest_share = members.of_largest / members.total
    is_one_of_two = sum(map(len, cohort.units)) == 2  # noqa: PLR2004 - one of two IDs always has half
    if members.total < MIN_UNITS_FOR_ABSENCE or largest_share <= PLACEHOLDER_SHARE or is_one_of_two:
        return None
    return (
        f"{share(largest_share)} of the units have the {metric.unit} {members.largest_id!r}; "
        "omit the attribute if it is unknown"
    )


def _count_with_rows(group: UnitGroup, read_values: ReadValues) -> int:
    return int(read_values(group).has_rows.sum())


def _count_members(group: UnitGroup) -> _Members | None:
    """Count the assigned units (`members`) of a block's customers, and find the customer that has the most."""
    if not len(group):
        return None
    members = group["members"]
    largest = int(members.argmax())
    return _Members(int(members.sum()), int(members[largest]), group["unit_id"][largest].as_py())
