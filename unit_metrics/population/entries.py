"""Reads entries: units at their first exposure in a scope, with their calls and metrics, as arrays.

A unit enters at its first exposure, regardless of the metric windows that the join has formed. It stays in that
variation (intention to treat), and keeps the events of every variation it was exposed to.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, Final, Self

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.windows import MetricWindow
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from unit_metrics.population.entry_query import EntryQuery, EntryReader
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.progress import Progress, no_progress
from unit_metrics.population.threads import map_in_threads
from unit_metrics.population.traffic import TimeSpan

_MIN_ENTRIES_TO_RELEASE: Final = 1_000_000  # entries, which take about 200 MB

Percentages = npt.NDArray[np.uint8]


@dataclass(frozen=True)
class EntryTable:
    """Columns with one row per entry, ordered by variation and time. `call_counts` and `measuring` define them."""

    query: EntryQuery
    columns: Mapping[str, Any]
    """Texts are dictionary-encoded, and lists and IDs are Arrow arrays.

    The rest are NumPy arrays, with NaN for no value.
    """
    variations: Mapping[str, slice]
    """The rows of each variation."""
    metric_columns: Mapping[str, str]

    @classmethod
    def read(
        cls,
        connection: duckdb.DuckDBPyConnection,
        history: ExperimentHistory,
        query: EntryQuery,
        progress: Progress = no_progress,
    ) -> Self:
        reader = EntryReader(connection, history, query, progress)
        unordered = _collect_columns(reader.read())
        _release_memory(pa.system_memory_pool(), len(unordered["entered_at"]))  # also what DuckDB has freed

        variation = DictionaryColumn(unordered.pop("variation").to_numpy(), reader.variations)
        order, variations = _find_order(variation, unordered["entered_at"].to_numpy())
        names = {column.metric.name: column.name for column in reader.columns}
        return cls(query, _sort_columns(unordered, order), variations, names)

    def group(self, variation: str, scope: str) -> "UnitGroup":
        """Return the units that entered a scope in a variation."""
        bit = 1 << [*self.query.scopes].index(scope)
        rows = self.variations.get(variation, slice(0, 0))
        is_member = (self.columns["scopes"][rows] & bit) > 0

        count = int(np.count_nonzero(is_member))
        first = int(is_member.argmax()) if count else 0
        if is_member[first : first + count].all():  # a slice copies nothing
            return UnitGroup(self, slice(rows.start + first, rows.start + first + count))
        return UnitGroup(self, (rows.start + np.flatnonzero(is_member)).astype(np.int32))


@dataclass(frozen=True)
class UnitGroup:
    """The units of one variation in one scope, in order of entry."""

    entries: EntryTable
    rows: Integers | slice

    def __len__(self) -> int:
        return self.rows.stop - self.rows.start if isinstance(self.rows, slice) else len(self.rows)

    def __getitem__(self, column: str) -> Any:  # noqa: ANN401 - the type depends on the column
        return _take(self.entries.columns[column], self.rows)

    @cached_property
    def entered_at(self) -> Integers:
        times: Integers = self["entered_at"]
        return times

    def rows_in(self, span: TimeSpan) -> slice:
        """Return the units that entered in a span."""
        return slice(*np.searchsorted(self.entered_at, span))

    def attribute(self, name: str) -> DictionaryColumn:
        """Return an attribute at entry."""
        values: DictionaryColumn = self[f"attribute_{self.entries.query.attributes.index(name)}"]
        return values

    def id_hashes(self, name: str) -> npt.NDArray[np.uint64]:
        """Return the hash of an ID attribute at entry; 0 for a unit without the attribute."""
        hashes: npt.NDArray[np.uint64] = self[f"id_{self.entries.query.ids.index(name)}"]
        return hashes

    def is_in(self, segment: str) -> Booleans:
        """Return which units were in a segment at entry."""
        is_member: Booleans = self["segment_bits"] & (1 << self.entries.query.segments.index(segment)) > 0
        return is_member

    def was_last_in(self, variation: str) -> Booleans:
        """Return which units had a variation in their last call of the compared phase."""
        is_last: Booleans = self["last_variation"] == [*self.entries.variations].index(variation)
        return is_last

    def metric_column(self, metric: str, part: str = "") -> Any:  # noqa: ANN401 - the type depends on the column
        """Return a metric's value, or another of its parts, such as `_size`; None if the metric has no such part."""
        column = self.entries.metric_columns[metric] + part
        return self[column] if column in self.entries.columns else None

    def answers(self, window: MetricWindow, *, per_step: bool = False) -> npt.NDArray[np.uint8]:
        """Return how many of each unit's requests or steps in a metric window were answered, up to `MAX_COUNT`."""
        counts: npt.NDArray[np.uint8] = self[f"steps_{window}" if per_step else f"answers_{window}"]
        return counts

    def route_percentages(self, variation: str, window: MetricWindow) -> Percentages:
        """Return the percentage of each unit's calls in a metric window that ran a variation's route."""
        percentages: Percentages = self[f"ran_{self.entries.query.variations.index(variation)}_{window}"]
        return percentages


def _collect_columns(slices: Iterable[pa.Table]) -> dict[str, pa.ChunkedArray]:
    """Return the columns of all slices. Attributes are dictionary-encoded at once, which saves most of the memory."""
    chunks: dict[str, list[pa.Array]] = {}
    for table in slices:
        for name, column in zip(table.column_names, table.columns, strict=True):
            array = pa.concat_arrays([pa.array([], column.type), *column.chunks])  # DuckDB's buffers are oversized
            chunks.setdefault(name, []).append(array.dictionary_encode() if name.startswith("attribute_") else array)
    return {name: pa.chunked_array(parts) for name, parts in chunks.items()}


def _find_order(variation: DictionaryColumn, entered_at: Integers) -> tuple[Integers, dict[str, slice]]:
    """Return the rows in order of variation and time, and where each variation is in that order."""

    def rows_by_time(code: int) -> Integers:
        rows = np.flatnonzero(variation.codes == code)
        return rows[np.argsort(entered_at[rows], kind="stable")]

    parts = map_in_threads(rows_by_time, range(len(variation.values)), rows=len(entered_at))
    limits = pairwise(accumulate(map(len, parts), initial=0))
    rows_by_variation = {name: slice(*bounds) for name, bounds in zip(variation.values, limits, strict=True)}
    return np.concatenate([np.zeros(0, np.int64), *parts]), rows_by_variation


def _sort_columns(unordered: dict[str, pa.ChunkedArray], order: Integers) -> dict[str, Any]:
    """Sort the columns. Each column is removed from `unordered` when it is sorted, to save memory."""

    def sort(name: str) -> Any:  # noqa: ANN401 - the type depends on the column
        column = _as_array(unordered.pop(name))
        if isinstance(column, np.ndarray) and len(column) and column.min() == column.max():
            # Store a constant column as a single value. This is common, because most kinds of incident never occur.
            return np.broadcast_to(column[:1].copy(), len(column))
        column = _take(column, order)
        _release_memory(pa.default_memory_pool(), len(order))
        return column

    names = [*unordered]
    return dict(zip(names, map_in_threads(sort, names, rows=len(order)), strict=True))


def _release_memory(pool: pa.MemoryPool, entries: int) -> None:
    """Return free memory to the system, but only for many entries, because allocating it again takes time."""
    if entries > _MIN_ENTRIES_TO_RELEASE:
        pool.release_unused()


def _as_array(column: pa.ChunkedArray) -> Any:  # noqa: ANN401 - the type depends on the column
    if pa.types.is_dictionary(column.type):
        coded = DictionaryColumn.encode(column)
        return DictionaryColumn(coded.codes.astype(np.min_scalar_type(len(coded.values))), coded.values)
    if pa.types.is_list(column.type) or pa.types.is_string(column.type):
        return column.combine_chunks()
    return column.to_numpy()


def _take(column: Any, rows: Integers | slice) -> Any:  # noqa: ANN401 - the type depends on the column
    if isinstance(column, DictionaryColumn):
        return column.take(rows)
    if isinstance(column, pa.Array) and not isinstance(rows, slice):
        return column.take(pa.array(rows))
    return column[rows]
