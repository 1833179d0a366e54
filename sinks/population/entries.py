"""Reads entries: units at their first exposure in a scope, with their calls and metrics, as arrays.

A unit enters at its first exposure, whichever metric window of the join that belongs to. It stays in that variation
(intention to treat), and keeps the events of every variation it was exposed to.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from typing import Any, Final, Self

import duckdb
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from contracts.flags import Contract, Metric, unit_kind
from sinks.formats.arrays import Booleans, Coded, Integers
from sinks.population.history import History
from sinks.population.routes import drift_condition, route_tests
from sinks.population.threads import map_in_threads
from sinks.population.traffic import ALWAYS, Span
from sinks.query.metrics import EventName, Source, sources_of
from sinks.query.templates import render

Percentages = npt.NDArray[np.uint8]

_BATCH: Final = 500_000


@dataclass(frozen=True, slots=True)
class NamedSegments:
    """Which of the `segments` of exposures to read."""

    names: Sequence[str] = ()
    """At most eight."""
    one_in: int = 1
    """They are read for a sample of the units. Facts lack them, and a join of ten million takes 12 s and 800 MB."""


@dataclass(frozen=True, slots=True)
class EntryQuery:
    """Which entries to read."""

    scopes: Mapping[str, Sequence[Span]]
    """By name; at most eight. A unit has one entry in each scope in which it was exposed."""
    variations: Sequence[str]
    """Those that are compared."""
    unit: str | None = None
    """The attribute that names the unit, such as `customer_id`; None for the assigned unit."""
    attributes: Sequence[str] = ()
    segments: NamedSegments = NamedSegments()
    by_unit: Collection[EventName] = ()
    """The events that may name no flag."""
    events_since: int = 0
    """Earlier events were deleted; their facts stand in for them."""
    with_ids: bool = False
    only: str | None = None
    """The ID of an assigned unit, to read no others."""


@dataclass(frozen=True)
class Entries:
    """Columns with one row per entry, ordered by variation and time. `entries.sql` defines them."""

    query: EntryQuery
    columns: Mapping[str, Any]
    """Texts are `Coded`, lists and IDs are Arrow arrays, and all others NumPy arrays, with NaN for no value."""
    variations: Mapping[str, slice]
    """The rows of each."""
    metric_columns: Mapping[str, str]

    @classmethod
    def read(cls, connection: duckdb.DuckDBPyConnection, history: History, query: EntryQuery) -> Self:
        sources = _sources(history, query)
        # DuckDB cannot estimate the open events, and would build its hash tables from the larger side of a join.
        # It would also share scans of the same files, which then read the columns of all.
        connection.execute("SET disabled_optimizers = 'build_side_probe_side,common_subplan'")
        try:
            batches = connection.sql(_sql(history, query, sources)).to_arrow_reader(_BATCH)
            unordered = _collect(batches)
        finally:
            connection.execute("RESET disabled_optimizers")

        order, variations = _find_order(_as_array(unordered.pop("variation")), unordered["entered_at"].to_numpy())
        names = {column.metric.name: column.name for source in sources for column in source.columns}
        return cls(query, _in_order(unordered, order), variations, names)

    def group(self, variation: str, scope: str) -> "Group":
        """Return the units that entered a scope in a variation."""
        bit = 1 << [*self.query.scopes].index(scope)
        own = self.variations.get(variation, slice(0, 0))
        is_member = (self.columns["scopes"][own] & bit) > 0

        count = int(np.count_nonzero(is_member))
        first = int(is_member.argmax()) if count else 0
        if is_member[first : first + count].all():  # a slice copies nothing
            return Group(self, slice(own.start + first, own.start + first + count))
        return Group(self, (own.start + np.flatnonzero(is_member)).astype(np.int32))


@dataclass(frozen=True)
class Group:
    """The units of one variation in one scope, in order of entry."""

    entries: Entries
    rows: Integers | slice

    def __len__(self) -> int:
        return self.rows.stop - self.rows.start if isinstance(self.rows, slice) else len(self.rows)

    def __getitem__(self, column: str) -> Any:  # noqa: ANN401 - the type depends on the column
        return _take(self.entries.columns[column], self.rows)

    @cached_property
    def entered_at(self) -> Integers:
        times: Integers = self["entered_at"]
        return times

    def rows_in(self, span: Span) -> slice:
        """Return the units that entered in a span."""
        return slice(*np.searchsorted(self.entered_at, span))

    def attribute(self, name: str) -> Coded:
        """Return an attribute at entry."""
        values: Coded = self[f"attribute_{self.entries.query.attributes.index(name)}"]
        return values

    def is_in(self, segment: str) -> Booleans:
        """Return which units were in a segment at entry; only those with `is_sampled` can be."""
        bit = 1 << self.entries.query.segments.names.index(segment)
        is_member: Booleans = (self["segment_bits"] & bit > 0) & self["is_sampled"]
        return is_member

    def ran(self, variation: str, window: int) -> Percentages:
        """Return how many of each unit's calls in a metric window ran a variation's route."""
        percentages: Percentages = self[f"ran_{self.entries.query.variations.index(variation)}_{window}"]
        return percentages


def _sources(history: History, query: EntryQuery) -> list[Source]:
    """Return the sources of the unit's metrics; the first one has the lake's events."""
    metrics = {
        metric.name: metric
        for metric in history.contract.all_metrics
        if isinstance(metric, Metric) and metric.unit == query.unit
    }
    sources = sources_of(metrics, [version.contract for version in history.versions], query.by_unit)
    own = [source for source in sources if source.unit == query.unit]
    events = next((source for source in own if source.table is None), Source("events_source", query.unit, None, ()))
    return [events, *(source for source in own if source.table)]


def _sql(history: History, query: EntryQuery, sources: Sequence[Source]) -> str:
    contract, traffic = history.contract, history.traffic
    windows = {metric.window_us for metric in contract.all_metrics if metric.unit == query.unit} | {contract.window_us}
    named_units = {name for name in traffic.unit.values if name}
    offline = history.during(["offline"])
    first_entry = min((span.since for spans in query.scopes.values() for span in spans), default=ALWAYS.until)
    return render(
        "population/entries.sql",
        flag_key=contract.flag_key,
        contract=contract,
        sources=sources,
        scopes=query.scopes.values(),
        offline=offline,
        has_outages=any(first_entry < span.since and span.until < ALWAYS.until for span in offline),
        windows=sorted(windows),
        longest_window=max(windows),
        routes=[*route_tests(contract, query.variations, traffic)],
        has_drifted=drift_condition(contract, traffic),
        attributes=query.attributes,
        segments=query.segments,
        other_units=sorted(name for name in named_units if contract.unit not in {None, unit_kind(name)}),
        has_old_events=traffic.unit.where(lambda name: name is None).any(),
        uses_facts=query.unit is None,
        same_eligibility=[*_same_eligibility(history, query.attributes)],
        with_ids=query.with_ids or query.unit is not None,
        only=query.only,
        variations=sorted({*contract.variations, *filter(None, traffic.variation.values)}),
        events_since=query.events_since,
    )


def _same_eligibility(history: History, attributes: Sequence[str]) -> Iterator[str]:
    """Yield the versions whose facts exclude the same units as the current flag file, and keep these attributes."""

    def eligibility(contract: Contract) -> tuple[object, ...]:
        return contract.unit, contract.eligible_segment, set(contract.exclusions)

    for version in history.versions:
        kept = version.contract.attributes
        has_attributes = kept is None or set(attributes) <= set(kept)
        if has_attributes and eligibility(version.contract) == eligibility(history.contract):
            yield version.contract.version


def _collect(batches: pa.RecordBatchReader) -> dict[str, pa.ChunkedArray]:
    """Return the columns; texts other than IDs become dictionary codes as they come, which saves most of the memory."""
    chunks: dict[str, list[pa.Array]] = {field.name: [] for field in batches.schema}
    empty = pa.RecordBatch.from_pylist([], batches.schema)
    for batch in (batch for part in ([empty], batches) for batch in part):
        for name, column in zip(batch.column_names, batch.columns, strict=True):
            is_category = pa.types.is_string(column.type) and not name.endswith("_id")
            chunks[name].append(column.dictionary_encode() if is_category else pa.concat_arrays([column]))
    return {name: pa.chunked_array(parts) for name, parts in chunks.items()}


def _find_order(variation: Coded, entered_at: Integers) -> tuple[Integers, dict[str, slice]]:
    """Return the rows in order of variation and time, and where each variation is in that order."""

    def rows_by_time(code: int) -> Integers:
        rows = np.flatnonzero(variation.codes == code)
        return rows[np.argsort(entered_at[rows], kind="stable")]

    parts = map_in_threads(rows_by_time, range(len(variation.values)), rows=len(entered_at))
    limits = pairwise(accumulate(map(len, parts), initial=0))
    places = {name: slice(*own) for name, own in zip(variation.values, limits, strict=True)}
    return np.concatenate([np.zeros(0, np.int64), *parts]), places


def _in_order(unordered: dict[str, pa.ChunkedArray], order: Integers) -> dict[str, Any]:
    """Sort the columns. Empties `unordered` on the way, so that few columns exist twice."""

    def sort(name: str) -> Any:  # noqa: ANN401 - the type depends on the column
        column = _take(_as_array(unordered.pop(name)), order)
        pa.default_memory_pool().release_unused()
        return column

    names = [*unordered]
    return dict(zip(names, map_in_threads(sort, names, rows=len(order)), strict=True))


def _as_array(column: pa.ChunkedArray) -> Any:  # noqa: ANN401 - the type depends on the column
    if pa.types.is_dictionary(column.type):
        coded = Coded.of(column)
        return Coded(coded.codes.astype(np.min_scalar_type(len(coded.values))), coded.values)
    if pa.types.is_list(column.type) or pa.types.is_string(column.type):
        return column.combine_chunks()
    return column.to_numpy()


def _take(column: Any, rows: Integers | slice) -> Any:  # noqa: ANN401 - the type depends on the column
    if isinstance(column, Coded):
        return column.at(rows)
    if isinstance(column, pa.Array) and not isinstance(rows, slice):
        return column.take(pa.array(rows))
    return column[rows]
