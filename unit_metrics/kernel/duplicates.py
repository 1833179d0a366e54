"""Defines which rows are copies of one event, and which copy counts. The join and all readers use this module.

**Copies** have the same flag, unit, kind, name and ID. So all events of a request may share one ID, if their names
differ. Without an ID, copies have the same time and checksum.

**The copy that counts** has the highest version, and then the earliest time, the lowest checksum and the lowest offset.
Among equal versions without a flag, the last one published counts, since a database row can change twice in 1 ms.

This module has the rule for arrays and as SQL. `tests/one_meaning/test_identity.py` compares both on generated events.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.durations import Duration
from contracts.wire.markers import VERSION_MARKER
from sinks.formats.arrays import Booleans, Integers, equals_neighbour, map_entries, take_rows, to_microseconds
from unit_metrics.kernel.arrays import NEVER, hash_rows, hash_texts, is_set

_NAME_COLUMNS: Final = ("kind", "event", "guardrail")
COPY_COLUMNS: Final = frozenset({*_NAME_COLUMNS, "event_id", "event_time", "checksum"})
"""The columns that `hash_copies` needs."""

_NAMES_SQL: Final = ", ".join(_NAME_COLUMNS)
COPY_KEY_SQL: Final = f"if(event_id IS NULL, hash(kind, event_time, checksum), hash({_NAMES_SQL}, event_id))"
CONTENT_KEY_SQL: Final = f'hash({_NAMES_SQL}, event_time, "values", attributes)'
"""Replaces `COPY_KEY_SQL` for an event that has neither an ID nor a checksum."""

_ORDER_SQL: Final = '{} DESC NULLS LAST, event_time, checksum, generation, "offset"'
COPY_ORDER_SQL: Final = _ORDER_SQL.format(f"""source.value_of("values", '{VERSION_MARKER}')""")
UNIT_EVENT_ORDER_SQL: Final = _ORDER_SQL.format(f"""("values")['{VERSION_MARKER}']""")
"""The same order for `unit_events`, whose `values` are maps instead of lists."""

_PARTITION_MIXER: Final = 0x9E3779B1
_OFFSET_MIXER: Final = 0x85EBCA77  # odd, so that different offsets keep different products
PLAIN_CHECKSUM_SQL: Final = f"""xor(
    checksum::BIGINT & {2**32 - 1},
    ((partition::HUGEINT + 1) * {_PARTITION_MIXER} + ("offset"::HUGEINT + 1) * {_OFFSET_MIXER}) & {2**32 - 1}
)"""
"""Removes `hash_positions` from a checksum, so that equal records get equal values, unless a worker has copied them."""

_OFFSET_BITS: Final = 48
"""More bits than any offset has."""

HashTexts = Callable[[pa.Array], npt.NDArray[np.integer]]
"""Returns 64 bits for each text, and 0 for null."""


class Copies(NamedTuple):
    """Events that may have copies. Columns have an element for each event."""

    event: npt.NDArray[np.integer]
    """A hash of the event's flag and unit, and of `hash_copies`."""
    version: Integers
    """From `rank_versions`."""
    time: Integers
    checksum: npt.NDArray[np.integer]
    position: Integers
    """From `read_positions`. Events with a flag need none, since equal checksums mean equal records."""
    has_flag: Booleans

    @classmethod
    def without_versions(
        cls, event: npt.NDArray[np.integer], time: Integers, checksum: npt.NDArray[np.integer]
    ) -> Self:
        """Return the columns for events with a flag that nothing corrects, such as exposures."""
        zeros = np.zeros(len(time), np.int64)
        return cls(event, version=zeros, time=time, checksum=checksum, position=zeros, has_flag=zeros == 0)

    def at(self, rows: Integers) -> Self:
        return type(self)(*(take_rows(column, rows) for column in self))

    def find_duplicates(self, within: Duration | Integers = NEVER) -> Booleans:
        """Mark every copy except the copy that counts.

        An ID may be used again: two consecutive copies that are at least `within` µs apart are separate events.
        """
        rows = self.sort(find_repeated(self.event))
        earlier = rows[:-1]
        later = rows[1:]
        is_near = np.abs(self.time[later] - self.time[earlier]) < np.broadcast_to(within, len(self.time))[earlier]

        is_duplicate = np.zeros(len(self.time), bool)
        is_duplicate[later] = is_near & (self.event[later] == self.event[earlier])
        return is_duplicate

    def sort(self, rows: Integers) -> Integers:
        """Return some rows with the copies of each event together, beginning with the copy that counts."""
        event, version, time, checksum, position, has_flag = self.at(rows)
        last_change_first = -position * ((version > 0) & ~has_flag)
        return rows[np.lexsort([position, checksum, time, last_change_first, -version, event])]


def hash_copies(events: pa.Table | pa.RecordBatch, hash_ids: HashTexts = hash_texts) -> Integers:
    """Return a hash that a unit's copies of an event share, given the `COPY_COLUMNS`.

    An event without a flag has no checksum if it has a timestamp but no ID. Its `values` and `attributes` stand in.
    """
    ids = events["event_id"]
    kind, *names = (hash_texts(events[column]) for column in _NAME_COLUMNS)
    by_id = hash_rows(kind, *names, hash_ids(ids))
    if not ids.null_count:
        return by_id

    content = np.asarray(events["checksum"].fill_null(0), np.int64)
    if events["checksum"].null_count:
        maps = (_hash_maps(events[column]) for column in ("values", "attributes") if column in events.column_names)
        content = np.where(is_set(events["checksum"].is_valid()), content, hash_rows(*names, *maps))
    return np.where(is_set(ids.is_valid()), by_id, hash_rows(kind, to_microseconds(events["event_time"]), content))


def hash_positions(partition: Integers, offset: Integers) -> npt.NDArray[np.int32]:
    """Return the hash that is mixed into the checksum of an event without ID and timestamp. It is not 0 at offset 0."""
    return ((partition + 1) * _PARTITION_MIXER + (offset + 1) * _OFFSET_MIXER).astype(np.int32)


def read_positions(events: pa.Table | pa.RecordBatch) -> Integers:
    """Return numbers in the order in which a unit's events of one topic were published."""
    generation = np.asarray(events["generation"].fill_null(1), np.int64)
    return generation << _OFFSET_BITS | np.asarray(events["offset"].fill_null(0), np.int64)


def position_of(generation: int | None, offset: int) -> int:
    """Return `read_positions` for one record."""
    return (1 if generation is None else generation) << _OFFSET_BITS | offset


def rank_versions(versions: npt.NDArray[np.float64]) -> Integers:
    """Return positive integers in the order of the events' versions, and 0 for NaN, which means no version.

    A version may have a fraction, as a time in seconds does. The bits of non-negative doubles sort like their values.
    """
    bits = np.where(versions > 0, versions, 0.0).view(np.int64)
    return np.where(np.isnan(versions), 0, bits + 1)


def find_repeated(hashes: npt.NDArray[np.integer]) -> Integers:
    """Return the rows whose hash may equal another row's hash, in ascending order.

    Each row's number replaces the last bits of its hash, because `sort` takes a third of the time of `argsort`.
    """
    bits = len(hashes).bit_length()
    numbered = np.sort(hashes.view(np.uint64) >> bits << bits | np.arange(len(hashes), dtype=np.uint64))
    return np.sort(numbered[equals_neighbour(numbered >> bits)] & (1 << bits) - 1).astype(np.int64)


def _hash_maps(maps: pa.ChunkedArray | pa.Array) -> Integers:
    """Return a hash of each map that does not depend on the order of its keys."""
    keys, values, row = map_entries(maps)
    numbers = values.to_numpy() if pa.types.is_floating(values.type) else hash_texts(values)
    hashes = np.zeros(len(maps), np.int64)
    np.add.at(hashes, row, hash_rows(hash_texts(keys), numbers))
    return hashes
