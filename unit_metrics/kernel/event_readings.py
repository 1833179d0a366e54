"""Defines what outcomes and guardrails add to a metric, for readouts, views and rollback rules."""

from collections.abc import Callable, Iterable
from functools import cache, cached_property, partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.flags import Metric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.conditions import GUARDRAIL_CONDITION_FIELDS, Condition
from contracts.metrics.request_fields import COST_FIELD, FREE_FIELD
from contracts.metrics.traits import is_unknown_without_field
from contracts.wire.markers import UNREADABLE_PREFIX
from contracts.wire.spellings import other_spellings
from sinks.formats.arrays import Booleans, DictionaryColumn, filter_array, map_entries, map_lookup, number_lookup
from unit_metrics.kernel.arrays import Floats

NAME_COLUMNS: Final = ("kind", "event", "guardrail")

_FIELDS_PER_PASS: Final = 16
"""Spreading all fields to columns is three times as fast as searching for each. This number limits the memory."""


class NamedEvents:
    """A batch of events, which are told apart by kind and name."""

    def __init__(self, rows: pa.RecordBatch | pa.Table, *, for_one_metric: bool = False) -> None:
        """`for_one_metric` changes only the speed: a field is then searched for, and not spread with all others."""
        self.rows = rows
        self._searches = for_one_metric
        self.kinds = DictionaryColumn.encode(rows["kind"])
        self.names = DictionaryColumn.encode(rows["event"])
        self.is_outcome = self.kinds.where(lambda kind: kind == "outcome")  # None in old unjoined rows
        self._check = cache(partial(_check, rows))

    def is_read_by(self, metric: Metric) -> Booleans:
        """Return which events are outcomes with one of the metric's `events`, or guardrails with that `guardrail`."""
        names = self.names if metric.reads == "outcome" else DictionaryColumn.encode(self.rows["guardrail"])
        return self.kinds.where(metric.reads.__eq__) & names.where(metric.events.__contains__)

    def numbers(self, field: str) -> Floats:
        """Return a field of the events, in any accepted spelling; NaN where it is missing."""
        return _look_up(self.rows["values"], field) if self._searches else self._spread.numbers(field)

    def readings(self, metric: Metric) -> pa.Array:
        """Return what each event adds to a metric.

        A reading is null if the metric does not read the event. It is NaN, for unknown, if the event lacks the metric's
        field or a condition's field. An event that fails a condition adds 0 to a count, which shows that such events
        still arrive.
        """
        traits = aggregate_traits(metric.aggregate)
        is_read = self.is_read_by(metric)
        if not is_read.any():
            return pa.nulls(len(is_read), pa.float64())

        values = _read_field(metric, self.numbers, len(is_read))
        if traits.counts_events:
            values = np.where(np.isnan(values), np.nan, 1.0)

        if metric.where:
            results = [self._check(metric.reads, condition) for condition in metric.where]
            has_failed = np.logical_or.reduce([result == 0 for result in results])
            values = np.where(has_failed, 0.0, values * np.prod(results, axis=0))
            if traits.reads_values:
                is_read &= ~has_failed
        return pa.array(values, mask=None if is_read.all() else ~is_read)

    def is_unreadable(self, metric: Metric) -> Booleans:
        """Return which events have an unknown value, so that the metric's `missing` does not apply to their unit."""
        if is_unknown_without_field(metric):
            is_unknown = np.isnan(_read_field(metric, self.numbers, len(self.rows)))
        else:
            is_unknown = ~np.isnan(self.numbers(f"{UNREADABLE_PREFIX}{metric.field}"))
            if metric.reads_cost:
                is_unknown |= self.numbers(COST_FIELD) < 0
        return self.is_read_by(metric) & is_unknown & self.meets_conditions(metric)

    def meets_conditions(self, metric: Metric) -> Booleans:
        """Return which events are known to meet all of a metric's conditions."""
        return self.meet(metric.reads, metric.where)

    def meet(self, kind: str, conditions: Iterable[Condition]) -> Booleans:
        is_met = np.ones(len(self.rows), bool)
        for condition in conditions:
            is_met &= self._check(kind, condition) == 1
        return is_met

    def is_unpriced(self) -> Booleans:
        """Return which events have output tokens and a cost of 0, but are neither cache hits nor declared free."""
        is_free = (self.numbers("modelCalls") == 0) | (self.numbers(FREE_FIELD) > 0)
        return np.asarray((self.numbers(COST_FIELD) == 0) & (self.numbers("outputTokens") > 0) & ~is_free)

    @cached_property
    def _spread(self) -> _SpreadFields:
        return _SpreadFields(self.rows["values"])


class _SpreadFields:
    """The fields of events as columns."""

    def __init__(self, fields: pa.ChunkedArray | pa.Array) -> None:
        keys, values, row = map_entries(fields)
        names = keys.dictionary_encode()
        self._event_count = len(fields)
        self._codes = {name: code for code, name in enumerate(names.dictionary.to_pylist())}
        self._entries = names.indices.to_numpy(), values.to_numpy(zero_copy_only=False), row
        self._columns: dict[int, Floats] = {}

    def numbers(self, field: str) -> Floats:
        spellings = [name for name in (field, *other_spellings(field, self._codes)) if name in self._codes]
        if not spellings:
            return np.full(self._event_count, np.nan)

        numbers, *alternatives = (self._read_column(self._codes[name]) for name in spellings)
        for alternative in alternatives:
            numbers = np.where(np.isnan(numbers), alternative, numbers)
        return numbers

    def _read_column(self, code: int) -> Floats:
        """Return the field with a code. The same pass over the entries reads the fields with neighbouring codes."""
        if code not in self._columns:
            first_code = code - code % _FIELDS_PER_PASS
            codes = range(len(self._codes))[first_code : first_code + _FIELDS_PER_PASS]
            all_keys, _, _ = self._entries
            is_read = (all_keys >= codes.start) & (all_keys < codes.stop)
            keys, values, row = (filter_array(column, is_read) for column in self._entries)

            cells = np.multiply(keys - first_code, self._event_count, dtype=np.int64)
            cells += row
            columns = np.full((len(codes), self._event_count), np.nan)
            columns.ravel()[cells] = values
            self._columns.update(zip(codes, columns, strict=True))
        return self._columns[code]


def known_costs(costs: Floats) -> Floats:
    """Return NaN for the negative costs of calls. Some price lists have -1 per token for a model without a price."""
    return np.where(costs < 0, np.nan, costs)


def read_field(metric: Metric, values: pa.ChunkedArray) -> Floats:
    """Return a metric's field in a column of events' values, or NaN. Only the join may use it, for facts."""
    return _read_field(metric, partial(_look_up, values), len(values))


def _look_up(values: pa.ChunkedArray, field: str) -> Floats:
    return np.asarray(number_lookup(values, field).fill_null(np.nan))


def _read_field(metric: Metric, numbers_of: Callable[[str], Floats], event_count: int) -> Floats:
    if metric.field is None:
        return np.ones(event_count)
    numbers = numbers_of(metric.field)
    if metric.default is not None:
        is_absent = np.isnan(numbers) & np.isnan(numbers_of(UNREADABLE_PREFIX + metric.field))
        numbers = np.where(is_absent, metric.default, numbers)
    return known_costs(numbers) if metric.reads_cost else numbers


def _check(rows: pa.RecordBatch | pa.Table, kind: str, condition: Condition) -> Floats:
    """Return 1 for each event that meets a condition, 0 for each that fails it, and NaN if that is unknown."""
    if kind == "guardrail" and condition.field in GUARDRAIL_CONDITION_FIELDS:
        stored = DictionaryColumn.encode(rows[condition.field])
        is_met = stored.where(condition.matches)
    else:
        texts = DictionaryColumn.encode(map_lookup(rows["attributes"], condition.field))
        stored = texts.zip_with(DictionaryColumn.encode(number_lookup(rows["values"], condition.field)))
        is_met = stored.where(condition.matches_stored)
    return np.where(stored.where(partial(_is_unknown, condition)), np.nan, is_met)


def _is_unknown(condition: Condition, *stored: object) -> bool:
    return condition.needs_field and all(value in {None, ""} for value in stored)
