"""Tells equal events apart if they have neither an ID nor a timestamp.

Copies of an event without an ID have the same time and checksum. But three equal items of an order get the same
millisecond from their producer. So the checksum of an event without a timestamp also depends on the position at which
the event first arrived. A rerouted or replayed record has that position in a header, and so stays a copy.
"""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import pyarrow as pa

from contracts.dead_letters import CHECKSUM_HEADER, first_position
from contracts.records import Headers
from contracts.wire.columns import EVENT
from sinks.formats.arrays import Booleans
from unit_metrics.kernel.duplicates import hash_positions


def identify(
    events: pa.RecordBatch, partition: int, headers: Sequence[Headers], is_undated: Booleans
) -> pa.RecordBatch:
    """Return the events with their final checksums. `headers` and `is_undated` have an element for each event."""
    lacks_id = np.asarray(events["event_id"].is_null(), np.bool_)
    is_positioned = lacks_id & is_undated
    rows_with_headers = [row for row in np.flatnonzero(lacks_id).tolist() if headers[row]] if any(headers) else []
    if not rows_with_headers and not is_positioned.any():
        return events

    positions = np.stack([np.full(len(events), partition), events["offset"].to_numpy()], axis=1)
    checksums = events["checksum"].to_numpy().copy()
    for row in rows_with_headers:
        if (stated := _stated_checksum(headers[row])) is not None:
            checksums[row] = stated
            is_positioned[row] = False
        elif is_positioned[row] and (position := first_position(headers[row])):
            positions[row] = position[2:]

    checksums[is_positioned] ^= hash_positions(*positions[is_positioned].T)
    return _with_checksums(events, pa.array(checksums))


def without_plain_checksums(unit_events: pa.RecordBatch, is_undated: Booleans) -> pa.RecordBatch:
    """Remove the checksums of the events without a flag that have a timestamp but no ID.

    Such events are copies if their content is equal, whatever their bytes.
    """
    is_plain = ~is_undated & np.asarray(unit_events["event_id"].is_null(), np.bool_)
    return _with_checksums(unit_events, pa.array(unit_events["checksum"].to_numpy(), mask=is_plain))


def _with_checksums(events: pa.RecordBatch, checksums: pa.Array) -> pa.RecordBatch:
    return events.set_column(EVENT.get_field_index("checksum"), EVENT.field("checksum"), checksums)


def _stated_checksum(headers: Headers) -> int | None:
    for name, value in headers:
        if name == CHECKSUM_HEADER:
            with suppress(ValueError, OverflowError):
                return int(np.int32(int(value or b"")))
    return None
