"""The tables of a readout's metrics, segments and effects over time."""

from collections.abc import Sequence
from typing import Final

import msgspec
import pyarrow as pa

from contracts.wire.columns import TIMESTAMP
from readout.result import BaseReadout, EffectRow, FullReadout, MetricRow, SegmentRow, TimePoint
from sinks.committing.contract_store import stored_contracts
from sinks.committing.lineage import read_lake_id
from sinks.storage import Storage

_TYPES: Final = {
    msgspec.inspect.BoolType: pa.bool_(),
    msgspec.inspect.DateTimeType: TIMESTAMP,
    msgspec.inspect.FloatType: pa.float64(),
    msgspec.inspect.IntType: pa.int64(),
    msgspec.inspect.LiteralType: pa.string(),
    msgspec.inspect.StrType: pa.string(),
}

_READOUT_COLUMNS: Final = {"flag_key": pa.string(), "experiment_key": pa.string(), "as_of": TIMESTAMP}


def flag_keys(storage: Storage) -> list[str]:
    """Return the keys of a lake's flags, sorted. Raises LakeError if there is no lake."""
    read_lake_id(storage)
    return sorted({contract.flag_key for contract in stored_contracts(storage, ())})


def metrics_table(readout: BaseReadout) -> pa.Table:
    """Return a row for each metric and candidate. The columns are the same if there is nothing to compare yet."""
    rows = readout.metrics if isinstance(readout, FullReadout) else ()
    return _effects_table(readout, MetricRow, rows)


def segments_table(readout: BaseReadout) -> pa.Table:
    """Return a row for each deciding metric, candidate and segment. The columns are the same without segments."""
    rows = readout.segments_by_metric if isinstance(readout, FullReadout) else ()
    return _effects_table(readout, SegmentRow, rows)


def over_time_table(readout: BaseReadout) -> pa.Table:
    """Return a row for each deciding metric, candidate and span of time."""
    effects = readout.over_time if isinstance(readout, FullReadout) else ()
    shared = {"flag_key": readout.flag_key, "experiment_key": readout.experiment_key, "as_of": readout.as_of}
    rows = [
        shared | {"name": effect.name, "variation": effect.variation} | msgspec.structs.asdict(point)
        for effect in effects
        for point in effect.points
    ]
    return pa.Table.from_pylist(rows, pa.schema(over_time_columns()))


def over_time_columns() -> dict[str, pa.DataType]:
    return _READOUT_COLUMNS | {"name": pa.string(), "variation": pa.string()} | _columns_of(TimePoint)


def effect_columns(row_type: type[EffectRow]) -> dict[str, pa.DataType]:
    """Return the columns of the table of `MetricRow` or `SegmentRow`."""
    return _READOUT_COLUMNS | {"next_step": pa.string()} | _columns_of(row_type)


def _columns_of(row_type: type[msgspec.Struct]) -> dict[str, pa.DataType]:
    return {field.encode_name: _arrow_type(field.type) for field in msgspec.structs.fields(row_type)}


def _effects_table(readout: BaseReadout, row_type: type[EffectRow], rows: Sequence[EffectRow]) -> pa.Table:
    columns: dict[str, Sequence[object]] = {
        "flag_key": [readout.flag_key] * len(rows),
        "experiment_key": [readout.experiment_key] * len(rows),
        "as_of": [readout.as_of] * len(rows),
        "next_step": [readout.next_steps.get(row.variation) for row in rows],
    }
    for field in msgspec.structs.fields(row_type):
        columns[field.encode_name] = [getattr(row, field.name) for row in rows]
    return pa.table(columns, pa.schema(effect_columns(row_type)))


def _arrow_type(annotation: object) -> pa.DataType:
    """Return the Arrow type for a field's annotation. `X | None` has the type of `X`."""
    info = msgspec.inspect.type_info(annotation)
    if isinstance(info, msgspec.inspect.UnionType):
        [info] = (member for member in info.types if not isinstance(member, msgspec.inspect.NoneType))
    return _TYPES[type(info)]
