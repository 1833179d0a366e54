"""Reads the statistics that compare the variations of an experiment."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Final

import numpy as np

from contracts.durations import Instant
from contracts.flags import Contract, Metric
from contracts.times import to_datetime, to_microseconds
from readout.decide.assessment import assess
from readout.format import join_names, round_significant
from readout.live_result import ProvisionalMetric
from readout.observe.candidates import CandidateReader
from readout.observe.data_quality import records
from readout.observe.data_quality.changed_data import find_data_changes
from readout.observe.data_quality.equal_events import with_equal_events
from readout.observe.data_quality.relay import with_relay_losses
from readout.observe.live.values import read_provisional_metrics
from readout.observe.metadata import FlagMetadata
from readout.observe.metrics.analyst_query import analyst_query
from readout.observe.metrics.arrivals import units_per_day
from readout.observe.metrics.segments import choose_attributes, choose_segment_names, count_attribute_values
from readout.observe.release import timeline
from readout.observe.release.preregistration import find_chosen_later, find_planned_end
from readout.observe.traffic.exclusions import describe_exclusions
from readout.observe.traffic.outages import find_outages, outage_scope
from readout.observed import (
    INCIDENTS,
    ObservedRelease,
    metrics_by_role,
)
from readout.result import TraceRow
from readout.thresholds import MIN_UNITS_FOR_ABSENCE
from unit_metrics.cohorts.population import PHASE_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.traces import worst_traces
from unit_metrics.cohorts.unit_sets import UnitSet, entry_span
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.experiment import FlagExperiment, Phase
from unit_metrics.history.context import UnitContext
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.tasks.reader import SnapshotReader
from unit_metrics.tasks.summaries import merge_all

_MARKS: Final = ("answered", *INCIDENTS.values())


def select_population(
    reader: SnapshotReader, experiment: FlagExperiment, phase: Phase, control: str, *, with_ids: bool
) -> ExperimentPopulation:
    """Return the units of an experiment, with the attributes and segment names by which a readout divides them."""
    attributes, ids = choose_attributes(experiment)
    segments = choose_segment_names(reader, experiment, attributes)
    population = ExperimentPopulation(
        reader,
        experiment,
        phase,
        control,
        attributes,
        ids,
        segments,
        with_ids,
        with_profiles=with_ids,
        with_recounts=True,
    )
    outages = {outage_scope(name): find_outages(population, name) for name in population.candidates if phase == "ab"}
    return replace(
        population,
        outages={scope: spans for scope, spans in outages.items() if spans},
        context=UnitContext.read(reader, experiment) if phase == "ab" else UnitContext(),
    )


def add_comparison(
    observed: ObservedRelease, population: ExperimentPopulation, metadata: FlagMetadata
) -> ObservedRelease:
    """Return a release with the statistics of its units. If no unit counts, its notes say where the records went."""
    units = population.units_by_variation()
    population.reader.progress("Computing the timeline", None)
    entered = entry_span(units.values())

    losses, gap_notes = records.read_losses(population, entered)
    if entered:
        losses = with_equal_events(losses, population, entered)
    if metadata.relay and entered:
        losses = with_relay_losses(losses, metadata.relay, population, entered)
    provisional = read_provisional_metrics(population)
    observed = replace(
        observed,
        units={name: len(variation_units) for name, variation_units in units.items()},
        losses=losses,
        lacks_deciding_data=records.lacks_deciding_data(population, entered),
        timeline=timeline.read_timeline(population, metadata, to_microseconds(observed.as_of)),
        provisional=() if metadata.imported else provisional,
    )
    if entered is None:
        return replace(observed, notes=[*records.explain_uncounted_records(population)])

    experiment = population.experiment
    planned_end = _planned_end(population, metadata, entered)
    has_reached_planned_end = planned_end and planned_end <= to_microseconds(observed.as_of)
    final_at = planned_end if has_reached_planned_end else None
    enrolment = _enrolment(population, entered)
    candidates = {name: CandidateReader(population, name, final_at).read() for name in population.candidates}
    observed = replace(
        observed,
        per_day={name: units_per_day(variation_units, enrolment) for name, variation_units in units.items()},
        first_entry=to_datetime(entered.since),
        last_entry=to_datetime(entered.until - 1),
        data_until=min(to_datetime(_data_until(population, entered)), observed.as_of),
        candidates=candidates,
        data_changes=find_data_changes(population, entered, candidates),
        marks=_count_marks_by_variation(units),
        share_metrics=_share_metrics(experiment.contract, provisional),
        chosen_later=find_chosen_later(experiment, entered.since),
        planned_end=to_datetime(planned_end) if planned_end else None,
        sql=analyst_query(experiment, final_at),
        notes=[
            *timeline.describe_restarts(population),
            *_describe_lacking_final_analysis(population, metadata, planned_end),
            *timeline.describe_outages(experiment, entered, metadata.steps),
            *(
                [f"The units' history and other flags are not used: {problem}."]
                if (problem := population.context.problem)
                else []
            ),
            *describe_exclusions(population.reader, experiment),
            *gap_notes,
            *_describe_absent_attributes(population.attributes, [*units.values()]),
            *records.describe_stand_ins(population, entered),
        ],
        deleted=[*records.describe_deleted(population, entered.since)],
    )
    return replace(observed, traces=[*dict.fromkeys(_find_traces(population, observed))])


def add_unit_counts(observed: ObservedRelease, reader: SnapshotReader, experiment: FlagExperiment) -> ObservedRelease:
    """Return a release with the units of each variation, for a flag file that defines no comparison."""
    units = select_uncompared_units(reader, experiment, observed.phase)
    counts = {name: len(members) for name, members in units.items()}
    shown = {name: count for name, count in counts.items() if count or name == experiment.contract.control}
    entered = entry_span(units.values())
    return replace(observed, units=shown, first_entry=to_datetime(entered.since) if entered else None)


def select_uncompared_units(
    reader: SnapshotReader, experiment: FlagExperiment, phase: Phase, *, with_ids: bool = False
) -> dict[str, UnitSet]:
    """Return the units of each variation, for a flag file that defines no comparison."""
    contract = experiment.contract
    reference = contract.control or next(iter(contract.variations))  # a population needs a control, but any will do
    population = ExperimentPopulation(reader, experiment, phase, reference, with_ids=with_ids, with_profiles=with_ids)
    return {name: population.entries(since=0).units(name, PHASE_SCOPE) for name in [reference, *contract.variations]}


def _describe_lacking_final_analysis(
    population: ExperimentPopulation, metadata: FlagMetadata, planned_end: Instant | None
) -> Iterator[str]:
    has_end = population.phase == "ab" and population.experiment.contract.decision_time and not metadata.imported
    if has_end and planned_end is None:
        yield (
            "This test has no final analysis, because its end was set or moved after its first unit had entered. "
            "Its sequential intervals stay valid."
        )


def _planned_end(population: ExperimentPopulation, metadata: FlagMetadata, entered: TimeSpan) -> Instant | None:
    """Return the time before which units must enter to count in the final analysis; None if there will be none."""
    if metadata.imported and metadata.imported.single_look:  # an imported test that is analysed once, with all units
        return entered.until
    if population.phase != "ab":
        return None
    return find_planned_end(population.experiment, metadata.releases, entered.since)


def _enrolment(population: ExperimentPopulation, entered: TimeSpan) -> TimeSpan:
    """Return the span in which units could enter: from the first entry to the last call of the phase.

    Calls may continue after the last new unit has entered, for example with a fixed set of accounts.
    """
    experiment = population.experiment
    phase_end = experiment.spans_of_states([population.phase])[-1].until
    calls_end = min(int(experiment.traffic.last.max()) + 1, phase_end)
    return TimeSpan(entered.since, max(entered.until, calls_end))


def _data_until(population: ExperimentPopulation, entered: TimeSpan) -> Instant:
    """Return the time of the metrics' newest event or row, or the end of the last metric window if that is earlier."""
    experiment = population.experiment
    last_entry = entered.until - 1
    phase_end = experiment.spans_of_states([population.phase])[-1].until

    ends = [last_entry]
    for metric in experiment.contract.plain_metrics:
        events = experiment.survey.events_of(metric)
        newest = int(events.times.high) if events else population.horizon.by_table.get(metric.name, 0)
        later_visits_end = min(last_entry + metric.window_us, phase_end)
        window_end = max(last_entry + metric.window.minimum, later_visits_end)
        ends.append(min(newest, window_end))
    return max(ends)


def _share_metrics(contract: Contract, provisional: Sequence[ProvisionalMetric]) -> list[str]:
    """Return the means whose values so far make them shares, in the order of the flag file."""
    shares = {metric.name for metric in provisional if metric.is_share}
    return [metric.name for metric in contract.all_metrics if metric.name in shares]


def _count_marks_by_variation(units: Mapping[str, UnitSet]) -> dict[str, dict[str, int]]:
    """Return the number of units with an outcome and with each incident, by mark and variation."""
    counts = {name: variation_units.summarise(_count_marks) for name, variation_units in units.items()}
    return {mark: {name: counts[name][mark] for name in units} for mark in _MARKS}


def _count_marks(group: UnitGroup) -> dict[str, int]:
    return {mark: int(np.count_nonzero(group[mark])) for mark in _MARKS}


def _describe_absent_attributes(attributes: Sequence[str], unit_sets: Sequence[UnitSet]) -> Iterator[str]:
    """Warn of attributes that no unit has at its entry, once there are enough units to tell."""
    if not attributes or sum(map(len, unit_sets)) < MIN_UNITS_FOR_ABSENCE:
        return

    units_by_value = merge_all(units.summarise(count_attribute_values, attributes) for units in unit_sets)
    if absent := [name for name in attributes if units_by_value[name].keys() == {None}]:
        names = join_names(absent)
        yield f"No first exposure has the attribute {names}, so its segments are unchecked. Is it misspelt?"


def _find_traces(population: ExperimentPopulation, observed: ObservedRelease) -> Iterator[TraceRow]:
    """Yield traces only for the metrics that are worse, because each metric takes another pass over the lake."""
    contract = population.experiment.contract
    for metric, assessment in product(metrics_by_role(contract), assess(contract, observed, population.control)):
        if assessment.verdict(metric) == "worse":
            for trace in worst_traces(population, assessment.names.candidate, metric):
                value = round_significant(trace.value) if isinstance(metric, Metric) else None
                yield TraceRow(metric.name, trace.variation, trace.id, value)
