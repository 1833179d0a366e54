"""Reads the provisional value of each metric, and when its source was last seen."""

from collections.abc import Mapping
from typing import Final

import numpy as np

from contracts.events import HEARTBEAT_EVENT
from contracts.flags import Metric, RatioMetric
from contracts.times import to_datetime
from readout.format import finite_or_none, to_second
from readout.live_result import ProvisionalMetric, ProvisionalValue, SourceStatus
from readout.observe.samples import sample_of
from readout.observed import metrics_by_role
from sinks.formats.arrays import Integers
from unit_metrics.population.cohort import time_until_due
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.population import ExperimentPopulation
from unit_metrics.population.values import GroupValues, ratio_of, values_of
from unit_metrics.query.metrics import EventName
from unit_metrics.unit_values.aggregating import are_shares, may_be_share

_MAX_NAMES: Final = 20

_EVENTS: Final = """
    WITH events AS (
        SELECT kind, coalesce(guardrail, event) AS name, event_time, "values" AS entries
        FROM source.records
        WHERE flag_key = $flag_key AND kind <> 'exposure'
        UNION ALL
        SELECT kind, coalesce(guardrail, event), event_time, map_entries("values") FROM unit_events
    )
"""
_LAST_SEEN: Final = "SELECT kind, name, epoch_us(max(event_time)) FROM events GROUP BY ALL ORDER BY 3 DESC, 2"
_FIELDS: Final = "SELECT DISTINCT unnest(entries).key FROM events WHERE kind = $kind AND name = $name ORDER BY 1"


def read_provisional_metrics(population: ExperimentPopulation) -> list[ProvisionalMetric]:
    """Return every metric over all units of the compared phase, unweighted, whether or not their windows have ended."""
    contract = population.history.contract
    rows = population.connection.execute(_EVENTS + _LAST_SEEN, {"flag_key": contract.flag_key}).fetchall()
    last_seen = {(kind, name): time for kind, name, time in rows if name != HEARTBEAT_EVENT}
    return [_read_metric(population, metric, last_seen) for metric in metrics_by_role(contract)]


def provisional_values(population: ExperimentPopulation, group: UnitGroup, metric: Metric | RatioMetric) -> GroupValues:
    """Return a metric for all units of a group whose rows are still in the lake."""
    if isinstance(metric, RatioMetric):
        return ratio_of(*(provisional_values(population, group, part) for part in metric.parts))
    is_retained = group.entered_at >= population.horizon.known_since(metric, population.history)
    return values_of(group, metric, is_retained)


def has_share_values(population: ExperimentPopulation, metric: Metric | RatioMetric) -> bool:
    """Return whether a metric is a mean whose values so far make it a share."""
    if not may_be_share(metric):
        return False
    groups = population.groups(metric.unit).values()
    return are_shares(np.concatenate([provisional_values(population, group, metric).means for group in groups]))


def _read_metric(
    population: ExperimentPopulation, metric: Metric | RatioMetric, last_seen: Mapping[EventName, int]
) -> ProvisionalMetric:
    variations = {}
    due_times: list[int] = []
    has_rows = False
    for name, group in population.groups(metric.unit).items():
        values = provisional_values(population, group, metric)
        sample = sample_of(values, np.ones(len(group)), metric.quantile)
        has_rows |= sample.units_with_rows > 0
        if sample.summary:
            variations[name] = ProvisionalValue(finite_or_none(sample.summary.value), sample.summary.count)
        pending = _pending_due_times(population, group.entered_at[~np.isnan(values.total)], metric)
        due_times += [*pending[:1].tolist(), *pending[-1:].tolist()]

    due_at = [to_second(to_datetime(time)) for time in due_times]
    return ProvisionalMetric(
        name=metric.name,
        kind=metric.kind,
        is_share=has_share_values(population, metric),
        quantile=metric.quantile,
        measured_in=metric.measured_in,
        variations=variations,
        counts_from=min(due_at, default=None),
        all_count_at=max(due_at, default=None),
        sources=[_read_source(population, part, last_seen, has_rows=has_rows) for part in metric.parts],
    )


def _pending_due_times(
    population: ExperimentPopulation, entered_at: Integers, metric: Metric | RatioMetric
) -> Integers:
    """Return when the values of units with these entry times will count, leaving out the values that already count."""
    wait = max(time_until_due(part, so_far=population.is_provisional) for part in metric.parts)
    due_times = entered_at + wait
    return due_times[due_times > min(map(population.horizon.complete_until, metric.parts))]


def _read_source(
    population: ExperimentPopulation, metric: Metric, last_seen: Mapping[EventName, int], *, has_rows: bool
) -> SourceStatus:
    if metric.table:
        newest = population.horizon.by_table[metric.name]
        return SourceStatus(metric.table.path, metric.field, to_second(to_datetime(newest)) if newest else None)

    if (metric.reads, metric.event) not in last_seen:
        names = [name for kind, name in last_seen if kind == metric.reads]
        return SourceStatus(metric.event, metric.field, None, other_events=names[:_MAX_NAMES])

    seen_at = to_second(to_datetime(last_seen[metric.reads, metric.event]))
    if metric.field and not has_rows:
        parameters = {"flag_key": population.history.contract.flag_key, "kind": metric.reads, "name": metric.event}
        fields = [name for (name,) in population.connection.execute(_EVENTS + _FIELDS, parameters).fetchall()]
        if metric.field not in fields:
            return SourceStatus(metric.event, metric.field, seen_at, other_fields=fields[:_MAX_NAMES])
    return SourceStatus(metric.event, metric.field, seen_at)
