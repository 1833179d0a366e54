"""Writes the SQL with which analysts get the figures of a readout."""

from contracts.durations import Instant
from contracts.flags import Metric, RatioMetric
from contracts.times import format_time
from readout.observed import metrics_by_role
from sinks.sql_text import literal, quote_identifier
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.lake.flag_views import view_name
from unit_metrics.views.comparison import CALLS, comparison_columns


def analyst_query(experiment: FlagExperiment, final_at: Instant | None) -> str:
    """Return a query that gives the units and the metrics of control and of each candidate.

    `final_at` is the planned end of the test, if its final analysis is due.
    """
    contract = experiment.contract
    columns = comparison_columns(experiment.contracts)
    # The view's column `unit` is NULL for an assigned unit, and names the attribute for a customer or similar.
    selected = ["candidate", "variation", "count(*) FILTER (unit IS NULL) AS units"]
    for metric in metrics_by_role(contract):
        parts = [quote_identifier(columns[part.name]) for part in metric.parts]
        selected.append(f"{_aggregate(metric, *parts)} AS {quote_identifier(metric.name)}")
        if metric.role != "other" and final_at is not None:
            selected.append(
                f"{_aggregate(metric, *parts, before=final_at)} AS {quote_identifier(f'{metric.name}, final analysis')}"
            )

    return "\n".join(
        [
            "SELECT",
            ",\n".join(f"  {column}" for column in selected),
            f"FROM {quote_identifier(view_name('comparison', contract.flag_key))}",
            f"WHERE experiment_key = {literal(contract.experiment_key or '')} AND weight > 0",  # 0 after a rollback
            "GROUP BY candidate, variation",
        ]
    )


def _aggregate(metric: Metric | RatioMetric, *columns: str, before: int | None = None) -> str:
    """Return the aggregate of a metric's columns, for the units that entered before a time or for all."""

    def if_entered_in_time(column: str) -> str:
        return column if before is None else f"if(entered_at < '{format_time(before)}', {column}, NULL)"

    value, *denominators = map(if_entered_in_time, columns)
    if denominators:  # a ratio, over the units that have both of its parts
        return (
            f"sum(weight * {value}) FILTER ({denominators[0]} IS NOT NULL) "
            f"/ sum(weight * {denominators[0]}) FILTER ({value} IS NOT NULL)"
        )
    calls = if_entered_in_time(f"{CALLS}.{columns[0]}")
    if metric.per_call and metric.quantile:
        call_weight = f"weight / len({calls})" if metric.shares_unit_weight else "weight"
        weights = f"flatten(list([{call_weight} FOR _ IN {calls}]))"
        return f"weighted_quantile(flatten(list({calls})), {weights}, {metric.quantile})"
    if metric.per_call:
        return f"weighted_avg({value}, weight * len({calls}))"
    if metric.quantile:
        return f"weighted_quantile(list({value}), list(weight), {metric.quantile})"
    return f"weighted_avg({value}, weight)"
