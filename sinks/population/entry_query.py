"""Runs the query of entries: reads calls and readings from the lake once, and reduces them slice by slice."""

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import product
from typing import Final

import duckdb
import pyarrow as pa

from contracts.flags import Metric, unit_kind
from sinks.population.history import History
from sinks.population.routes import reported_routes
from sinks.population.single_calls import interchangeable_versions
from sinks.population.slices import CALLS_PER_SLICE, Slices, sliced, without_copies
from sinks.population.traffic import Span
from sinks.query.metrics import MOST_COUNTED, Column, EventName, Source, sources_of
from sinks.query.repeated import Prepared, repeat
from sinks.query.templates import render

Progress = Callable[[str, float | None], None]
"""Takes the name of the current step, and the share of it that is done if that is known."""

_SINGLE_CALLS: Final = "SELECT count(*) FROM source.facts WHERE flag_key = ? AND exposures = 1 AND outcomes <= 1"

_AT_ENTRY: Final = re.compile(r"partition|segment_bits|attribute_\d+|id_\d+|unit_id|assigned_id")
"""The columns that an entry takes from its first call."""

_BATCH: Final = 250_000  # rows


def no_progress(step: str, share: float | None) -> None:
    """Report nothing."""


@dataclass(frozen=True, slots=True)
class EntryQuery:
    """Which entries to read."""

    scopes: Mapping[str, Sequence[Span]]
    """By name; at most eight. A unit has one entry in each scope in which it was exposed."""
    variations: Sequence[str]
    """Those that are compared; control is first."""
    unit: str | None = None
    """The attribute that names the unit, such as `customer_id`; None for the assigned unit."""
    attributes: Sequence[str] = ()
    ids: Sequence[str] = ()
    """Attributes with too many values to keep; entries have their hashes."""
    segments: Sequence[str] = ()
    """Names in the `segments` of exposures; at most eight."""
    by_unit: Collection[EventName] = ()
    """The events that may name no flag."""
    with_ids: bool = False
    """Whether entries have the ID of their unit, and the single values of all metrics that compare calls."""
    only: str | None = None
    """The ID of a unit, to read no others."""

    @property
    def scope_bits(self) -> Iterator[tuple[int, int]]:
        """Each time at which a scope begins or ends, with a bit for each scope that lasts until then."""
        for time in sorted({time for spans in self.scopes.values() for span in spans for time in span}):
            lasts = (any(span.since < time <= span.until for span in spans) for spans in self.scopes.values())
            yield time, sum(1 << number for number, is_lasting in enumerate(lasts) if is_lasting)


@dataclass(frozen=True)
class EntryReader:
    """Reads the entries of one query."""

    connection: duckdb.DuckDBPyConnection
    history: History
    query: EntryQuery
    progress: Progress = no_progress

    @cached_property
    def variations(self) -> list[str]:
        """The names for which the numbers in the column `variation` stand."""
        return sorted({*self.history.contract.variations, *filter(None, self.history.traffic.variation.values)})

    @property
    def columns(self) -> list[Column]:
        return [column for source in self._sources for column in source.columns]

    def read(self) -> Iterator[pa.Table]:
        """Yield the rows of `entries.sql`, in at least one table."""
        history = self.history
        routes = reported_routes(history.contract, self.query.variations, history.traffic)
        self.connection.register("reported_routes", routes)
        with (
            self._read_events("calls.sql", "Reading exposures") as calls,
            self._read_events("readings.sql", "Reading outcomes") as readings,
        ):
            reduce = partial(self._reduce, calls, readings)
            with closing(repeat(self.connection, self._render("entries.sql"), reduce, self._slice_count)) as reduced:
                for number, entries in enumerate(reduced, 1):
                    self.progress("Measuring units", number / self._slice_count)
                    yield entries

        if self._cached_count:
            facts = self._stream(self._render("single_calls.sql", of_facts=True), "Reading facts", self._cached_count)
            for batch in facts:
                yield pa.Table.from_batches([batch.select(entries.column_names).cast(entries.schema)])

    def _reduce(self, all_calls: Slices, all_readings: Slices, query: Prepared, number: int) -> pa.Table:
        window = max(self._windows)
        calls = without_copies(all_calls(number), ["time", "variation"], window)
        readings = without_copies(all_readings(number), ["arrival", "checksum"], window)
        entries = query.run({"calls": calls.append_column("call", pa.arange(0, len(calls))), "readings": readings})

        # To carry these columns through the query would take a tenth more time.
        for name in filter(_AT_ENTRY.fullmatch, calls.column_names):
            entries = entries.append_column(name, calls[name].take(entries["entry"]))
        return entries.drop_columns("entry")

    def _read_events(self, template: str, step: str) -> AbstractContextManager[Slices]:
        expected = self._call_count  # there is about one outcome per call
        return sliced(self._stream(self._render(template), step, expected), self._slice_count)

    def _stream(self, query: str, step: str, expected_rows: int) -> pa.RecordBatchReader:
        """Return the rows of a query, and report progress while they are read."""
        self.progress(step, 0)
        batches = self.connection.sql(query).to_arrow_reader(_BATCH)

        def with_progress() -> Iterator[pa.RecordBatch]:
            rows = 0
            for batch in batches:
                yield batch
                rows += len(batch)
                self.progress(step, min(rows / max(expected_rows, 1), 1))

        return pa.RecordBatchReader.from_batches(batches.schema, with_progress())

    @cached_property
    def _cached_count(self) -> int:
        """At least how many units are read from their facts; 0 if that saves little. `uncached` has all others."""
        query, flag_key = self.query, self.history.contract.flag_key
        calls = int(self.history.traffic.calls.sum())
        if calls < CALLS_PER_SLICE or query.unit or query.only or query.segments:  # facts lack the segments
            return 0

        versions = interchangeable_versions(self.history, self._sources, [*query.attributes, *query.ids])
        [(single_calls,)] = self.connection.execute(_SINGLE_CALLS, [flag_key]).fetchall()
        if not versions or single_calls < calls / 2:
            return 0

        uncached = render("population/uncached.sql", versions=versions, **self._values)
        self.connection.execute(f"CREATE OR REPLACE TEMP TABLE uncached AS {uncached}")
        return max(int(single_calls) - len(self.connection.table("uncached")), 1)

    @property
    def _call_count(self) -> int:
        """How many calls are read from events."""
        return 0 if self.query.only else int(self.history.traffic.calls.sum()) - self._cached_count

    @property
    def _slice_count(self) -> int:
        return self._call_count // CALLS_PER_SLICE + 1

    @cached_property
    def _sources(self) -> list[Source]:
        """The sources of the unit's metrics; the first one has the lake's events."""
        unit = self.query.unit
        metrics = {
            metric.name: metric
            for metric in self.history.contract.all_metrics
            if isinstance(metric, Metric) and metric.unit == unit
        }
        sources = sources_of(metrics, [version.contract for version in self.history.versions], self.query.by_unit)
        own = [source for source in sources if source.unit == unit]
        events = next((source for source in own if source.table is None), Source("events_source", unit, None, ()))
        return [events, *(source for source in own if source.table)]

    @cached_property
    def _windows(self) -> list[int]:
        return sorted({self.history.contract.window_us, *(column.metric.window_us for column in self.columns)})

    def _render(self, template: str, *, of_facts: bool = False) -> str:
        return render(f"population/{template}", has_cache=bool(self._cached_count), of_facts=of_facts, **self._values)

    @cached_property
    def _values(self) -> dict[str, object]:
        """What the templates may name."""
        contract, traffic = self.history.contract, self.history.traffic
        named_units = filter(None, traffic.unit.values)
        return {
            "query": self.query,
            "contract": contract,
            "variations": self.variations,
            "sources": self._sources,
            "columns": self.columns,
            "MOST_COUNTED": MOST_COUNTED,
            "at_entry": _AT_ENTRY.pattern,
            "windows": self._windows,
            # Control's route is asked for in the flag's window alone.
            "routes_and_windows": [
                (0, contract.window_us),
                *product(range(1, len(self.query.variations)), self._windows),
            ],
            "offline": self.history.during(["offline"]),
            "other_units": sorted(name for name in named_units if contract.unit not in {None, unit_kind(name)}),
            "has_old_events": traffic.unit.where(lambda name: name is None).any(),
            "events_since": traffic.events_since,
        }
