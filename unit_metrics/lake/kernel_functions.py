"""Lets SQL call the metric kernel, so that requests have one definition.

Both functions aggregate rows of `source.records` into a list of rows:

    source.steps(records)                           the call outcomes that are steps; needs rows without duplicates
    source.requests(records, version, call_event)   the requests, as that version of the flag file defines them
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final

import duckdb
import numpy as np
import pyarrow as pa

from contracts.columns import EVENT, TIMESTAMP, plain_schema
from contracts.errors import EvidenceError
from contracts.flags import Contract
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from unit_metrics.kernel.call_events import CALL_COLUMNS, CallEvents
from unit_metrics.kernel.call_outcomes import TIMED_COLUMNS, TimedOutcomes, has_any_fault
from unit_metrics.kernel.calls import ATTEMPT_COLUMNS, Attempts
from unit_metrics.kernel.event_rows import EventRows
from unit_metrics.kernel.steps import Steps

_RECORD: Final = plain_schema(EVENT).append(pa.field("copy", pa.uint64()))
_STEP_INPUTS: Final = ATTEMPT_COLUMNS | TIMED_COLUMNS | {"kind", "unit_id", "variation", "event_time", "copy"}
_CONVERSIONS: Final = {
    "values": 'map_from_entries(record."values")',
    "checksum": "coalesce(record.checksum, (record.copy >> 33)::INTEGER)",  # the lake formats 1 and 2 had none
}

_STEP: Final = pa.schema({"unit_id": pa.string(), "copy": pa.uint64(), "request": pa.int64(), "delay": pa.float64()})
_REQUEST: Final = pa.schema(
    {"variation": pa.string(), "unit_id": pa.string(), "event_time": TIMESTAMP}
    | dict.fromkeys(["fallback", "failed", "cancelled", "has_fault", "is_cached"], pa.bool_())
    | dict.fromkeys(["latency", "cost"], pa.float64())
)


def create_kernel_functions(connection: duckdb.DuckDBPyConnection, contracts: Iterable[Contract]) -> None:
    """Create `source.steps` and `source.requests`."""
    find_requests = partial(_find_requests, {contract.version: contract for contract in contracts})
    _create_aggregate(connection, "steps", _find_steps, _STEP_INPUTS, _STEP)
    _create_aggregate(connection, "requests", find_requests, CALL_COLUMNS, _REQUEST, "version", "call_event")


def _create_aggregate(
    connection: duckdb.DuckDBPyConnection,
    name: str,
    compute: Callable[..., pa.Table],
    columns: Collection[str],
    result: pa.Schema,
    *options: str,
) -> None:
    """Create an aggregate that passes some columns of its records, and further texts, to a function of a table."""
    inputs = pa.schema(map(_RECORD.field, sorted(columns)))

    def compute_lists(groups: pa.ChunkedArray, texts: pa.ChunkedArray) -> pa.Array:
        tables = [
            compute(pa.Table.from_struct_array(records.values), *arguments).cast(result)
            for records, arguments in zip(groups, texts.to_pylist(), strict=True)
        ]
        rows = pa.concat_tables([result.empty_table(), *tables]).to_struct_array().combine_chunks()
        return pa.ListArray.from_arrays(np.cumsum([0, *map(len, tables)]), rows)

    parameters = [_list_type(connection, inputs), "VARCHAR[]"]
    returned = _list_type(connection, result)
    connection.create_function(f"kernel_{name}", compute_lists, parameters, returned, type="arrow")

    fields = {column: _CONVERSIONS.get(column, f'record."{column}"') for column in inputs.names}
    record = ", ".join(f"'{column}': {value}" for column, value in fields.items())
    names = ", ".join(options)
    signature = ", ".join(["record", *options])
    connection.execute(f"CREATE MACRO source.{name}({signature}) AS kernel_{name}(list({{{record}}}), [{names}])")


def _list_type(connection: duckdb.DuckDBPyConnection, row: pa.Schema) -> duckdb.sqltypes.DuckDBPyType:
    return connection.from_arrow(pa.schema({"rows": pa.list_(pa.struct(row))}).empty_table()).types[0]


def _find_steps(events: pa.Table) -> pa.Table:
    unit, variation = (DictionaryColumn.encode(events[name]).codes for name in ("unit_id", "variation"))
    rows = EventRows(to_microseconds(events["event_time"]), unit, variation)
    is_outcome = DictionaryColumn.encode(events["kind"]).where("outcome".__eq__)

    attempts = Attempts.read(rows, events).at(~is_outcome)
    outcomes = TimedOutcomes.read(rows, events).at(is_outcome)
    steps = Steps.of(attempts, outcomes).spread(is_outcome)
    return pa.table([events["unit_id"], events["copy"], steps.request, steps.delay], _STEP.names).filter(steps.is_step)


def _find_requests(contracts: Mapping[str, Contract], events: pa.Table, version: str, call_event: str) -> pa.Table:
    if version not in contracts:
        raise EvidenceError(f"the lake has no flag file of the version {version}; query the lake that has the signal")
    calls = CallEvents.of(contracts[version], events, call_event)
    calls.unit = DictionaryColumn.encode(events["unit_id"]).codes  # among many units, some hashes are equal
    requests = calls.requests()

    columns = {name: events[name].take(requests.last_attempt) for name in ("variation", "unit_id", "event_time")}
    columns |= {name: getattr(requests, name) for name in ("fallback", "failed", "cancelled", "is_cached")}
    columns["has_fault"] = has_any_fault(requests.faults)
    for name, values in (("latency", requests.latency), ("cost", requests.cost)):
        columns[name] = pa.array(values, mask=np.isnan(values))
    return pa.table(columns).select(_REQUEST.names)
