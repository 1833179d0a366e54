"""Reads the provisional value of each metric, and when its source was last seen."""

from collections.abc import Sequence
from dataclasses import astuple
from datetime import datetime
from functools import partial
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from contracts.durations import Instant
from contracts.events import HEARTBEAT_EVENT
from contracts.flags import Metric, RatioMetric
from contracts.times import to_datetime
from readout.format import finite_or_none, to_second
from readout.live_result import ProvisionalMetric, ProvisionalValue, SourceStatus
from readout.observe.metrics.samples import estimate
from readout.observe.metrics.sums import ALL_ROWS, SampleSums, sum_sample
from readout.observed import metrics_by_role
from unit_metrics.cohorts.measurement import time_until_due
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.cohorts.values import GroupValues, ReadValues, read_ratio, values_of
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.entries.measuring import ReadingForm
from unit_metrics.kernel.aggregating import are_shares, may_be_share
from unit_metrics.tasks.summaries import Extent, merge_all

_MAX_NAMES: Final = 20

_FIELDS: Final = """
    SELECT unnest("values").key FROM source.records
    WHERE flag_key = $flag_key AND kind = $kind AND coalesce(guardrail, event) IN $names
    UNION
    SELECT unnest(map_keys("values")) FROM unit_events WHERE kind = $kind AND coalesce(guardrail, event) IN $names
"""


class _ProvisionalSums(NamedTuple):
    """A metric for all units of a variation."""

    sample: SampleSums
    unit_values: Extent | None
    pending_entries: Extent | None
    """The entry times of the units that have a value, but whose value does not count yet."""
    units_with_one: int
    units_with_amount: int
    """The units with a reading of 1 or true, and those with a number other than 0 and 1."""


def read_provisional_metrics(population: ExperimentPopulation) -> list[ProvisionalMetric]:
    """Return every metric over all units of the compared phase, unweighted, whether or not their windows have ended."""
    metrics = metrics_by_role(population.experiment.contract)
    rows = [_read_metric(population, metric) for metric in metrics]

    # Means of one field are shown alike, whatever their windows.
    share_sources = [row.sources for row in rows if row.is_share]
    for position, (metric, row) in enumerate(zip(metrics, rows, strict=True)):
        is_in_range = all(0 <= (mean.value or 0) <= 1 for mean in row.variations.values())
        if may_be_share(metric) and row.sources in share_sources and is_in_range:
            rows[position] = replace(row, is_share=True)
    return rows


def provisional_values(population: ExperimentPopulation, metric: Metric | RatioMetric) -> ReadValues:
    """Return a metric for all units whose rows are still in the lake."""
    if isinstance(metric, RatioMetric):
        numerator, denominator = (provisional_values(population, part) for part in metric.parts)
        return partial(read_ratio, numerator=numerator, denominator=denominator)
    return partial(_values_since, metric=metric, since=population.horizon.known_since(metric, population.experiment))


def _read_metric(population: ExperimentPopulation, metric: Metric | RatioMetric) -> ProvisionalMetric:
    """Return each variation's value of a metric so far, when pending units will count, and the state of its sources."""
    time_until_counted = max(time_until_due(part, so_far=population.is_provisional) for part in metric.parts)
    last_due_entry = min(map(population.horizon.complete_until, metric.parts)) - time_until_counted
    values = provisional_values(population, metric)
    sums = {
        name: units.summarise(_sum_provisional, values, metric, last_due_entry)
        for name, units in population.units_by_variation(metric.unit).items()
    }

    variations = {
        name: ProvisionalValue(finite_or_none(value), sample.values.effective_count)
        for name, (sample, *_) in sums.items()
        if sample.values and (value := estimate(sample, metric.quantile)) is not None
    }
    pending = merge_all(side.pending_entries for side in sums.values())
    has_rows = any(side.sample.units_with_rows for side in sums.values())
    return ProvisionalMetric(
        name=metric.name,
        kind=metric.kind,
        is_share=may_be_share(metric) and _has_share_values([*sums.values()]),
        quantile=metric.quantile,
        quantile_of=metric.quantile_of,
        measured_in=metric.measured_in,
        variations=variations,
        counts_from=_to_moment(pending.low + time_until_counted) if pending else None,
        all_count_at=_to_moment(pending.high + time_until_counted) if pending else None,
        sources=[_read_source(population, part, has_rows=has_rows) for part in metric.parts],
    )


def _has_share_values(sums: Sequence[_ProvisionalSums]) -> bool:
    """Return whether the units' values look like shares, or are means of booleans.

    The means alone do not always show that: after 100 tasks each, no user has solved all of them.
    """
    unit_values = merge_all(side.unit_values for side in sums)
    if unit_values is None or unit_values.low < 0 or unit_values.high > 1:
        return False
    reads_ones = any(side.units_with_one for side in sums)
    reads_amounts = any(side.units_with_amount for side in sums)
    reads_booleans = reads_ones and not reads_amounts
    return reads_booleans or are_shares(np.array(astuple(unit_values)))


def _read_source(population: ExperimentPopulation, metric: Metric, *, has_rows: bool) -> SourceStatus:
    """Return when a metric's source was last seen.

    If the metric's event or field was never seen, also list the events or fields that did arrive, to reveal a typo.
    """
    if metric.table:
        newest = population.horizon.by_table[metric.name]
        return SourceStatus(metric.table.path, metric.field, _to_moment(newest) if newest else None)

    events = population.experiment.survey.events
    last_seen = {
        name: counts.times.high
        for (kind, name), counts in events.items()
        if kind == metric.reads and name != HEARTBEAT_EVENT
    }
    own_events = population.experiment.survey.events_of(metric)
    if own_events is None:
        newest_first = sorted(last_seen, key=lambda name: (-last_seen[name], name))
        skipped_until = population.experiment.skipped_until
        since = _to_moment(skipped_until) if skipped_until else None
        return SourceStatus(metric.event, metric.field, None, newest_first[:_MAX_NAMES], searched_since=since)

    seen_at = _to_moment(own_events.times.high)
    if metric.field and not has_rows:
        parameters = {
            "flag_key": population.experiment.contract.flag_key,
            "kind": metric.reads,
            "names": [*metric.events],
        }
        fields = sorted({name for (name,) in population.reader.query(_FIELDS, parameters)})
        if metric.read(dict.fromkeys(fields, 1.0)) is None:
            return SourceStatus(metric.event, metric.field, seen_at, other_fields=fields[:_MAX_NAMES])
    return SourceStatus(metric.event, metric.field, seen_at)


def _to_moment(time: float) -> datetime:
    return to_second(to_datetime(int(time)))


def _values_since(group: UnitGroup, metric: Metric, since: Instant) -> GroupValues:
    return values_of(group, metric, is_due=group.entered_at >= since)


def _sum_provisional(
    group: UnitGroup, read_values: ReadValues, metric: Metric | RatioMetric, last_due_entry: Instant
) -> _ProvisionalSums:
    """Sum a block's values, unweighted. The value of a unit that entered after `last_due_entry` is still pending."""
    values = read_values(group)
    has_value = ~np.isnan(values.total)
    forms = group.metric_column(metric.name, "_forms") if may_be_share(metric) else None
    if forms is None:
        forms = np.zeros(0, np.uint8)
    return _ProvisionalSums(
        sample=sum_sample(values, np.ones(len(group)), ALL_ROWS, with_distribution=metric.quantile is not None),
        unit_values=Extent.of(values.means[has_value]),
        pending_entries=Extent.of(group.entered_at[has_value & (group.entered_at > last_due_entry)]),
        units_with_one=int(np.count_nonzero(forms & ReadingForm.ONE)),
        units_with_amount=int(np.count_nonzero(forms & ReadingForm.AMOUNT)),
    )
