"""The values of a metric for the units of a group, with the counts that reveal missing data."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.flags import Metric
from contracts.metrics.traits import declares_missing, doubts_free_calls, is_expense
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.entries.measuring import ONLY_UNREADABLE
from unit_metrics.history.unit_histories import HISTORY_PART
from unit_metrics.kernel.arrays import Floats
from unit_metrics.lake.metrics import needs_every_value


class RequestFailures(NamedTuple):
    """How many of each unit's requests failed or were cancelled, and how many it made."""

    unanswered: Integers
    requests: Integers


class ReportingCounts(NamedTuple):
    """The number of each unit's events and of its answered requests, within a metric's window."""

    events: npt.NDArray[np.uint8]
    answers: npt.NDArray[np.uint8]


@dataclass(frozen=True, slots=True)
class GroupValues:
    """A metric for the units of a group. It is the sum of their `total` divided by the sum of their `size`."""

    is_due: Booleans
    """Whether each unit's value is known, or known to be absent."""
    has_rows: Booleans
    """Whether the source has any row for each unit."""
    total: Floats
    """NaN without a value."""
    size: Floats | None = None
    """Each unit's denominator of a ratio, or its number of calls; None if every unit has the size 1."""
    calls: pa.ListViewArray | None = None
    """The individual values of a per-call metric, if a quantile or a view needs them; of any numeric type.

    A unit's calls share its size equally. So each call weighs 1 with `aggregate: each`, and 1/n with `each_weighted`.
    """
    is_per_call: bool = False
    share_without_field: npt.NDArray[np.float32] | None = None
    """The share of the unit's events that lack the metric's field. None if that does not matter."""
    abandoned_percent: npt.NDArray[np.uint8] | None = None
    """For a cost or tokens: the percentage of the unit's events that lack them because a stream was abandoned."""
    reports: ReportingCounts | None = None
    """Each unit's counts of events and answered requests; None unless the metric may have an event per request."""
    failures: RequestFailures | None = None
    is_cached: Booleans | None = None
    """For a sum that presumes zeros: whether a unit has no rows, and a cache answered all its requests."""
    parts: Sequence[GroupValues] = ()
    """The numerator and the denominator of a ratio."""
    history: Floats | None = None
    """Each unit's value before the release, or NaN; None if no unit has one."""
    elapsed: Floats | None = None
    """For a sum so far: the share of each unit's metric window that counts."""

    @property
    def means(self) -> Floats:
        """Each unit's value. For a per-call metric, this is the mean of the unit's calls."""
        return self.total / np.maximum(self.size, 1) if self.is_per_call and self.size is not None else self.total


ReadValues = Callable[[UnitGroup], GroupValues]
"""Returns a metric for the units of a block. Tasks call it, so it must be picklable, which a lambda is not."""


def values_of(group: UnitGroup, metric: Metric, is_due: Booleans, *, per_step: bool = False) -> GroupValues:
    """Return a metric for the units of a group. With `per_step`, each step of a request should have an event."""
    total = group.metric_column(metric.name)
    events = group.metric_column(metric.name, "_events")
    is_unreadable = total == ONLY_UNREADABLE
    if is_unreadable.any():
        total = np.where(is_unreadable, np.nan, total)
    is_read = ~np.isnan(total)
    if metric.missing is not None:
        total = np.where(is_read | is_unreadable, total, metric.missing)
    may_lack_terms = needs_every_value(metric) or doubts_free_calls(metric)
    values = GroupValues(
        is_due,
        is_read,
        total,
        share_without_field=group.metric_column(metric.name, "_lacking") if may_lack_terms else None,
        abandoned_percent=group.metric_column(metric.name, "_abandoned"),
        reports=None if events is None else ReportingCounts(events, group.answers(metric.window, per_step=per_step)),
        failures=RequestFailures(group["unanswered"], group["requests"]),
        history=group.metric_column(metric.name, HISTORY_PART),
        elapsed=group.window_lengths(metric.window) / metric.window_us if metric.is_sum_so_far else None,
    )
    values = _excuse_fields(values, group, "retried_attempts")
    if is_expense(metric) and group["cache_hits"].any():
        values = _excuse_cache_hits(values, group, metric)
    if metric.per_call:
        size = group.metric_column(metric.name, "_size").astype(float)
        values = replace(values, size=size, is_per_call=True, calls=group.metric_column(metric.name, "_calls"))
        return replace(values, total=values.means, size=None) if metric.shares_unit_weight else values
    return values


def read_ratio(group: UnitGroup, numerator: ReadValues, denominator: ReadValues) -> GroupValues:
    """Return the ratio of two metrics. A unit has a value only if it has both metrics."""
    return _divide(numerator(group), denominator(group))


def _divide(numerator: GroupValues, denominator: GroupValues) -> GroupValues:
    total = np.where(np.isnan(denominator.total), np.nan, numerator.total)
    return GroupValues(
        is_due=numerator.is_due & denominator.is_due,
        has_rows=~np.isnan(total),
        total=total,
        size=denominator.total,
        failures=numerator.failures,
        parts=[replace(part, size=None, calls=None, is_per_call=False) for part in (numerator, denominator)],
    )


def _excuse_fields(values: GroupValues, group: UnitGroup, count_column: str) -> GroupValues:
    """Do not treat a field as missing for the attempts in `count_column`: no model answered, so they have no price."""
    if values.share_without_field is None or not group[count_column].any():
        return values
    excused = np.divide(group[count_column], np.maximum(group["attempts"], 1), dtype=np.float32)
    return replace(values, share_without_field=np.maximum(values.share_without_field - excused, 0))


def _excuse_cache_hits(values: GroupValues, group: UnitGroup, metric: Metric) -> GroupValues:
    """Do not treat the cost or time of a cache hit as missing. Cache hits without a value are left out."""
    hits = group["cache_hits"]
    if not declares_missing(metric):
        is_cached = (hits > 0) & (hits + group["retried_attempts"] == group["attempts"]) & ~values.has_rows
        values = replace(values, is_due=values.is_due & ~(is_cached & np.isnan(values.total)), is_cached=is_cached)
    if values.reports:
        events, answers = values.reports
        with_hits = np.maximum(events, np.minimum(events + hits, answers))
        values = replace(values, reports=ReportingCounts(with_hits.astype(np.uint8), answers))
    return _excuse_fields(values, group, "cache_hits")
