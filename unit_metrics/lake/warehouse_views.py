"""Tables that metrics name, as relations of a connection to the lake."""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

import duckdb
import pyarrow as pa

from contracts.errors import UnreadableTable
from contracts.flags import Metric
from sinks.sql_text import literal
from unit_metrics.lake.lazy import LazyTable
from unit_metrics.lake.warehouse_rows import ROW_SCHEMA, read_table_rows

_UNREAD = pa.schema([("relation", pa.string()), ("problem", pa.string())])

_TRACED = """
    CREATE VIEW {name} WITH (defer_binding) AS
    WITH traces AS (
        -- A row is a trace with its first call. A request may have several attempts, as when it is retried.
        SELECT trace_id, arg_min(unit_id, (event_time, unit_id)) AS unit_id, min(event_time) AS event_time
        FROM source.records
        WHERE flag_key = {flag_key} AND kind = 'exposure' AND trace_id IS NOT NULL
        GROUP BY trace_id
    )
    SELECT traces.unit_id, traces.event_time, scores.value
    FROM {name}_by_trace AS scores
    JOIN traces ON traces.trace_id = scores.unit_id
"""


def relation_name(metric: Metric) -> str:
    """Return the name of the relation that has the rows of a metric's table.

    The queries of signals contain this name. It depends on the class and field names of `Table` and `Condition`.
    """
    return "source.table_" + hashlib.sha256(repr((metric.table, metric.field, metric.where)).encode()).hexdigest()[:16]


def add_tables(
    connection: duckdb.DuckDBPyConnection, lake: str, metrics: Iterable[Metric], unreadable: dict[str, str]
) -> None:
    """Create the relations of these metrics. A relation reads its files whenever a query needs it.

    A relation that cannot be read has no rows. Its error is added to `unreadable`, which `source.unread` shows.
    """

    def read(name: str, metric: Metric) -> Iterator[pa.RecordBatch]:
        try:
            yield from read_table_rows(metric.table, metric.field, lake, metric.where) if metric.table else ()
        except UnreadableTable as error:
            unreadable[name] = str(error)

    def unread() -> Iterator[pa.RecordBatch]:
        yield pa.RecordBatch.from_arrays([[*unreadable], [*unreadable.values()]], schema=_UNREAD)

    connection.execute("USE source")
    for name, metric in {relation_name(metric): metric for metric in metrics}.items():
        rows = connection.from_arrow(LazyTable(ROW_SCHEMA, partial(read, name, metric)))
        if metric.table and metric.table.traces_of:
            rows.create_view(f"{name.removeprefix('source.')}_by_trace")
            connection.execute(_TRACED.format(name=name, flag_key=literal(metric.table.traces_of)))
        else:
            rows.create_view(name.removeprefix("source."))
    connection.from_arrow(LazyTable(_UNREAD, unread)).create_view("unread")
    connection.execute("USE memory.main")


def read_tables(connection: duckdb.DuckDBPyConnection, metrics: Sequence[Metric]) -> dict[str, str]:
    """Load the tables of these metrics once, for all later queries.

    Return the error for each unreadable table's metric.
    """
    for name in dict.fromkeys(relation_name(metric) for metric in metrics if metric.table):
        connection.execute(f"CREATE TABLE IF NOT EXISTS {name}_read AS FROM {name}")
        connection.execute(f"CREATE OR REPLACE VIEW {name} AS FROM {name}_read")
    return errors_by_metric(connection, metrics)


def errors_by_metric(connection: duckdb.DuckDBPyConnection, metrics: Iterable[Metric]) -> dict[str, str]:
    """Return the error for each of these metrics whose table this connection's queries needed, but could not read."""
    names = {metric.name: relation_name(metric) for metric in metrics if metric.table}
    errors = dict(connection.sql("FROM source.unread").fetchall()) if names else {}
    return {metric: errors[name] for metric, name in names.items() if name in errors}


def table_errors(connection: duckdb.DuckDBPyConnection) -> list[str]:
    """Return the errors of the tables that this connection's queries needed, but could not read."""
    return [problem for (problem,) in connection.sql("SELECT DISTINCT problem FROM source.unread").fetchall()]
