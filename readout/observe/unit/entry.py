"""Determines how one unit counts in the readout, using the same code that selects the readout's units."""

import time
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from typing import NamedTuple, Self

import numpy as np

from contracts.durations import Instant
from contracts.flags import Metric
from contracts.times import to_datetime, to_microseconds
from readout.unit_result import LeftOut
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.counted_readings import CountedReadings, counted_readings
from unit_metrics.cohorts.measurement import measure
from unit_metrics.cohorts.population import PHASE_SCOPE, RELEASE_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.unit_sets import EntrySet, entry_span
from unit_metrics.cohorts.values import values_of
from unit_metrics.entries.entries import EntryTable, UnitGroup
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.tasks.reader import SnapshotReader


class UnitValue(NamedTuple):
    """A metric of a unit."""

    value: float | None
    has_ended: bool
    """Whether the metric's window has ended."""
    left_out: LeftOut | None = None


@dataclass(frozen=True)
class UnitEntry:
    """The entry of a unit in the compared phase. Whether it and its values count also depends on the other units."""

    population: ExperimentPopulation
    unit_id: str
    attribute: str | None
    """The attribute that names the unit, such as `customer_id`; None for an assigned unit."""
    variation: str | None
    """None if the unit has no entry."""

    @classmethod
    def read(cls, reader: SnapshotReader, experiment: FlagExperiment, unit_id: str, attribute: str | None) -> Self:
        """Find the variation with which a unit entered the current phase. `attribute` is None for an assigned unit."""
        contract = experiment.contract
        control = contract.control or next(iter(contract.variations))
        phase = experiment.phase_at(time.time_ns() // 1_000)
        population = ExperimentPopulation(reader, experiment, phase, control, is_phase_only=attribute is None)
        units_by_variation = population.units_by_variation(attribute, (unit_id,))
        variation = next((name for name, units in units_by_variation.items() if len(units)), None)
        return cls(population, unit_id, attribute, variation)

    @cached_property
    def is_compared(self) -> bool:
        """Whether the unit has weight in any comparison. It has none if it entered after a rollback, for example."""
        for cohort in self._cohorts(self.attribute):
            comparison_start = self.population.candidates[cohort.names.candidate]
            this_unit = self._entries_since(comparison_start).units(self.variation or "", PHASE_SCOPE)
            if cohort.count_compared(this_unit.minutes):
                return True
        return not self.population.candidates  # without a candidate, no comparison leaves the unit out

    @property
    def assigned_id(self) -> str:
        """For a customer or a similar unit: the ID of the assigned unit, such as a conversation, at its entry."""
        return str(self._group["assigned_id"][0].as_py())

    @property
    def entered_at(self) -> datetime:
        return to_datetime(int(self._group.entered_at[0]))

    @property
    def known_until(self) -> datetime:
        return to_datetime(int(self.population.horizon.of_partitions(self._group["partition"])[0]))

    def has(self, mark: str) -> bool:
        return bool(self._group[mark][0])

    def value(self, metric: Metric) -> UnitValue:
        """Return the unit's value of a metric. It has none until its window has ended, or if it is left out."""
        population = self.population
        group = self._group
        known_until = population.horizon.known_until(metric).take(group["partition"][0], mode="clip")
        has_ended = bool(group.entered_at[0] + metric.window.minimum <= known_until)

        values_by_entry = self._values_by_entry_time(metric)
        entered_at = min(values_by_entry, default=None)
        if entered_at is None or not has_ended:
            return UnitValue(None, has_ended)
        if entered_at < population.horizon.known_since(metric, population.experiment):
            return UnitValue(None, has_ended)

        reasons = [self._why_left_out(cohort, metric, entered_at) for cohort in self._cohorts(metric.unit)]
        if reasons and all(reasons):  # a unit of control may be in several cohorts; one that counts it is enough
            return UnitValue(None, has_ended, reasons[0])
        value = values_by_entry[entered_at]
        return UnitValue(None if np.isnan(value) else value, has_ended)

    def readings(self, metric: Metric) -> CountedReadings:
        """Return the unit's counted readings of a metric that has its kind of unit."""
        starts = self.population.candidates
        since = starts.get(self.variation or "", min(starts.values(), default=0))
        return counted_readings(self.population, metric, since, [self.unit_id])[self.unit_id]

    def is_from_outage(self, time: datetime) -> bool:
        """Return whether a record of the unit is from an outage, or follows a call during an outage."""
        return _is_during(to_microseconds(time), self._outages)

    def is_in_phase(self, time: datetime) -> bool:
        """Return whether a time is in the phase that the readout compares."""
        return _is_during(to_microseconds(time), self.population.experiment.spans_of_states([self.population.phase]))

    def explain_no_entry(self, exposed_at: datetime) -> str:
        """Say why an exposure of the unit does not count."""
        return f"it was exposed {self.population.explain_no_entry(to_microseconds(exposed_at))}"

    @property
    def first_exposure(self) -> datetime | None:
        """When the unit entered the release, in whichever state; None if it did not."""
        entries = self._entries_since(min(self.population.candidates.values(), default=0))
        span = entry_span(entries.units(name, RELEASE_SCOPE) for name in entries.layout.variations)
        return to_datetime(span.since) if span else None

    def _entries_since(self, since: Instant) -> EntrySet:
        """Return this unit's entries in the comparisons that began at `since`."""
        return self.population.entries(since, self.attribute, (self.unit_id,))

    def _cohorts(self, unit: str | None) -> list[Cohort]:
        """Return the cohorts that this unit's variation is part of, for a metric's kind of unit."""
        population = self.population
        candidates = [name for name in population.candidates if self.variation in {population.control, name}]
        return [population.cohort(name, PHASE_SCOPE, unit) for name in candidates]

    def _values_by_entry_time(self, metric: Metric) -> dict[Instant, float]:
        """Return the unit's own value, or for a metric per customer the values of customers that entered with it."""
        if metric.unit == self.attribute:
            return _read_values(self._group, metric, assigned_id=None)
        customers = self.population.units_by_variation(metric.unit)[self.variation or ""]
        return customers.summarise(_read_values, metric, self.unit_id)

    def _why_left_out(self, cohort: Cohort, metric: Metric, entered_at: Instant) -> LeftOut | None:
        """Return why a cohort leaves out the values of units with this entry time; None if it counts them."""
        measured = measure(cohort, metric, so_far=self.population.is_provisional)
        if _is_during(entered_at, measured.interrupted):
            return "interrupted"
        return "uncovered" if _is_during(entered_at, measured.uncovered) else None

    @cached_property
    def _outages(self) -> list[TimeSpan]:
        """The offline spans, and the `aftermaths`: spans in which the unit's outcomes follow a call in an outage."""
        outages = self.population.experiment.spans_of_states(["offline"])
        if "aftermaths" not in self._group.entries.columns:
            return outages
        aftermaths = [TimeSpan(since, until) for since, until in self._group["aftermaths"][0].as_py()]
        return outages + aftermaths

    @cached_property
    def _group(self) -> UnitGroup:
        """A group with only this unit."""
        units = self.population.units_by_variation(self.attribute, (self.unit_id,))[self.variation or ""]
        [group] = units.entries.map_blocks(partial(EntryTable.group, variation=units.variation, scope=PHASE_SCOPE))
        return group


def _read_values(group: UnitGroup, metric: Metric, assigned_id: str | None) -> dict[int, float]:
    """Return a metric by entry time: of all units, or of the customers that entered with this assigned unit."""
    values = values_of(group, metric, np.ones(len(group), bool)).means
    rows = slice(None) if assigned_id is None else np.array(group["assigned_id"]) == assigned_id
    return dict(zip(group.entered_at[rows].tolist(), values[rows].tolist(), strict=True))


def _is_during(time: Instant, spans: Iterable[TimeSpan]) -> bool:
    return any(span.contains(np.array(time)) for span in spans)
