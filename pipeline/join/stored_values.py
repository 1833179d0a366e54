"""The JSON that the table `unjoined` keeps of a record, so that the record can be replayed from the lake.

A record may have texts that workers ignore, such as a user's comment, and the lake must not keep those. So only a
record of readable standard fields and numbers is kept as it was sent. Any other is written anew from its columns.
"""

from typing import Any, Final

import msgspec
import numpy as np
import pyarrow as pa

from contracts.events import MODELS
from contracts.records import strip_registry_framing
from contracts.wire.columns import Kind, plain_type
from contracts.wire.forms import LENIENT_READERS, OddField
from sinks.formats.arrays import map_entries

_decode_flat: Final = msgspec.json.Decoder(dict[str, str | float | bool | list[str] | dict[str, str] | None]).decode
_NUMBER_TYPES: Final = frozenset({float, bool, type(None)})
_STANDARD_NAMES: Final = {
    kind: {field.alias for field in model.model_fields.values()} for kind, model in MODELS.items()
}
_COLUMNS: Final = {str(field.alias): name for model in MODELS.values() for name, field in model.model_fields.items()}
"""The column of each standard field, by its name in JSON."""


def values_without_ignored_text(events: pa.Table) -> pa.Array:
    """Return the column `value` of `unjoined` for decoded events."""
    values = [strip_registry_framing(value) or value for value in _to_list(events["value"])]
    kinds = _to_list(events["kind"])
    rewritten = [row for row, value in enumerate(values) if not _is_plain(value, kinds[row])]

    if rewritten:
        records = to_records(events.drop_columns(["value", "headers"]).take(rewritten))
        for row, record in zip(rewritten, records, strict=True):
            values[row] = msgspec.json.encode(record)
    return pa.array(values, pa.binary()).cast(pa.string())


def _is_plain(value: bytes, kind: Kind) -> bool:
    """Return whether only standard fields of a record have text, and workers ignore none of it."""
    try:
        fields = _decode_flat(value)
    except ValueError:
        return False
    if any(type(fields[name]) not in _NUMBER_TYPES for name in fields.keys() - _STANDARD_NAMES[kind]):
        return False

    ignored: list[OddField] = []
    for name in fields.keys() & LENIENT_READERS.keys():
        LENIENT_READERS[name](fields[name], ignored)
    return not ignored


def to_records(events: pa.Table) -> list[dict[str, Any]]:
    """Return for each event the fields of a record that decodes to it. By column is three times as fast as by row."""
    records = _to_dicts(events["values"])
    times = np.datetime_as_string(events["event_time"].to_numpy(), "us", "UTC")
    cells_by_name: dict[str, list[Any]] = {"timestamp": times.tolist()}
    for name, column in _COLUMNS.items():
        if column in events.column_names and events[column].null_count < len(events):
            cells_by_name[name] = _to_json_cells(events[column], column)

    for name, cells in cells_by_name.items():
        for record, cell in zip(records, cells, strict=True):
            if cell is not None:
                record[name] = cell
    return records


def _to_json_cells(cells: pa.ChunkedArray, column: str) -> list[Any]:
    if column == "attributes":
        return [attributes or None for attributes in _to_dicts(cells)]
    if column in {"settings", "listed_calls"}:
        return [text and msgspec.Raw(text) for text in _to_list(cells)]
    return _to_list(cells)


def _to_dicts(maps: pa.ChunkedArray) -> list[dict[str, Any]]:
    dicts: list[dict[str, Any]] = [{} for _ in range(len(maps))]
    names, items, rows = map_entries(maps)
    for row, name, item in zip(rows.tolist(), _to_list(names), _to_list(items), strict=True):
        dicts[row][name] = item
    return dicts


def _to_list(cells: pa.Array | pa.ChunkedArray) -> list[Any]:
    plain = cells.cast(plain_type(cells.type))
    as_list: list[Any] = (
        plain.to_pylist() if pa.types.is_list(plain.type) else plain.to_numpy(zero_copy_only=False).tolist()
    )
    return as_list
