"""Determines how one unit counts in the readout, using the same code that selects the readout's units."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime
from functools import cache, cached_property
from typing import NamedTuple, Self

import duckdb
import numpy as np

from contracts.flags import Metric
from contracts.times import to_datetime, to_microseconds
from readout.unit_result import LeftOut
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.entries import UnitGroup
from unit_metrics.population.history import ExperimentHistory
from unit_metrics.population.population import PHASE_SCOPE, RELEASE_SCOPE, ExperimentPopulation
from unit_metrics.population.progress import Progress
from unit_metrics.population.traffic import TimeSpan
from unit_metrics.population.values import values_of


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
    def read(
        cls,
        connection: duckdb.DuckDBPyConnection,
        history: ExperimentHistory,
        unit_id: str,
        attribute: str | None,
        progress: Progress,
    ) -> Self:
        contract = history.contract
        control = contract.control or next(iter(contract.variations))
        phase = history.phase_at(time.time_ns() // 1_000)
        population = ExperimentPopulation(connection, history, phase, control, progress=progress)
        entered = (name for name, group in population.groups(attribute, unit_id).items() if len(group))
        return cls(population, unit_id, attribute, next(entered, None))

    @cached_property
    def is_compared(self) -> bool:
        """Whether the unit has weight in any comparison. It has none if it entered after a rollback, for example."""
        for cohort in self._cohorts(self.attribute):
            side = cohort.names.index(self.variation)
            since = self.population.candidates[cohort.names.candidate]
            unit_group = self.population.entries(since, self.attribute, self.unit_id).group(
                cohort.names[side], PHASE_SCOPE
            )
            if cohort.weights[side][np.searchsorted(cohort.groups[side].entered_at, unit_group.entered_at)].any():
                return True
        return not self.population.candidates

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
        population = self.population
        group = self._group
        known_until = np.min(population.horizon.known_until(metric, group["partition"]))
        has_ended = bool(group.entered_at[0] + metric.window.minimum <= known_until)

        # A customer's value belongs to the unit with which the customer entered.
        rows = np.array([0])
        if metric.unit != self.attribute:
            group = population.groups(metric.unit)[self.variation or ""]
            rows = np.flatnonzero(np.array(group["assigned_id"]) == self.unit_id)
        if (
            not len(rows)
            or not has_ended
            or group.entered_at[rows[0]] < population.horizon.known_since(metric, population.history)
        ):
            return UnitValue(None, has_ended)

        reasons = [
            self._why_left_out(cohort, metric, group.entered_at[rows[0]]) for cohort in self._cohorts(metric.unit)
        ]
        if reasons and all(reasons):
            return UnitValue(None, has_ended, reasons[0])
        value = values_of(group, metric, np.ones(len(group), bool)).means[rows[0]]
        return UnitValue(None if np.isnan(value) else float(value), has_ended)

    def is_from_outage(self, time: datetime) -> bool:
        """Return whether a record of the unit is from an outage, or follows a call during an outage."""
        return _is_during(to_microseconds(time), self._outages)

    def reason_against(self, exposed_at: datetime) -> str:
        """Say why an exposure of the unit does not count."""
        return f"it was exposed {self.population.explain_no_entry(to_microseconds(exposed_at))}"

    @property
    def first_exposure(self) -> datetime | None:
        """When the unit entered the release, in whichever state; None if it did not."""
        since = min(self.population.candidates.values(), default=0)
        entries = self.population.entries(since, self.attribute, self.unit_id)
        times = [time for name in entries.variations for time in entries.group(name, RELEASE_SCOPE).entered_at]
        return to_datetime(int(min(times))) if times else None

    @cached_property
    def _cohorts(self) -> Callable[[str | None], list[Cohort]]:
        """A function that returns the cohorts of this unit's variation, given a metric's `unit`.

        It is cached, so that each cohort's weights and traffic stops are computed once.
        """
        population = self.population
        candidates = [name for name in population.candidates if self.variation in {population.control, name}]
        return cache(lambda unit: [population.cohort(name, PHASE_SCOPE, unit) for name in candidates])

    def _why_left_out(self, cohort: Cohort, metric: Metric, entered_at: int) -> LeftOut | None:
        measured = cohort.measure(metric, so_far=self.population.is_provisional)
        if _is_during(entered_at, measured.interrupted):
            return "interrupted"
        return "uncovered" if _is_during(entered_at, measured.uncovered) else None

    @cached_property
    def _outages(self) -> list[TimeSpan]:
        outages = self.population.history.spans_of_states(["offline"])
        if "aftermaths" not in self._group.entries.columns:
            return outages
        return [*outages, *(TimeSpan(*limits) for limits in self._group["aftermaths"][0].as_py())]

    @cached_property
    def _group(self) -> UnitGroup:
        return self.population.groups(self.attribute, self.unit_id)[self.variation or ""]


def _is_during(time: int, spans: Iterable[TimeSpan]) -> bool:
    return any(span.contains(np.array(time)) for span in spans)
