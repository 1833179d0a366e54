"""Decoded events as Python values, and their conversion to the Arrow tables that the close reads."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from contracts.wire.columns import EVENT, plain_schema
from operations.audit import rows

SECOND: Final = 1_000_000
HOUR: Final = 3_600 * SECOND
EPOCH: Final = 1_780_272_000 * SECOND  # 2026-06-01T00:00:00Z, hour 0 of the generated streams


@dataclass(slots=True)
class Event(rows.AuditedEvent):
    """One valid record: all columns of `contracts.wire.columns.EVENT`, times in µs since the epoch."""

    record_time: int = EPOCH
    key: bytes | None = None
    headers: tuple[tuple[str, bytes | None], ...] = ()

    def __hash__(self) -> int:
        """Hash the record's position; the audit uses the steps of a request as keys."""
        return hash((self.topic, self.offset))

    def columns(self) -> dict[str, Any]:
        """Return the row in the form that pyarrow expects."""
        row = {name: getattr(self, name) for name in EVENT.names if not name.startswith("origin_")}
        row["attributes"] = None if self.attributes is None else list(self.attributes.items())
        row["segments"] = None if self.segments is None else list(self.segments)
        row["values"] = None if self.kind == "exposure" else list(self.values.items())
        row["headers"] = [{"key": name, "value": text} for name, text in self.headers]
        return row


def plain_table(events: Iterable[Event]) -> pa.Table:
    """Return the events in this order as plain strings, as in a segment."""
    return pa.Table.from_pylist([event.columns() for event in events], schema=plain_schema(EVENT))


def coded_table(events: Iterable[Event]) -> pa.Table:
    """Return the events in this order with dictionary codes, as from the decoder."""
    return plain_table(events).cast(EVENT)


def events_of(table: pa.Table) -> list[Event]:
    """Return the rows of a table of events, coded or plain."""
    table = table.cast(plain_schema(EVENT))
    for name in ("record_time", "event_time"):
        table = table.set_column(table.schema.get_field_index(name), name, pc.cast(table[name], pa.int64()))
    return [_event_of(row) for row in table.to_pylist()]


def _event_of(row: dict[str, Any]) -> Event:
    row["attributes"] = None if row["attributes"] is None else dict(row["attributes"])
    row["segments"] = None if row["segments"] is None else tuple(row["segments"])
    row["values"] = dict(row["values"] or ())
    row["headers"] = tuple((header["key"], header["value"]) for header in row["headers"] or ())
    return Event(**{name: cell for name, cell in row.items() if not name.startswith("origin_")})
