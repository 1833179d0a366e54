"""Entries as arrays: units at their first exposure in a scope, with their calls and metrics. Only tasks hold them.

A unit enters at its first exposure, regardless of the metric windows that the join has formed. It stays in that
variation (intention to treat), and keeps the events of every variation it was exposed to.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.windows import MetricWindow
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.population.entry_query import EntryQuery
from unit_metrics.population.traffic import TimeSpan

ENTRIES_PER_BLOCK: Final = 200_000
"""A block of this size takes about 30 MB. Smaller blocks take longer to summarise."""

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
class _Constant:
    """A column in which all rows are equal. This is common, because most kinds of incident never occur."""

    value: np.generic


@dataclass(frozen=True, slots=True)
class EntryTable:
    """A block of entries. `call_counts` and `measuring` define the columns.

    Each variation has first the entries of the first scope, then all others, both in order of time. Most statistics are
    of the first scope, whose columns can then be used without copying them.
    """

    layout: EntryLayout
    columns: Mapping[str, Any]
    """Texts are dictionary-encoded, and lists and IDs are Arrow arrays.

    The rest are NumPy arrays, with NaN for no value.
    """
    variation_rows: Mapping[str, slice]

    @classmethod
    def of(cls, unordered: pa.Table, layout: EntryLayout) -> Self:
        """Sort entries, and convert their columns."""
        variation = unordered["variation"].to_numpy()
        is_of_other_scope = unordered["scopes"].to_numpy() & 1 == 0
        order = np.lexsort((unordered["entered_at"].to_numpy(), is_of_other_scope, variation))
        limits = np.searchsorted(variation[order], np.arange(len(layout.variations) + 1)).tolist()
        rows = {name: slice(*bounds) for name, bounds in zip(layout.variations, pairwise(limits), strict=True)}

        columns = {name: _sort_column(unordered[name], order) for name in unordered.column_names}
        return cls(layout, columns, rows)

    def attribute_values(self, name: str) -> Sequence[str | None]:
        """Return the distinct values of an attribute in this block."""
        column: DictionaryColumn = self.columns[f"attribute_{self.layout.query.attributes.index(name)}"]
        return column.values

    def group(self, variation: str, scope: str) -> "UnitGroup":
        """Return the units that entered a scope in a variation."""
        bit = 1 << [*self.layout.query.scopes].index(scope)
        rows = self.variation_rows[variation]
        scopes = _take(self.columns["scopes"], rows)
        is_member = scopes & bit > 0
        if np.array_equal(is_member, scopes & 1 > 0):  # the same units as in the first scope
            return UnitGroup(self, variation, slice(rows.start, rows.start + int(np.count_nonzero(is_member))))

        members = rows.start + np.flatnonzero(is_member)
        by_time = np.argsort(_take(self.columns["entered_at"], members), kind="stable")  # merges two sorted runs
        return UnitGroup(self, variation, members[by_time])


@dataclass(frozen=True, slots=True)
class UnitGroup:
    """The units of one variation and scope within a block, in order of entry. `group["calls"]` returns a column."""

    entries: EntryTable
    variation: str
    rows: Integers | slice
    _columns: dict[str, Any] = field(default_factory=dict)

    def __len__(self) -> int:
        return _count(self.rows)

    def __getitem__(self, column: str) -> Any:  # noqa: ANN401 - the type depends on the column
        if column not in self._columns:
            self._columns[column] = _take(self.entries.columns[column], self.rows)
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

    def attribute(self, name: str) -> DictionaryColumn:
        """Return an attribute at entry."""
        values: DictionaryColumn = self[f"attribute_{self._query.attributes.index(name)}"]
        return values

    def id_hashes(self, name: str) -> npt.NDArray[np.uint64]:
        """Return the hash of an ID attribute at entry; 0 for a unit without the attribute."""
        hashes: npt.NDArray[np.uint64] = self[f"id_{self._query.ids.index(name)}"]
        return hashes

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

    def route_percentages(self, variation: str, window: MetricWindow) -> Percentages:
        """Return the percentage of each unit's calls in a metric window that ran a variation's route."""
        percentages: Percentages = self[f"ran_{self._query.variations.index(variation)}_{window}"]
        return percentages

    @property
    def _query(self) -> EntryQuery:
        return self.entries.layout.query


def into_blocks(chunks: Iterable[pa.Table], layout: EntryLayout) -> Iterator[EntryTable]:
    """Combine the entries of consecutive chunks into blocks of about `ENTRIES_PER_BLOCK`."""
    pending: list[pa.Table] = []
    for chunk in chunks:
        if sum(map(len, pending)) >= ENTRIES_PER_BLOCK:
            yield EntryTable.of(pa.concat_tables(pending), layout)
            pending.clear()
        pending.append(_encode_attributes(chunk))
    yield EntryTable.of(pa.concat_tables(pending), layout)


def _encode_attributes(entries: pa.Table) -> pa.Table:
    columns = zip(entries.column_names, entries.columns, strict=True)
    return pa.table(
        {name: column.dictionary_encode() if name.startswith("attribute_") else column for name, column in columns}
    )


def _sort_column(column: pa.ChunkedArray, order: Integers) -> Any:  # noqa: ANN401 - the type depends on the column
    if pa.types.is_dictionary(column.type):
        coded = DictionaryColumn.encode(column)
        return DictionaryColumn(coded.codes.astype(np.min_scalar_type(len(coded.values)))[order], coded.values)
    if pa.types.is_list(column.type) or pa.types.is_string(column.type):
        return column.combine_chunks().take(order)

    numbers = column.to_numpy()
    is_constant = len(numbers) and numbers.min() == numbers.max()
    return _Constant(numbers[0]) if is_constant else numbers[order]


def _take(column: Any, rows: Integers | slice) -> Any:  # noqa: ANN401 - the type depends on the column
    if isinstance(column, _Constant):
        return np.full(_count(rows), column.value)
    if isinstance(column, DictionaryColumn):
        return column.take(rows)
    return column[rows] if isinstance(rows, slice) else column.take(rows)


def _count(rows: Integers | slice) -> int:
    return rows.stop - rows.start if isinstance(rows, slice) else len(rows)
