"""Finds the changes of data that concern a test: those of `signals.changed_data`, and IDs that no longer match."""

from collections.abc import Iterator, Mapping
from typing import Final

import numpy as np

from contracts.durations import MINUTE
from contracts.flags import Metric, RatioMetric
from contracts.times import to_datetime, to_microseconds
from readout.format import capitalize_first, moment
from readout.observed import CandidateStats, ObservedChange
from signals.changed_data.change import DataChange
from signals.changed_data.reading import read_changes, read_past, read_sample
from signals.changed_data.runs import PAST
from signals.changed_data.sample import EventSample
from signals.changed_data.search import needs_past
from signals.changed_data.watch import EXPOSURES, DataWatch, source_of, value_field_of
from signals.changed_data.wording import describe_change, describe_repair
from sinks.formats.arrays import Integers
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan
from unit_metrics.lake.warehouse_views import relation_name

_MINUTES_OF_TABLE: Final = f"SELECT DISTINCT epoch_us(event_time) // {MINUTE} * {MINUTE} FROM {{relation}} ORDER BY 1"  # noqa: S608


def find_data_changes(
    population: ExperimentPopulation, entered: TimeSpan, candidates: Mapping[str, CandidateStats]
) -> list[ObservedChange]:
    """Return the changes in the time of the compared units' events, unless the test was offline throughout."""
    experiment = population.experiment
    watch = DataWatch.of(experiment.contract)
    phase_end = experiment.spans_of_states([population.phase])[-1].until
    last_window_end = min(phase_end + experiment.contract.window.minimum, ALL_TIME.until)
    read = TimeSpan(experiment.skipped_until or experiment.span.since, last_window_end)
    sample = read_sample(population.reader, watch, read, experiment.survey.flagged_events)

    past = None
    follows_another = experiment.span.since > ALL_TIME.since and not experiment.skipped_until
    if follows_another and needs_past(watch, sample):
        before = TimeSpan(read.since - PAST, read.since)
        past = read_past(population.reader, watch, before, experiment.survey.flagged_events)

    def concerns_test(change: DataChange) -> bool:
        windows = (experiment.contract.metric(name).window.minimum for name in change.metrics)
        counted = TimeSpan(entered.since, phase_end + (0 if change.source == EXPOSURES else max(windows)))
        span = change.span.intersection(counted)
        offline = experiment.spans_of_states(["offline"])
        return span.length > sum(span.intersection(pause).length for pause in offline)

    changes = filter(concerns_test, read_changes(population.reader, watch, sample, past))
    unmatched = (change for stats in candidates.values() for change in _find_unmatched(population, sample, stats))
    return [*(_observe(watch, change) for change in changes), *dict.fromkeys(unmatched)]


def _observe(watch: DataWatch, change: DataChange) -> ObservedChange:
    return ObservedChange(
        subject=change.rule,
        since=to_datetime(change.span.since),
        until=to_datetime(change.span.until) if change.is_over else None,
        answered_since=to_datetime(change.answered_since),
        metrics=change.metrics,
        variations=change.variations,
        description=capitalize_first(describe_change(change)),
        repair=describe_repair(watch, change),
    )


def _find_unmatched(
    population: ExperimentPopulation, sample: EventSample, stats: CandidateStats
) -> Iterator[ObservedChange]:
    """Yield the gaps in which a metric's events kept coming, but matched none of the units that entered.

    An outage would have left a silence as long as the gap, a little later. Both are measured in visits.
    """
    exposures = sample.events_of(EXPOSURES)
    for name, metric_stats in stats.metrics.items() if exposures else ():
        metric = population.experiment.contract.metric(name)
        for since, until in metric_stats.coverage.shared_gaps:
            gap = TimeSpan(to_microseconds(since), to_microseconds(until))
            if exposures and all(_keeps_coming(population, sample, part, gap, exposures.time) for part in metric.parts):
                yield ObservedChange(
                    subject=f"unmatched:{_name_source(metric)}",
                    since=since,
                    until=None if metric_stats.coverage.has_open_gap else until,
                    answered_since=since,
                    metrics=(name,),
                    description=f"Rows of {_name_source(metric)} keep coming, but match no unit that entered from "
                    f"{moment(since)} to {moment(until)} UTC",
                    is_about_ids=True,
                )


def _keeps_coming(
    population: ExperimentPopulation, sample: EventSample, metric: Metric, gap: TimeSpan, visits: Integers
) -> bool:
    until = min(gap.until + metric.window.minimum, population.horizon.complete_until(metric))
    searched = TimeSpan(gap.since, max(until, gap.until))
    times = _read_times(population, sample, metric)
    silences = np.diff(np.searchsorted(visits, [searched.since, *times[searched.contains(times)], searched.until]))
    return bool(2 * silences.max() < np.count_nonzero(gap.contains(visits)))


def _read_times(population: ExperimentPopulation, sample: EventSample, metric: Metric) -> Integers:
    """Return when a metric's source had rows with a value."""
    if metric.table:
        rows = population.reader.undivided.query(_MINUTES_OF_TABLE.format(relation=relation_name(metric)))
        return np.array([minute for (minute,) in rows], np.int64)

    call_event = population.experiment.contract.call_event
    field = value_field_of(metric, call_event)
    events = sample.events_of(field.source if field else source_of(metric, call_event))
    if events is None:
        return np.zeros(0, np.int64)
    return events.time[~np.isnan(events.values_of(field))] if field and metric.default is None else events.time


def _name_source(metric: Metric | RatioMetric) -> str:
    return " and ".join(dict.fromkeys(part.table.path if part.table else part.event for part in metric.parts))
