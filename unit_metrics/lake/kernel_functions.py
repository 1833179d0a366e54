"""Lets SQL call the metric kernel, so that requests have one definition.

Both functions aggregate rows of `source.records` into a list of rows:

    source.steps(records, bill_rule)                the call outcomes that are steps; needs rows without duplicates
    source.requests(records, version, call_event)   the requests, as that version of the flag file defines them

A list must fit into memory. So each function first reduces the records to a few numbers each, a batch at a time.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import fields
from functools import cache
from typing import Any, Final

import duckdb
import numpy as np
import pyarrow as pa

from contracts.errors import EvidenceError
from contracts.flags import Contract
from contracts.wire.columns import EVENT, TIMESTAMP, plain_schema
from sinks.formats.arrays import Booleans, DictionaryColumn, to_microseconds
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents
from unit_metrics.kernel.call_outcomes import TIMED_COLUMNS, TimedOutcomes, has_any_fault
from unit_metrics.kernel.calls import ATTEMPT_COLUMNS, Attempts
from unit_metrics.kernel.event_rows import ANY_VARIATION, EventRows
from unit_metrics.kernel.steps import Steps

_RECORD: Final = plain_schema(EVENT).append(pa.field("copy", pa.uint64()))
_CONVERSIONS: Final = {
    "values": 'map_from_entries(record."values")',
    "checksum": "coalesce(record.checksum, (record.copy >> 33)::INTEGER)",  # the lake formats 1 and 2 had none
}
_OWNER: Final = {"unit_id": pa.string(), "variation_name": pa.string()}


def _number_columns(*tables: type[EventRows | Steps]) -> dict[str, pa.DataType]:
    """Return the types of the kernel's columns. Units are numbered later, since some of their hashes are equal."""
    types: dict[Any, pa.DataType] = {Booleans: pa.bool_(), Floats: pa.float64()}
    columns = (column for table in tables for column in fields(table) if column.name not in {"unit", "model"})
    return {column.name: types.get(column.type, pa.int64()) for column in columns}


_STEP_INPUTS: Final = ATTEMPT_COLUMNS | TIMED_COLUMNS | {"kind", "unit_id", "variation", "event_time", "copy"}
_STEP_EVENT: Final = pa.schema(
    _number_columns(Attempts, TimedOutcomes) | _OWNER | {"copy": pa.uint64(), "is_outcome": pa.bool_()}
)
_STEP: Final = pa.schema({"unit_id": pa.string(), "copy": pa.uint64()} | _number_columns(Steps))

_CALL_EVENT: Final = pa.schema(_number_columns(CallEvents) | _OWNER)
_REQUEST: Final = pa.schema(
    {"variation": pa.string(), "unit_id": pa.string(), "event_time": TIMESTAMP}
    | dict.fromkeys(["fallback", "failed", "cancelled", "has_fault", "is_cached"], pa.bool_())
    | dict.fromkeys(["latency", "cost"], pa.float64())
)

_CONTRACTS: Final[dict[str, Contract]] = {}
"""The flag files of all connections, by version. A version is a hash of its file."""


def create_kernel_functions(connection: duckdb.DuckDBPyConnection, contracts: Iterable[Contract]) -> None:
    """Create `source.steps` and `source.requests`.

    DuckDB frees a Python function with its connection, although a cursor may still call it. So all connections share
    the same functions, which caches keep alive.
    """
    _CONTRACTS.update((contract.version, contract) for contract in contracts)
    step_event = _create_reader(connection, "read_step_event", _read_step_events, _STEP_INPUTS, _STEP_EVENT)
    call_event = _create_reader(connection, "read_call_event", _read_calls, CALL_COLUMNS, _CALL_EVENT)
    _create_list_function(connection, "find_steps", _find_steps, _STEP_EVENT, _STEP)
    _create_list_function(connection, "find_requests", _find_requests, _CALL_EVENT, _REQUEST)

    connection.execute(f"""
        CREATE MACRO source.steps(record, bill_rule) AS find_steps(list(read_step_event({step_event}, [bill_rule])));
        CREATE MACRO source.requests(record, version, call_event) AS
            find_requests(list(read_call_event({call_event}, [version, call_event])));
    """)


def _create_reader(
    connection: duckdb.DuckDBPyConnection,
    name: str,
    read: Callable[..., Mapping[str, Any]],
    columns: Collection[str],
    result: pa.Schema,
) -> str:
    """Create a function of some columns of a record, and of constant texts. Return its first argument, in SQL."""
    inputs = pa.schema(map(_RECORD.field, sorted(columns)))

    parameters = [_sql_type(connection, pa.struct(inputs)), "VARCHAR[]"]
    returned = _sql_type(connection, pa.struct(result))
    connection.create_function(name, _on_batches(read, result), parameters, returned, type="arrow")

    values = {column: _CONVERSIONS.get(column, f'record."{column}"') for column in inputs.names}
    return "{" + ", ".join(f"'{column}': {value}" for column, value in values.items()) + "}"


def _create_list_function(
    connection: duckdb.DuckDBPyConnection,
    name: str,
    compute: Callable[[pa.Table], pa.Table],
    inputs: pa.Schema,
    result: pa.Schema,
) -> None:
    """Create a function from a list of rows to another list of rows."""
    parameter, returned = (_sql_type(connection, pa.list_(pa.struct(row))) for row in (inputs, result))
    connection.create_function(name, _on_lists(compute, result), [parameter], returned, type="arrow")


@cache
def _on_batches(read: Callable[..., Mapping[str, Any]], result: pa.Schema) -> Callable[..., pa.ChunkedArray]:
    def read_batch(records: pa.ChunkedArray, texts: pa.ChunkedArray) -> pa.ChunkedArray:
        events = pa.Table.from_struct_array(records)
        owner = {"unit_id": events["unit_id"], "variation_name": events["variation"]}
        return _as_table({**read(events, *texts[0].as_py()), **owner}, result).to_struct_array()

    return read_batch


@cache
def _on_lists(compute: Callable[[pa.Table], pa.Table], result: pa.Schema) -> Callable[..., pa.Array]:
    def compute_lists(lists: pa.ChunkedArray) -> pa.Array:
        tables = [compute(pa.Table.from_struct_array(rows.values)) for rows in lists]
        rows = pa.concat_tables([result.empty_table(), *tables]).to_struct_array().combine_chunks()
        return pa.ListArray.from_arrays(np.cumsum([0, *map(len, tables)]), rows)

    return compute_lists


def _read_step_events(events: pa.Table, bill_rule: str) -> dict[str, Any]:
    unnumbered = np.zeros(len(events), np.int64)
    rows = EventRows(to_microseconds(events["event_time"]), unit=unnumbered, variation=unnumbered)
    is_outcome = DictionaryColumn.encode(events["kind"]).where("outcome".__eq__)
    attempts = Attempts.of_exposures(rows, events)
    outcomes = TimedOutcomes.of_outcomes(rows, events, BillRule[bill_rule])

    shared = {
        name: np.where(is_outcome, vars(outcomes)[name], vars(attempts)[name]) for name in ("call_id", "request_key")
    }
    return vars(attempts) | vars(outcomes) | shared | {"is_outcome": is_outcome, "copy": events["copy"]}


def _find_steps(events: pa.Table) -> pa.Table:
    variation = DictionaryColumn.encode(events["variation_name"])
    is_bill = variation.where(lambda name: name is None)
    columns = _as_arrays(events)
    columns["variation"] = np.where(is_bill, ANY_VARIATION, variation.codes)
    attempts = Attempts(**{column.name: columns[column.name] for column in fields(Attempts)})
    outcomes = TimedOutcomes(**{column.name: columns[column.name] for column in fields(TimedOutcomes)})

    is_outcome = columns["is_outcome"]
    steps = Steps.of(attempts.at(~is_outcome), outcomes.at(is_outcome)).spread(is_outcome)
    return _as_table({"unit_id": events["unit_id"], "copy": events["copy"], **vars(steps)}, _STEP).filter(steps.is_step)


def _read_calls(events: pa.Table, version: str, call_event: str) -> dict[str, Any]:
    if version not in _CONTRACTS:
        raise EvidenceError(f"the lake has no flag file of the version {version}; query the lake that has the signal")
    return vars(CallEvents.of(_CONTRACTS[version], events, call_event))


def _find_requests(events: pa.Table) -> pa.Table:
    requests = CallEvents(**_as_arrays(events), model=np.empty(len(events), object)).requests()
    columns = {
        "variation": events["variation_name"].take(requests.last_attempt),
        "unit_id": events["unit_id"].take(requests.last_attempt),
        "event_time": requests.start,
        "has_fault": has_any_fault(requests.faults),
        "latency": pa.array(requests.latency, mask=np.isnan(requests.latency)),
        "cost": pa.array(requests.cost, mask=np.isnan(requests.cost)),
    }
    return _as_table(vars(requests) | columns, _REQUEST)


def _as_arrays(events: pa.Table) -> dict[str, Any]:
    """Return the numeric columns, and a number for each event's unit."""
    columns = {name: events[name].to_numpy() for name in events.column_names if name not in _OWNER}
    return columns | {"unit": DictionaryColumn.encode(events["unit_id"]).codes}


def _as_table(columns: Mapping[str, Any], schema: pa.Schema) -> pa.Table:
    return pa.table({name: columns[name] for name in schema.names}).cast(schema)


def _sql_type(connection: duckdb.DuckDBPyConnection, kind: pa.DataType) -> duckdb.sqltypes.DuckDBPyType:
    return connection.from_arrow(pa.schema({"column": kind}).empty_table()).types[0]
