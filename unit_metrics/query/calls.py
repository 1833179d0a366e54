"""The calls of a flag: each exposure, with the model that ran and the values of its outcomes."""
# ruff: noqa: S608 - `quote_identifier` and `literal` escape users' text

from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

import duckdb

from contracts.flags import Contract, Metric
from contracts.relay_markers import MARKER_PREFIX
from sinks.sql_text import literal, quote_identifier
from unit_metrics.query.flag_views import metric_columns
from unit_metrics.query.templates import render

_Value = tuple[str, str]
"""The name of an outcome, and one of its fields."""

_COLUMNS: Final = {
    "experiment_key": "experiment_key",
    "unit_id": "unit_id",
    "variation": "variation",
    "called_at": "event_time",
    "model_route": "model_route",
    "prompt_version": "prompt_version",
    "retrieval_profile": "retrieval_profile",
    "fallback_used": "fallback_used IS TRUE",
    "failed": "failed IS TRUE",
    "cancelled": "cancelled IS TRUE",
    "trace_id": "trace_id",
    "attributes": "map_from_entries(attributes)",
    "outcomes": "coalesce(outcomes, 0)",
    "settings": "settings",
}


def read_calls(connection: duckdb.DuckDBPyConnection, contract: Contract) -> duckdb.DuckDBPyRelation:
    """Return a row for each call of the contract's flag, oldest first. Creates temporary tables in the connection."""
    metrics = [metric for metric in contract.all_metrics if isinstance(metric, Metric) and metric.reads == "outcome"]
    events = sorted({metric.event for metric in metrics if metric.unit is None})
    connection.execute(
        render("query/calls.sql", flag_key=contract.flag_key, window_us=contract.window_us, metric_events=events)
    )

    values = connection.sql('SELECT DISTINCT event, unnest("values").key FROM call_outcomes ORDER BY 2, 1').fetchall()
    values = [(event, field) for event, field in values if not field.startswith(MARKER_PREFIX)]
    columns = _value_columns(values, {(metric.event, metric.field or "") for metric in metrics})
    totals = ["count(*) AS outcomes"]
    selected = [f"{expression} AS {name}" for name, expression in _COLUMNS.items()]
    for number, ((event, field), column) in enumerate(columns.items()):
        totals.append(
            f'sum(source.value_of("values", {literal(field)})) FILTER (event = {literal(event)}) AS v{number}'
        )
        selected.append(f"v{number} AS {quote_identifier(column)}")

    return connection.sql(f"""
        SELECT {", ".join(selected)}
        FROM flag_exposures
        LEFT JOIN (SELECT call, {", ".join(totals)} FROM call_outcomes GROUP BY call) ON call = flag_exposures.rowid
        LEFT JOIN (SELECT contract_version, experiment_key FROM source.contracts) USING (contract_version)
        ORDER BY called_at, unit_id
    """)


def _value_columns(values: Iterable[_Value], of_metrics: Collection[_Value]) -> dict[_Value, str]:
    """Name each column after its field.

    If several outcomes have the field, the outcome that a metric reads gets the plain name, and the rest get
    `event.field`.
    """
    by_field = defaultdict[str, list[_Value]](list)
    for event, field in values:
        by_field[field].append((event, field))

    names: dict[_Value, str] = {}
    for field, with_field in by_field.items():
        preferred = [value for value in with_field if value in of_metrics] or with_field
        for value in with_field:
            name = field if preferred == [value] else ".".join(value)
            while name in names.values():  # a field may contain a dot
                name += "_"
            names[value] = name

    columns = metric_columns([*names.values()], taken=_COLUMNS)
    return {value: columns[name] for value, name in names.items()}
