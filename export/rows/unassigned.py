"""Reads requests without a variation. Each is one outcome, which stands for an exposure and its call outcome. Pure."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.events import ANONYMOUS_UNIT_PREFIX, UNASSIGNED_EVENT
from contracts.flags import ROUTE_DIMENSIONS
from sinks.formats.anonymous_units import find_anonymous
from sinks.formats.arrays import (
    Booleans,
    DictionaryColumn,
    Integers,
    list_offsets,
    map_entries,
    map_lookup,
    number_lookup,
)
from unit_metrics.kernel.arrays import find_hashes, hash_texts, is_set

ROUTE_ATTRIBUTES: Final = {**ROUTE_DIMENSIONS, "settings": "settings", "error_type": "errorType"}
"""The attribute that has each of these columns of an exposure, because outcomes store no other text."""

_ENDING_FIELDS: Final = {"failed": "failed", "cancelled": "cancelled", "fallback_used": "fallbackUsed"}


def find_unassigned(rows: pa.Table | pa.RecordBatch) -> Booleans:
    """Return which events are requests without a variation."""
    has_name = DictionaryColumn.encode(rows["event"]).where(lambda name: name == UNASSIGNED_EVENT)
    is_outcome = DictionaryColumn.encode(rows["kind"]).where(lambda kind: kind == "outcome")
    return has_name & is_outcome & is_set(rows["flag_key"].is_null())


def with_exposure_columns(rows: pa.Table) -> pa.Table:
    """Return events in which these requests have their route and their ending in the same columns as exposures."""
    is_unassigned = find_unassigned(rows)
    if not is_unassigned.any():
        return rows

    stated = {column: map_lookup(rows["attributes"], name) for column, name in ROUTE_ATTRIBUTES.items()}
    stated |= {column: pc.greater(number_lookup(rows["values"], name), 0) for column, name in _ENDING_FIELDS.items()}
    columns = {name: rows[name] for name in rows.column_names}
    for name, values in stated.items():
        merged = pc.if_else(is_unassigned, values, rows[name].cast(values.type))
        columns[name] = merged.cast(rows[name].type)

    names, texts, row = map_entries(rows["attributes"])
    is_kept = ~(is_unassigned[row] & is_route_attribute(names))
    offsets = list_offsets(row[is_kept], len(rows))
    attributes = pa.MapArray.from_arrays(offsets, names.filter(is_kept), texts.filter(is_kept))
    return pa.table(columns | {"attributes": attributes.cast(rows["attributes"].type)})


def is_route_attribute(names: pa.Array) -> Booleans:
    return DictionaryColumn.encode(names).where({*ROUTE_ATTRIBUTES.values()}.__contains__)


def known_units(rows: pa.Table) -> pa.ChunkedArray:
    """Return the column `unit_id`, with null for the requests that have no user."""
    return pc.if_else(_is_anonymous(rows), None, rows["unit_id"])


def hash_anonymous_units(request_ids: pa.ChunkedArray | pa.Array) -> Integers:
    """Return a hash of the unit ID that each request has if its service names no user."""
    return hash_texts(pc.binary_join_element_wise(ANONYMOUS_UNIT_PREFIX, request_ids.cast(pa.string()), ""))


@dataclass(frozen=True)
class UnitAliases:
    """Lets a request without a user meet its bills, which may name the user.

    For example, a service records the request `r1` with the unit `request:r1`, and its gateway bills `r1` to Ada. The
    request is then paired among Ada's calls.
    """

    anonymous: Integers
    named: Integers
    """The hashes of units, in pairs."""

    @classmethod
    def of(cls, pieces: Iterable[pa.Table], call_events: Collection[str]) -> Self:
        """Find the pairs among some events, given the names of the outcomes without a flag that describe calls."""
        anonymous = [np.empty(0, np.int64)]
        pairs = [np.empty((2, 0), np.int64)]
        for events in pieces:
            is_call = DictionaryColumn.encode(events["event"]).where(call_events.__contains__)
            calls = events.filter(is_call & is_set(events["flag_key"].is_null()))
            is_anonymous = is_set(_is_anonymous(calls))
            units = hash_texts(calls["unit_id"])
            anonymous.append(units[is_anonymous])
            pairs.append(np.stack([hash_anonymous_units(calls["user_request_id"]), units])[:, ~is_anonymous])

        aliases, named = np.concatenate(pairs, axis=1)
        rows = np.flatnonzero(np.isin(aliases, np.concatenate(anonymous)))
        rows = rows[np.argsort(named[rows])]  # if several units name a request, the order of the events must not decide
        return cls(aliases[rows], named[rows])

    def resolve(self, units: Integers) -> Integers:
        """Return the hashes of units, with the named unit in place of each anonymous unit that has one."""
        if not len(self.anonymous):
            return units
        rows = find_hashes(units, self.anonymous)
        return np.where(rows >= 0, self.named[rows], units)


def _is_anonymous(rows: pa.Table) -> pa.ChunkedArray:
    return pc.and_(rows["flag_key"].is_null(), find_anonymous(rows["unit_id"]))
