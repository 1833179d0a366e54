"""How one unit counts in the readout, by the code that selects the readout's units."""

import time
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Self

import duckdb
import numpy as np

from contracts.flags import Metric
from contracts.times import to_datetime, to_microseconds
from sinks.population.entries import Group
from sinks.population.history import History
from sinks.population.population import RELEASE, Population
from sinks.population.traffic import Span
from sinks.population.values import values_of


@dataclass(frozen=True)
class UnitEntry:
    """The entry of a unit in the compared phase."""

    population: Population
    """It has no other unit of this kind."""
    variation: str | None
    """None if the unit does not count."""

    @classmethod
    def read(
        cls, connection: duckdb.DuckDBPyConnection, history: History, unit_id: str, attribute: str | None = None
    ) -> Self:
        """Read the entry of an assigned unit, or of one that an attribute names, such as a customer."""
        contract = history.contract
        control = contract.control or next(iter(contract.variations))
        phase = history.phase_at(time.time_ns() // 1_000)
        population = Population(connection, history, phase, control, only=unit_id, only_of=attribute)
        counted = (name for name, group in population.groups(attribute).items() if len(group))
        return cls(population, next(counted, None))

    @property
    def assigned_id(self) -> str:
        """The assigned unit with which a customer, or another such unit, has entered."""
        return str(self._group["assigned_id"][0].as_py())

    @property
    def entered_at(self) -> datetime:
        return to_datetime(int(self._group.entered_at[0]))

    @property
    def known_until(self) -> datetime:
        return to_datetime(int(self.population.horizon.of_partitions(self._group["partition"])[0]))

    def has(self, mark: str) -> bool:
        return bool(self._group[mark][0])

    def value(self, metric: Metric) -> tuple[float | None, bool]:
        """Return the unit's value of a metric, and whether its window has ended."""
        population, group = self.population, self._group
        known_until = np.min(population.horizon.known_until(metric, group["partition"]))
        has_ended = bool(group.entered_at[0] + metric.window_us <= known_until)

        # A customer's value belongs to the unit with which the customer entered.
        rows = np.array([0])
        if metric.unit != population.only_of:
            group = population.groups(metric.unit)[self.variation or ""]
            rows = np.flatnonzero(np.array(group["assigned_id"]) == population.only)
        if (
            not len(rows)
            or not has_ended
            or group.entered_at[rows[0]] < population.horizon.known_since(metric, population.history)
        ):
            return None, has_ended

        value = values_of(group, metric, np.ones(len(group), bool)).means[rows[0]]
        return (None if np.isnan(value) else float(value)), has_ended

    def is_left_out(self, time: datetime) -> bool:
        """Return whether a record of the unit is from an outage, or follows a call during one."""
        microseconds = to_microseconds(time)
        return any(since <= microseconds < until for since, until in self._left_out)

    def reason_against(self, exposed_at: datetime) -> str:
        """Say why an exposure of the unit does not count."""
        return f"it was exposed {self.population.why_not_at(to_microseconds(exposed_at))}"

    @property
    def first_exposure(self) -> datetime | None:
        """When the unit entered the release, in whichever state; None if it did not."""
        population = self.population
        entries = population.entries(min(population.candidates.values(), default=0), population.only_of)
        times = [time for name in entries.variations for time in entries.group(name, RELEASE).entered_at]
        return to_datetime(int(min(times))) if times else None

    @cached_property
    def _left_out(self) -> list[Span]:
        outages = self.population.history.during(["offline"])
        if "aftermaths" not in self._group.entries.columns:
            return outages
        return [*outages, *(Span(*limits) for limits in self._group["aftermaths"][0].as_py())]

    @cached_property
    def _group(self) -> Group:
        return self.population.groups(self.population.only_of)[self.variation or ""]
