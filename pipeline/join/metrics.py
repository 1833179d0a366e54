"""Computes the metrics of facts from their outcomes, for all windows of a close at once.

A *cell* is one metric of one window. Each outcome gives a *reading* to every cell that reads one of its fields, and an
aggregate reduces the readings of a cell to its value. All cells are numbered together, so each aggregate takes a few
NumPy calls, however many windows and flags there are.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import zip_longest
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.durations import Duration
from contracts.flags import Contract, Metric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.conditions import Condition
from contracts.wire.spellings import other_spellings
from pipeline.join.steps import FactSteps
from sinks.formats.arrays import (
    DictionaryColumn,
    Integers,
    list_offsets,
    map_entries,
    meet_conditions,
    to_microseconds,
)
from unit_metrics.kernel.aggregating import Numbers, aggregate_groups
from unit_metrics.kernel.event_readings import read_field
from unit_metrics.kernel.steps import Steps

OUTCOME_COLUMNS: Final = ["event", "event_id", "user_request_id", "event_time", "checksum", "values", "attributes"]
"""The outcome columns that are needed to compute metrics."""


@dataclass(frozen=True, slots=True)
class _Fields:
    """The numeric fields of some outcomes, as parallel arrays with one entry per field."""

    outcome: Integers
    name: DictionaryColumn
    value: Numbers


@dataclass(frozen=True, slots=True)
class _DerivedField:
    """The name under which `_Fields` has the numbers of a metric that does not read a stored field as it is."""

    field: str | None
    default: float | None
    reads_cost: bool


@dataclass(frozen=True, slots=True)
class _Readings:
    """Values of outcomes, each with the number of its cell: the pair of window and metric that it contributes to."""

    cell: Integers
    value: Numbers


class _Reader(NamedTuple):
    """A metric that reads a field."""

    position: int
    """The metric's index among the metrics of its contract."""
    window_us: Duration
    after_us: Duration = 0
    where: tuple[Condition, ...] = ()


_NO_READER: Final = _Reader(position=0, window_us=-(2**62))  # padding; its negative window length matches no outcome


class FactMetrics:
    """The metrics of some windows. Add their outcomes in any order and in any number of pieces, then read `maps`."""

    def __init__(self, contract: DictionaryColumn, start: Integers) -> None:
        """Take the contract of each window, and its start in µs."""
        self._contract = contract
        self._start = start
        self._cells = _Cells(contract)
        self._readings = [_Readings(np.empty(0, np.int64), np.empty(0))]
        self._outcomes = [np.empty(0, np.int64)]  # the number of the outcome behind each reading
        self._ranks = [np.empty(0, np.int64)]  # of each outcome
        self._steps = FactSteps(contract) if any(metric.step_rule for metric in self._cells.metrics) else None

    def add_exposures(self, exposures: pa.Table, window: Integers) -> None:
        """Add exposures, which say which outcomes are steps of one request."""
        if self._steps:
            self._steps.add_exposures(exposures, window)

    def add(self, outcomes: pa.Table, window: Integers, rank: Integers) -> None:
        """Add outcomes, given the window of each and its rank in the order of time and checksum."""
        if self._steps:
            self._steps.add_outcomes(outcomes, window)

        fields = _fields_of(outcomes)
        derived = _derived_fields(self._cells.metrics, fields)
        for name, metric in derived.items():
            fields = _with_field(fields, name, read_field(metric, outcomes["values"]))

        event = self._contract.take(window).zip_with(DictionaryColumn.encode(outcomes["event"]))
        # The contract, event name and field name determine which metrics read a value.
        source = event.take(fields.outcome).zip_with(fields.name)
        readers_by_source = [self._cells.readers(derived, *combination) for combination in source.values]
        since_start = (to_microseconds(outcomes["event_time"]) - self._start[window])[fields.outcome]

        first_number = sum(map(len, self._ranks))
        self._ranks.append(rank)

        # The first pass handles the first metric that reads each field, the second pass the second metric, and so on.
        # So one pass is enough unless two metrics read the same field.
        for readers in zip_longest(*readers_by_source, fillvalue=_NO_READER):
            positions = np.array([reader.position for reader in readers], np.int64)
            lengths = np.array([reader.window_us for reader in readers], np.int64)

            # A fact's window is as long as its longest metric's, so metrics with shorter windows skip later outcomes.
            counts = since_start < lengths[source.codes]
            for number, reader in enumerate(readers):
                if reader.after_us or reader.where:
                    is_wanted = meet_conditions(reader.where, outcomes)[fields.outcome]
                    is_wanted &= (since_start >= reader.after_us) | (reader.after_us == 0)
                    counts &= is_wanted | (source.codes != number)

            counted = np.flatnonzero(counts)
            outcome = fields.outcome[counted]
            cell = self._cells.number(window[outcome], positions[source.codes[counted]])
            self._readings.append(_Readings(cell, fields.value[counted]))
            self._outcomes.append(first_number + outcome)

    @cached_property
    def maps(self) -> pa.MapArray:
        """The metrics of each window by name. A metric without readings is absent."""
        readings = self._take_readings()

        # Many pairs of window and metric (cells) have no readings. Only the other cells get a position in the result.
        has_readings = np.zeros(self._cells.count, np.bool_)
        has_readings[readings.cell] = True
        filled_cells = np.flatnonzero(has_readings)
        slot_of_cell = np.empty(self._cells.count, np.int64)
        slot_of_cell[filled_cells] = np.arange(len(filled_cells))

        window = self._cells.window_of(filled_cells)
        metric = self._cells.metric_of(filled_cells, window)
        values = _reduce(metric, slot_of_cell[readings.cell], readings.value)

        names = metric.map_to_strings(lambda metric: metric.name)
        return pa.MapArray.from_arrays(list_offsets(window, len(self._start)), names, pa.array(values))

    def _take_readings(self) -> _Readings:
        """Return all readings, sorted by event time and then by checksum, and free the stored pieces.

        The steps of a request give one reading.

        `first` and `last` need this order, and sums in another order would differ in their last digits between runs.
        """
        cell = np.concatenate([piece.cell for piece in self._readings])
        value = np.concatenate([piece.value for piece in self._readings])
        outcome = np.concatenate(self._outcomes)
        rank = np.concatenate(self._ranks)[outcome]
        steps = self._steps.find() if self._steps else None

        self._steps = None
        self._readings.clear()
        self._outcomes.clear()
        self._ranks.clear()

        order = np.argsort(rank, kind="stable")
        readings = _Readings(cell[order], value[order])
        if steps is None:
            return readings
        return self._combine_steps(readings, steps.at(outcome[order]))

    def _combine_steps(self, readings: _Readings, steps: Steps) -> _Readings:
        """Return the readings with one reading for each request, given which readings are steps."""
        step_rows = np.flatnonzero(steps.is_step)
        cell = readings.cell[step_rows]
        metric = self._cells.metric_of(cell, self._cells.window_of(cell))

        value = readings.value.copy()
        for code in np.unique(metric.codes).tolist():
            rows = step_rows[metric.codes == code]
            value[rows] = steps.at(rows).combine(metric.values[code], value[rows])

        is_kept = ~np.isnan(value)
        return _Readings(readings.cell[is_kept], value[is_kept])


class _Cells:
    """Assigns a number to each pair of window and metric (a cell), ordered by window and then by metric name.

    Sorting by name gives equal facts identical bytes, whatever the order of the metrics in the flag file.
    """

    def __init__(self, contract: DictionaryColumn) -> None:
        """Take the contract of each window."""
        self.metrics: list[Metric] = []
        """The metrics of all contracts, one contract after another."""
        self._contract = contract
        self._metrics_of: dict[Contract, list[Metric]] = {}
        self._first_metric: dict[Contract, int] = {}
        for version in contract.values:
            self._metrics_of[version] = sorted(version.fact_metrics, key=lambda metric: metric.name)
            self._first_metric[version] = len(self.metrics)
            self.metrics += self._metrics_of[version]

        cells_per_window = contract.map_to_integers(lambda version: len(version.fact_metrics))
        self._first_cell: Integers = np.append(0, np.cumsum(cells_per_window))
        self.count = int(self._first_cell[-1])

    def readers(
        self, derived: Collection[_DerivedField], contract: Contract, event: str, field: str | _DerivedField
    ) -> Sequence[_Reader]:
        """Return the metrics of a contract that read a field of an event."""

        def field_of(metric: Metric) -> str | _DerivedField | None:
            name = _DerivedField(metric.field, metric.default, metric.reads_cost)
            return name if name in derived else metric.field

        return [
            _Reader(position, metric.window_us, metric.after_us, metric.where)
            for position, metric in enumerate(self._metrics_of[contract])
            if event in metric.events and field_of(metric) == field
        ]

    def number(self, window: Integers, position: Integers) -> Integers:
        """Return the cell number for each pair of a window and a metric's index in that window's contract."""
        return self._first_cell[window] + position

    def window_of(self, cell: Integers) -> Integers:
        return np.searchsorted(self._first_cell, cell, "right") - 1

    def metric_of(self, cell: Integers, window: Integers) -> DictionaryColumn:
        first_metric = self._contract.take(window).map_to_integers(self._first_metric.__getitem__)
        position = cell - self._first_cell[window]
        return DictionaryColumn(first_metric + position, self.metrics)


def _fields_of(outcomes: pa.Table) -> _Fields:
    names, values, outcome = map_entries(outcomes["values"])
    return _Fields(outcome, DictionaryColumn.encode(names), values.to_numpy())


def _derived_fields(metrics: Sequence[Metric], stored: _Fields) -> dict[_DerivedField, Metric]:
    """Return the metrics that count events, have a default, or may meet another spelling or a negative cost."""
    has_negative = (stored.value < 0).any()
    return {
        _DerivedField(metric.field, metric.default, metric.reads_cost): metric
        for metric in metrics
        if metric.field is None
        or metric.default is not None
        or other_spellings(metric.field, stored.name.values)
        or (metric.reads_cost and has_negative)
    }


def _with_field(fields: _Fields, name: _DerivedField, numbers: Numbers) -> _Fields:
    """Give the outcomes one more field, given its number in each outcome, or NaN."""
    outcomes = np.flatnonzero(~np.isnan(numbers))
    codes = np.full(len(outcomes), len(fields.name.values))
    return _Fields(
        outcome=np.append(fields.outcome, outcomes),
        name=DictionaryColumn(np.append(fields.name.codes, codes), [*fields.name.values, name]),
        value=np.append(fields.value, numbers[outcomes]),
    )


def _reduce(metric: DictionaryColumn, slot: Integers, value: Numbers) -> Numbers:
    """Aggregate readings into one value per slot, where a slot is one metric of one window.

    `metric` has one item per slot. `slot` and `value` have one item per reading.
    """
    result = np.zeros(len(metric.codes))
    examples = {(example.aggregate, example.kind): example for example in metric.values}
    for (aggregate, kind), example in examples.items():
        has_aggregate = metric.where(lambda metric, wanted=(aggregate, kind): (metric.aggregate, metric.kind) == wanted)
        rows = np.flatnonzero(has_aggregate[slot])
        if len(rows):
            readings = value[rows] if aggregate_traits(aggregate).reads_values else np.ones(len(rows))
            sizes = np.bincount(slot[rows], minlength=len(result))
            np.copyto(result, aggregate_groups(example, readings, slot[rows], sizes), where=has_aggregate)
    return result
