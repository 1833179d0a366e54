"""Writes the SQL with which analysts get the figures of a readout."""

from contracts.flags import Metric, Ratio
from readout.observed import ordered
from sinks.population.history import History
from sinks.population.view import CALLS, comparison_columns
from sinks.query.flag_views import view_name
from sinks.query.sql_text import literal, quoted


def analyst_query(history: History) -> str:
    """Return a query that gives the units and the metrics of control and of each candidate."""
    contract = history.contract
    columns = comparison_columns([version.contract for version in history.versions])
    selected = ["candidate", "variation", "count(*) FILTER (unit IS NULL) AS units"]
    for metric in ordered(contract):
        parts = [quoted(columns[part.name]) for part in metric.parts]
        selected.append(f"{_aggregate(metric, *parts)} AS {quoted(metric.name)}")

    return "\n".join(
        [
            "SELECT",
            ",\n".join(f"  {each}" for each in selected),
            f"FROM {quoted(view_name('comparison', contract.flag_key))}",
            f"WHERE experiment_key = {literal(contract.experiment_key or '')} AND weight > 0",
            "GROUP BY candidate, variation",
        ]
    )


def _aggregate(metric: Metric | Ratio, value: str, denominator: str | None = None) -> str:
    if denominator:
        return (
            f"sum(weight * {value}) FILTER ({denominator} IS NOT NULL) "
            f"/ sum(weight * {denominator}) FILTER ({value} IS NOT NULL)"
        )
    calls = f"{CALLS}.{value}"
    if metric.per_call and metric.quantile:
        weights = f"flatten(list([weight FOR _ IN {calls}]))"
        return f"weighted_quantile(flatten(list({calls})), {weights}, {metric.quantile})"
    if metric.per_call:
        return f"weighted_avg({value}, weight * len({calls}))"
    if metric.quantile:
        return f"weighted_quantile(list({value}), list(weight), {metric.quantile})"
    return f"weighted_avg({value}, weight)"
