"""Describes metrics for the SQL templates: which rows each one reads, and which facts already hold its value."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from contracts.flags import DEFAULT_WINDOW, Contract, Metric
from contracts.metrics.aggregates import AggregateTraits, aggregate_traits
from contracts.metrics.request_fields import COST_FIELD
from contracts.metrics.traits import is_expected_per_request, is_unknown_without_field
from contracts.metrics.windows import MetricWindow
from contracts.wire.markers import UNREADABLE_PREFIX
from unit_metrics.kernel.aggregating import aggregate_sql, as_counted_sql
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.outside_events import checks_requests
from unit_metrics.lake.conditions import conditions_sql, field_sql, in_entries, in_map, number_sql

EventName = tuple[str, str]
"""The kind of an event, and its `event` or `guardrail`."""

MAX_COUNT: Final = 255
"""A unit's counts of answers and of events are capped at this number, so that each count fits into one byte."""


@dataclass(frozen=True, slots=True)
class MetricColumn:
    """A metric as a column of a query."""

    name: str
    """The name within the query, such as `m0`. It is numbered, because DuckDB ignores case and metric names do not."""
    title: str
    """The name in the query's result."""
    metric: Metric
    carriers: Sequence[str] | None
    """The contract versions whose facts hold the metric as it is defined here; None for all."""
    is_by_unit: bool
    """Whether some of the metric's events name no flag. Facts never include such events."""

    @property
    def aggregate(self) -> str:
        """The SQL aggregate of a unit's readings. A reading of a `count` is 1, or the count that a fact holds."""
        return aggregate_sql(self.metric, self.name)

    @property
    def traits(self) -> AggregateTraits:
        return aggregate_traits(self.metric.aggregate)

    @property
    def checks_requests(self) -> bool:
        return checks_requests(self.metric)

    @property
    def unreadable_mark(self) -> str | None:
        """The marker on an outcome whose field was unreadable. The metric's `missing` does not apply then."""
        metric = self.metric
        if metric.reads != "outcome" or metric.table or metric.field is None or metric.missing is None:
            return None
        return UNREADABLE_PREFIX + metric.field

    def field(self, *, has_maps: bool) -> str:
        """Return the SQL for the metric's field in an event."""
        return field_sql(self.metric, in_map if has_maps else in_entries)

    def is_unreadable(self, *, has_maps: bool) -> str:
        """Return the SQL for whether an event has the `unreadable_mark`, or lacks a field that it must have."""
        lookup = in_map if has_maps else in_entries
        if is_unknown_without_field(self.metric):
            is_unknown = f"{self.field(has_maps=has_maps)} IS NULL"
        else:
            is_unknown = f"{number_sql(self.unreadable_mark or '', lookup)} IS NOT NULL"
            if self.metric.reads_cost:
                is_unknown = f"({is_unknown} OR ({number_sql(COST_FIELD, lookup)} < 0) IS TRUE)"
        return f"{is_unknown} AND ({self.meets(has_maps=has_maps)}) IS TRUE" if self.metric.where else is_unknown

    def meets(self, *, has_maps: bool) -> str:
        """Return the SQL for whether an event meets the metric's conditions.

        `has_maps` says whether the view stores an event's fields as maps, or as lists of key-value pairs.
        """
        return conditions_sql(self.metric, in_map if has_maps else in_entries)

    @property
    def counted(self) -> str:
        """The SQL that converts a unit's aggregate to its metric value, for example by clipping a proportion."""
        return as_counted_sql(self.metric, self.name)

    @property
    def may_report_calls(self) -> bool:
        """Whether the metric's events may come once per request, so that fewer events than requests reveal a loss."""
        is_counted = is_expected_per_request(self.metric) or self.metric.per_call
        return is_counted and _reads_every_value(self.metric) and not (self.metric.where or self.metric.table)


@dataclass(frozen=True, slots=True)
class MetricGroup:
    """Metrics that read the same rows."""

    name: str
    unit: str | None
    """The attribute that names the metrics' unit, such as `customer_id`; None for the assigned unit."""
    table: str | None
    """The relation of a warehouse table; None for the lake's events."""
    columns: Sequence[MetricColumn]

    @property
    def step_events(self) -> list[str]:
        """The names of the outcomes whose steps any of these metrics combines."""
        return sorted({column.metric.event for column in self.columns if column.metric.needs_requests})

    @property
    def bill_rule(self) -> str:
        """The name of the flag's `BillRule`."""
        return BillRule.of(next(filter(None, (column.metric.bills for column in self.columns)), None)).name

    @property
    def window(self) -> MetricWindow:
        """The metric window that covers the windows of all these metrics."""
        minimum = max((column.metric.window.minimum for column in self.columns), default=DEFAULT_WINDOW)
        maximum = max((column.metric.window_us for column in self.columns), default=DEFAULT_WINDOW)
        return MetricWindow(minimum, maximum)


def group_by_source(
    metrics: Mapping[str, Metric], versions: Sequence[Contract], flagless_events: Collection[EventName] | None
) -> list[MetricGroup]:
    """Group metrics by their kind of unit and the table that they read. The keys of `metrics` are column titles.

    The assigned unit comes first. Each unit's first group is for the lake's events, even if it has no metrics.

    `flagless_events` are the events that may name no flag; None if any event may.
    """
    from unit_metrics.lake.warehouse_views import relation_name  # noqa: PLC0415 - loads DuckDB, which a worker may not need

    groups: dict[tuple[str | None, str | None], list[MetricColumn]] = {(None, None): []}
    for number, (title, metric) in enumerate(metrics.items()):
        is_by_unit = flagless_events is None or metric.unit is not None or metric.reads_any(flagless_events)
        column = MetricColumn(f"m{number}", title, metric, _versions_with_metric(metric, versions), is_by_unit)
        table = relation_name(metric) if metric.table else None
        groups.setdefault((metric.unit, None), [])
        groups.setdefault((metric.unit, table), []).append(column)

    return [
        MetricGroup(f"source_{number}", unit, table, columns)
        for number, ((unit, table), columns) in enumerate(groups.items())
    ]


def needs_every_value(metric: Metric) -> bool:
    """Return whether an event that lacks the metric's field may change its value, as a missing term changes a sum."""
    return metric.reads == "outcome" and _reads_every_value(metric)


def _reads_every_value(metric: Metric) -> bool:
    return aggregate_traits(metric.aggregate).reads_values and not aggregate_traits(metric.aggregate).is_ordered


def has_same_definition(metric: Metric, other: Metric) -> bool:
    """Return whether two metrics have the same value for the same events."""
    source = ("kinds_and_events", "field", "default", "unit", "table", "where")
    names = ("name", *source, "aggregate", "window_us", "after_us")
    return all(getattr(metric, name) == getattr(other, name) for name in names)


def is_stored_in_facts(metric: Metric, version: Contract) -> bool:
    """Return whether the facts of a version of a flag file have a metric's value."""
    return any(has_same_definition(metric, stored) for stored in version.fact_metrics)


def _versions_with_metric(metric: Metric, versions: Sequence[Contract]) -> list[str] | None:
    carriers = [contract.version for contract in versions if is_stored_in_facts(metric, contract)]
    return None if len(carriers) == len(versions) else carriers
