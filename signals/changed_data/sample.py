"""Keeps a few events of each five minutes, so that the tests cost the same for any amount of traffic. Pure.

A slot keeps the first event of six units per name and variation, chosen by a hash. That choice does not depend on the
order of reading, so samples of files merge into the sample of all, and an event may be read twice. A correction has
the unit and the time of its original, and takes its place.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import HOUR, MINUTE
from contracts.events import HEARTBEAT_EVENT, UNASSIGNED_EVENT
from contracts.metrics.conditions import GUARDRAIL_CONDITION_FIELDS
from contracts.metrics.request_fields import COST_FIELD, TOKEN_FIELDS
from contracts.metrics.unit_options import IMPORTED_HISTORY_MARK
from contracts.wire.columns import Kind
from contracts.wire.markers import DELETED_MARKER, MARKER_PREFIX, VERSION_MARKER
from signals.changed_data.watch import DataWatch, EventSource, WatchedField
from sinks.formats.arrays import (
    Booleans,
    DictionaryColumn,
    Integers,
    as_entry_lists,
    equals_neighbour,
    is_run_start,
    map_lookup,
    to_microseconds,
)
from unit_metrics.kernel.arrays import Floats, hash_rows, is_set, number_hashes
from unit_metrics.kernel.duplicates import rank_versions
from unit_metrics.kernel.event_readings import NAME_COLUMNS, NamedEvents
from unit_metrics.kernel.event_rows import read_unit_hashes

_SLOT: Final = 5 * MINUTE
_UNITS_PER_SLOT: Final = 6

ENOUGH_EVENTS: Final = 300_000
"""Once a flag's partitions have so many events, further partitions need not be read."""

UNREAD_OUTCOMES: Final = EventSource("outcome")
UNREAD_GUARDRAILS: Final = EventSource("guardrail")
"""The events whose names no metric reads."""

MAX_UNREAD_EVENTS: Final = 2_000
"""Only so many of an unread name's first events are kept. They show whether the name is new."""

NO_FLAG: Final = ""
"""The variation of an event without a flag."""

_SEPARATOR: Final = "\0"
_OUTPUT_TOKEN_WEIGHT: Final = 4  # an output token costs about four input tokens
_MAX_TOKENS: Final = 1e37  # so that their weighted sum fits a float32
_RANK_BITS: Final = 24


def columns_of(watch: DataWatch, kind: Kind) -> set[str]:
    """Return the columns of events that `EventSample.of` needs."""
    columns = {*NAME_COLUMNS, "unit_id", "variation", "event_time", "checksum"}
    fields = [field for field in watch.fields if field.source.kind == kind]
    if any(field.use != "value" for field in fields):
        columns.add("attributes")
    if kind == "exposure":
        return columns | ({"model_route"} if "cost" in watch.measures.values() else set())
    if kind == "guardrail" and any(field.source.where for field in fields):
        columns.update(GUARDRAIL_CONDITION_FIELDS)
    return columns | {"values"}


@dataclass(frozen=True)
class SampledEvents:
    """Events of one source, in order of time."""

    rows: pa.Table

    def __len__(self) -> int:
        return len(self.rows)

    @cached_property
    def time(self) -> Integers:
        return self.numbers("time")

    def numbers(self, column: str) -> np.ndarray:
        return np.asarray(self.rows[column].to_numpy())

    def texts(self, column: str) -> DictionaryColumn:
        return DictionaryColumn.encode(self.rows[column])

    def field_names(self, column: str) -> DictionaryColumn:
        """Return the set of names that each event has in `values` or `attributes`."""
        return self.texts(column).map_to_values(_split_names)

    def values_of(self, field: WatchedField) -> Floats:
        """Return a metric's field; NaN where it is absent."""
        return self.numbers(_column_of(field))

    def are_excluded(self, field: WatchedField) -> Booleans:
        """Return which events have a value of the field that the flag file excludes."""
        return self.numbers(_column_of(field)) if field.use == "attribute" else np.zeros(len(self), bool)

    def at(self, rows: Booleans | Integers) -> SampledEvents:
        if rows.dtype == bool:
            return self if rows.all() else self.at(np.flatnonzero(rows))
        return SampledEvents(self.rows.take(rows))

    @cached_property
    def once_per_hour(self) -> SampledEvents:
        """Each unit's first event of an hour. So one user's batch job is no change."""
        numbers = number_hashes(hash_rows(self.numbers("unit"), self.time // HOUR))
        return self.at(is_run_start(np.maximum.accumulate(numbers)))


@dataclass(frozen=True)
class EventSample:
    """Some events of each source of a flag."""

    tables: Mapping[EventSource, pa.Table]
    is_merged: bool = False

    @classmethod
    def of(cls, watch: DataWatch, events: pa.Table | pa.RecordBatch, *, keeps_all: bool = False) -> Self:
        """Sample a batch of the flag's events, or of events without a flag. Merge the result before you read it."""
        batch = _Batch(NamedEvents(events, for_one_metric=True))
        tables = {}
        for source, is_of_source in batch.divide(watch):
            rows = np.flatnonzero(is_of_source)
            if len(rows):
                kept = rows if keeps_all else rows[_choose(batch.groups[rows], batch.time[rows], batch.unit[rows])]
                tables[source] = batch.describe(kept, watch, source)
        return cls(tables)

    @classmethod
    def merge(cls, samples: Iterable[EventSample], *, keeps_all: bool = False) -> Self:
        parts: dict[EventSource, list[EventSample]] = {}
        for sample in samples:
            for source in sample.tables:
                parts.setdefault(source, []).append(sample)

        tables = {}
        for source, own in parts.items():
            first, *others = (sample.tables[source] for sample in own)
            is_done = own[0].is_merged and not others
            tables[source] = first if is_done else _merge(source, [first, *others], keeps_all=keeps_all)
        return cls(tables, is_merged=True)

    def events_of(self, source: EventSource) -> SampledEvents | None:
        """Return the events that count, which a deleted database row does not; None if there are none."""
        return self._counted.get(source) or None

    @cached_property
    def _counted(self) -> dict[EventSource, SampledEvents]:
        return {source: SampledEvents(rows).at(~is_set(rows["is_deleted"])) for source, rows in self.tables.items()}

    @property
    def newest(self) -> int:
        """The time of the newest event; 0 if there is none."""
        return max((pc.max(table["time"]).as_py() or 0 for table in self.tables.values()), default=0)


@dataclass(frozen=True)
class _Batch:
    """Events as the lake has them."""

    events: NamedEvents

    @cached_property
    def time(self) -> Integers:
        return to_microseconds(self.events.rows["event_time"])

    @cached_property
    def unit(self) -> Integers:
        return read_unit_hashes(self.events.rows)

    @cached_property
    def labels(self) -> DictionaryColumn:
        """The kind, name and variation of each event. Exposures have no name."""
        rows = self.events.rows
        variations = rows["variation"] if "variation" in rows.column_names else pa.nulls(len(rows), pa.string())
        columns = self.events.kinds.zip_with(
            self.events.names, *map(DictionaryColumn.encode, (rows["guardrail"], variations))
        )
        return columns.map_to_values(
            lambda kind, event, guardrail, variation: (
                kind,
                "" if kind == "exposure" else guardrail or event,
                variation or NO_FLAG,
            )
        )

    @property
    def groups(self) -> Integers:
        return self.labels.codes

    def divide(self, watch: DataWatch) -> Iterator[tuple[EventSource, Booleans]]:
        """Yield each source with its rows."""
        is_read = np.zeros(len(self.time), bool)
        for source in watch.sources:
            is_of_source = self._has_name(source.kind, source.names or [""])
            is_read |= is_of_source
            if source.where and is_of_source.any():
                is_of_source = is_of_source & self.events.meet(source.kind, source.where)
            yield source, is_of_source

        for source in (UNREAD_OUTCOMES, UNREAD_GUARDRAILS):
            yield source, self._has_name(source.kind, _services_names(self.labels)) & ~is_read

    def describe(self, rows: Integers, watch: DataWatch, source: EventSource) -> pa.Table:
        """Return the columns of a sample for some events of one source."""
        stored = self.events.rows
        heavy = [name for name in ("values", "attributes", "model_route", "checksum") if name in stored.column_names]
        events = NamedEvents(stored.select([*NAME_COLUMNS, *heavy]).take(rows))
        labels = self.labels.take(rows)
        is_exposure = labels.values[labels.codes[0]][0] == "exposure"
        version, deleted = (
            np.full(len(rows), np.nan) if is_exposure else events.numbers(marker)
            for marker in (VERSION_MARKER, DELETED_MARKER)
        )

        columns = {
            "name": labels.map_to_strings(lambda _kind, name, _variation: name),
            "variation": labels.map_to_strings(lambda _kind, _name, variation: variation),
            "time": self.time[rows],
            "unit": self.unit[rows],
            "version": rank_versions(version),
            "checksum": events.rows["checksum"].fill_null(0),
            "is_deleted": ~np.isnan(deleted),
        }
        if not is_exposure:
            columns["values"] = _join_names(events.rows["values"])
        elif "model_route" in heavy:
            columns["model"] = DictionaryColumn.encode(events.rows["model_route"]).map_to_strings()
        for field in watch.fields:
            if field.source == source:
                columns |= _describe_field(events, field, watch)
        return pa.table(columns)

    def _has_name(self, kind: Kind, names: Iterable[str]) -> Booleans:
        wanted = {(kind, name) for name in names}
        return self.labels.where(lambda own_kind, name, _variation: (own_kind, name) in wanted)


def _services_names(labels: DictionaryColumn) -> set[str]:
    """Return the names of events, without those that the clients and the importer publish by themselves."""
    names = {name for _, name, _ in labels.values if name and IMPORTED_HISTORY_MARK not in name}
    return names - {HEARTBEAT_EVENT, UNASSIGNED_EVENT}


def _column_of(field: WatchedField) -> str:
    return f"{field.use} {field.name}"


def _describe_field(events: NamedEvents, field: WatchedField, watch: DataWatch) -> dict[str, pa.Array | np.ndarray]:
    """Return the columns that the tests of a field need."""
    columns: dict[str, pa.Array | np.ndarray] = {}
    if field.use != "value":
        columns["attributes"] = _join_names(events.rows["attributes"])
    if field.use == "value":
        columns[_column_of(field)] = events.numbers(field.name)
    if field.use == "attribute":
        values = DictionaryColumn.encode(map_lookup(events.rows["attributes"], field.name))
        columns[_column_of(field)] = values.where(watch.excluded_values.get(field.name, ()).__contains__)
    return columns | (_describe_calls(events) if field.source.kind == "outcome" else {})


def _describe_calls(events: NamedEvents) -> dict[str, np.ndarray]:
    """Return what an outcome says of its model call. A failed call or a cache hit has no cost, tokens or latency."""
    cost = events.numbers(COST_FIELD)
    given, generated = map(events.numbers, TOKEN_FIELDS)
    has_called = events.numbers("modelCalls") != 0
    tokens_in, tokens_out = (np.nan_to_num(count).clip(0, _MAX_TOKENS) for count in (given, generated))
    has_no_tokens = np.isnan(given) & np.isnan(generated)
    return {
        "is_answer": has_called & ~(np.isnan(events.numbers("refused")) & np.isnan(generated)),
        "is_paid": has_called & (cost != 0) & np.where(has_no_tokens, cost > 0, generated > 0),
        "tokens": (tokens_in + _OUTPUT_TOKEN_WEIGHT * tokens_out).astype(np.float32),
    }


def _join_names(maps: pa.Array | pa.ChunkedArray) -> pa.Array:
    """Return the keys of each map as one text. Few distinct texts occur, so a row takes four bytes."""
    entries = as_entry_lists(maps)
    keys, _ = entries.values.flatten()
    return pc.binary_join(
        pa.ListArray.from_arrays(entries.offsets, keys.cast(pa.string())), _SEPARATOR
    ).dictionary_encode()


def _split_names(names: str | None) -> frozenset[str]:
    return frozenset(name for name in (names or "").split(_SEPARATOR) if name and not name.startswith(MARKER_PREFIX))


def _choose(groups: Integers, time: Integers, unit: Integers) -> Integers:
    """Return the rows of the first time of each chosen unit, in each slot and group. Versions have the same time."""
    slot = time // _SLOT
    cell = (slot - slot.min()) * (groups.max() + 1) + groups
    rank = hash_rows(unit, slot) >> 64 - _RANK_BITS & (1 << _RANK_BITS) - 1
    keys = cell << _RANK_BITS | rank

    order = np.argsort(keys)
    is_new_unit = is_run_start(keys[order])
    unit_number = np.cumsum(is_new_unit) - 1
    first_in_cell = np.maximum.accumulate(np.where(is_run_start(cell[order]), unit_number, 0))
    first_time = np.minimum.reduceat(time[order], np.flatnonzero(is_new_unit))
    is_chosen = (unit_number - first_in_cell < _UNITS_PER_SLOT) & (time[order] == first_time[unit_number])
    return np.sort(order[is_chosen])


def _merge(source: EventSource, tables: list[pa.Table], *, keeps_all: bool) -> pa.Table:
    """Return the sample of several samples, in order of time, with the last version of each event."""
    rows = SampledEvents(pa.concat_tables(tables).unify_dictionaries().combine_chunks())
    labels = rows.texts("name").zip_with(rows.texts("variation"))
    numbers = {label: number for number, label in enumerate(sorted(labels.values))}
    groups = labels.map_to_integers(lambda *label: numbers[label])
    unit, version, checksum = map(rows.numbers, ("unit", "version", "checksum"))

    kept = np.arange(len(rows)) if keeps_all else _choose(groups, rows.time, unit)
    kept = kept[np.argsort(rows.time[kept])]
    is_tied = equals_neighbour(rows.time[kept])  # a sort of all rows by five columns would take most of the time
    tied = kept[is_tied]
    kept[is_tied] = tied[np.lexsort([column[tied] for column in (checksum, -version, groups, unit, rows.time)])]
    rows = rows.at(kept[is_run_start(rows.time[kept], unit[kept], groups[kept])])

    if source in {UNREAD_OUTCOMES, UNREAD_GUARDRAILS}:
        rows = rows.at(_number_within(rows.texts("name").codes) < MAX_UNREAD_EVENTS)
    return rows.rows


def _number_within(groups: Integers) -> Integers:
    """Return how many earlier rows each row's group has."""
    order = np.argsort(groups, kind="stable")
    numbers = np.empty(len(groups), np.int64)
    numbers[order] = np.arange(len(groups)) - np.searchsorted(groups[order], groups[order])
    return numbers
