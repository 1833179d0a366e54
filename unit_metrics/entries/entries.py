"""Entries as arrays: units at their first exposure in a scope, with their calls and metrics. Only tasks hold them.

A unit enters at its first exposure, regardless of the fact windows that the join has formed. It stays in that
variation (intention to treat), and keeps the events of every variation it was exposed to.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.metrics.windows import MetricWindow
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, Rows
from unit_metrics.entries.packed_columns import PackedColumn, count_rows, pack, unpack
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.rows.entry_query import EntryQuery

ENTRIES_PER_BLOCK: Final = 200_000
"""A block of this size takes about 15 MB. Smaller blocks take longer to summarise."""

Percentages = npt.NDArray[np.uint8]


@dataclass(frozen=True, slots=True)
class EntryLayout:
    """What the columns of entries mean."""

    query: EntryQuery
    variations: Sequence[str]
    """The names of all variations. The columns `variation` and `last_variation` hold indexes into this list."""
    metric_columns: Mapping[str, str]
    """The column of each metric, such as `m0`."""


@dataclass(frozen=True, slots=True)
class EntryTable:
    """A block of entries. `call_counts` and `measuring` define the columns.

    Each variation has first the entries of the first scope, then all others, both in order of time. Most statistics are
    of the first scope, whose rows are then consecutive.
    """

    layout: EntryLayout
    columns: Mapping[str, PackedColumn]
    members: Mapping[tuple[str, str], Rows]
    """The rows of each variation and scope, in order of time. A recount is listed only if it changes any entry."""

    @classmethod
    def of(cls, unordered: pa.Table, layout: EntryLayout) -> Self:
        """Sort entries, and convert their columns."""
        variation, scopes, entered_at = (unordered[name].to_numpy() for name in ("variation", "scopes", "entered_at"))
        by_time = np.argsort(entered_at)
        order = by_time[np.lexsort((scopes[by_time] & 1 == 0, variation[by_time]))]
        row_of_entry = np.empty(len(order), np.int32)
        row_of_entry[order] = np.arange(len(order))

        bits = layout.query.scope_bits
        for scope, counted_scope in layout.query.recounts.items():
            if not ((scopes >> bits[scope] ^ scopes >> bits[counted_scope]) & 1).any():
                del bits[scope]

        members = {}
        for number, name in enumerate(layout.variations):
            entries = by_time[variation[by_time] == number]
            for scope, bit in bits.items():
                members[name, scope] = _slice_if_consecutive(row_of_entry[entries[scopes[entries] & 1 << bit > 0]])
        return cls(layout, {name: pack(unordered[name], order) for name in unordered.column_names}, members)

    def attribute_values(self, name: str) -> Sequence[str | None]:
        """Return the distinct values of an attribute in this block."""
        number = self.layout.query.in_column_order.attributes.index(name)
        column: DictionaryColumn = unpack(self.columns[f"attribute_{number}"], slice(0, 0))
        return column.values

    def group(self, variation: str, scope: str) -> UnitGroup:
        """Return the units that entered a scope in a variation."""
        if (variation, scope) not in self.members:  # a recount that changes nothing
            scope = self.layout.query.recounts[scope]
        rows = self.members[variation, scope]
        return UnitGroup(self, variation, rows if isinstance(rows, slice) else rows.astype(np.int64))


@dataclass(frozen=True, slots=True)
class UnitGroup:
    """The units of one variation and scope within a block, in order of entry. `group["requests"]` returns a column."""

    entries: EntryTable
    variation: str
    rows: Rows
    _columns: dict[str, Any] = field(default_factory=dict)

    def __len__(self) -> int:
        return count_rows(self.rows)

    def __getitem__(self, column: str) -> Any:  # noqa: ANN401 - the type depends on the column
        if column not in self._columns:
            self._columns[column] = unpack(self.entries.columns[column], self.rows)
        return self._columns[column]

    @property
    def entered_at(self) -> Integers:
        times: Integers = self["entered_at"]
        return times

    def rows_in(self, span: TimeSpan) -> slice:
        """Return the units that entered in a span."""
        return slice(*self.entered_at.searchsorted(span).tolist())

    def entered_outside(self, spans: Iterable[TimeSpan]) -> Booleans:
        """Return which units entered in none of the spans."""
        is_outside = np.ones(len(self), bool)
        for span in spans:
            is_outside[self.rows_in(span)] = False
        return is_outside

    def window_lengths(self, window: MetricWindow) -> Integers:
        """Return for how long after its entry each unit's events count."""
        return np.clip(self._query.grows_until - self.entered_at, window.minimum, window.maximum)

    def attribute(self, name: str) -> DictionaryColumn:
        """Return an attribute at entry."""
        values: DictionaryColumn = self[f"attribute_{self._query.attributes.index(name)}"]
        return values

    def id_hashes(self, name: str) -> npt.NDArray[np.uint64]:
        """Return the hash of an ID attribute at entry; 0 for a unit without the attribute."""
        hashes: npt.NDArray[np.uint64] = self[f"id_{self._query.ids.index(name)}"]
        return hashes

    def ever_has_id(self, name: str) -> Booleans:
        """Return which units have an ID attribute in any exposure, for example after they have signed up."""
        has_id: Booleans = self[f"has_id_{self._query.ids.index(name)}"]
        return has_id

    def is_in(self, segment: str) -> Booleans:
        """Return which units were in a segment at entry."""
        is_member: Booleans = self["segment_bits"] & (1 << self._query.segments.index(segment)) > 0
        return is_member

    def was_last_in(self, variation: str) -> Booleans:
        """Return which units had a variation in their last call of the compared phase."""
        is_last: Booleans = self["last_variation"] == self.entries.layout.variations.index(variation)
        return is_last

    def metric_column(self, metric: str, part: str = "") -> Any:  # noqa: ANN401 - the type depends on the column
        """Return a metric's value, or another of its parts, such as `_size`; None if the metric has no such part."""
        column = self.entries.layout.metric_columns[metric] + part
        return self[column] if column in self.entries.columns else None

    def answers(self, window: MetricWindow, *, per_step: bool = False) -> npt.NDArray[np.uint8]:
        """Return how many of each unit's requests or steps in a metric window were answered, up to `MAX_COUNT`."""
        counts: npt.NDArray[np.uint8] = self[f"steps_{window}" if per_step else f"answers_{window}"]
        return counts

    def route_percentages(self, variation: str, window: MetricWindow, *, without_drift: bool = False) -> Percentages:
        """Return the percentage of each unit's requests in a metric window that ran a variation's route."""
        name = "kept" if without_drift else "ran"
        percentages: Percentages = self[f"{name}_{self._query.variations.index(variation)}_{window}"]
        return percentages

    @property
    def _query(self) -> EntryQuery:
        return self.entries.layout.query.in_column_order


def into_blocks(chunks: Iterable[pa.Table], layout: EntryLayout) -> Iterator[EntryTable]:
    """Combine the entries of consecutive chunks into blocks of about `ENTRIES_PER_BLOCK`."""
    pending: list[pa.Table] = []
    for chunk in chunks:
        if sum(map(len, pending)) >= ENTRIES_PER_BLOCK:
            yield EntryTable.of(pa.concat_tables(pending, promote_options="default"), layout)
            pending.clear()
        pending.append(_encode_attributes(chunk))
    yield EntryTable.of(pa.concat_tables(pending, promote_options="default"), layout)


def _encode_attributes(entries: pa.Table) -> pa.Table:
    columns = zip(entries.column_names, entries.columns, strict=True)
    return pa.table(
        {name: column.dictionary_encode() if name.startswith("attribute_") else column for name, column in columns}
    )


def _slice_if_consecutive(rows: Integers) -> Rows:
    first = int(rows[0]) if len(rows) else 0
    return slice(first, first + len(rows)) if (np.diff(rows) == 1).all() else rows
