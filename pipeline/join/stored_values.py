"""The JSON that the table `unjoined` keeps of a record, so that the record can be replayed from the lake.

A record may have texts that workers ignore, such as a user's comment, and the lake must not keep those. So only a
record of standard fields and numbers is kept as it was sent. Any other record is written anew from its columns.
"""

import json
from typing import Any, Final

import msgspec
import pyarrow as pa

from contracts.events import MODELS
from contracts.records import strip_registry_framing
from contracts.times import format_time
from contracts.wire.columns import Kind

_decode_flat: Final = msgspec.json.Decoder(dict[str, str | float | bool | list[str] | dict[str, str] | None]).decode
_NUMBER_TYPES: Final = frozenset({float, bool, type(None)})
_STANDARD_NAMES: Final = {
    kind: {str(field.alias): column for column, field in model.model_fields.items()} for kind, model in MODELS.items()
}
"""For each kind of event: the names of its standard fields in JSON, each with the name of its column."""


def values_without_ignored_text(events: pa.Table) -> pa.Array:
    """Return the column `value` of `unjoined` for decoded events."""
    values = [strip_registry_framing(value) or value for value in events["value"].to_pylist()]
    kinds = events["kind"].cast(pa.string()).to_pylist()
    rewritten = [row for row, value in enumerate(values) if not _is_plain(value, kinds[row])]

    if rewritten:
        decoded = events.drop_columns(["value", "headers"]).take(rewritten)
        times = decoded["event_time"].cast(pa.int64()).to_pylist()
        for row, event, time in zip(rewritten, decoded.drop_columns("event_time").to_pylist(), times, strict=True):
            values[row] = _encode(event, time)
    return pa.array(values, pa.binary()).cast(pa.string())


def _is_plain(value: bytes, kind: Kind) -> bool:
    """Return whether only standard fields of a record have text."""
    try:
        fields = _decode_flat(value)
    except ValueError:
        return False
    return all(type(fields[name]) in _NUMBER_TYPES for name in fields.keys() - _STANDARD_NAMES[kind].keys())


def _encode(event: dict[str, Any], time: int) -> bytes:
    """Return a record that decodes to this row."""
    event["timestamp"] = format_time(time, "microseconds")
    event["attributes"] = dict(event["attributes"]) if event["attributes"] else None
    event["settings"] = json.loads(event["settings"]) if event["settings"] else None
    names = _STANDARD_NAMES[event["kind"]]
    standard = {name: event[column] for name, column in names.items() if event.get(column) is not None}
    return msgspec.json.encode(dict(event["values"] or ()) | standard)
