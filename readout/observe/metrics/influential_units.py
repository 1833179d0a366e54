"""Finds influential units and customers, and measures a metric without each of them (a leave-one-out analysis).

A unit or customer is influential if it has 5% of a variation's units, calls or total. For example, a script that causes
30% of control's cost makes the candidate look cheap, so the verdict must also hold without the script.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import groupby
from typing import Final, Literal, NamedTuple

import numpy as np

from contracts.flags import Metric, RatioMetric
from contracts.metrics.intervals import ControlAndCandidate
from readout.observe.metrics.bursts import find_burst
from readout.observe.metrics.large_shares import (
    IdColumn,
    IdKey,
    LargeShares,
    ReadAmounts,
    find_large_shares,
    without_ids,
)
from readout.observe.metrics.samples import MetricSampler, all_units
from readout.observed import InfluentialUnit, SamplePair
from readout.thresholds import MIN_UNITS_FOR_ABSENCE
from unit_metrics.cohorts.cohort import Cohort
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import EntryTable, UnitGroup
from unit_metrics.kernel.arrays import Floats

_ID_NAME: Final = re.compile(
    r"(?i:(^|[_.-])(id|uuid|guid)$|^(customer|tenant|account|org|organi[sz]ation|company|workspace|user)([_.-]?name)?$)"
    r"|[a-z](Id|ID|Uuid|UUID)$"
)

_MAX_VALUES_PER_ATTRIBUTE: Final = 4
"""How many IDs of one attribute are checked. The absence of the attribute may take one of these places."""

_IDS_BY_HASH: Final = """
    SELECT DISTINCT hash(name), name
    FROM (
        SELECT if($attribute IS NULL, unit_id, source.value_of(attributes, $attribute)) AS name
        FROM source.records
        WHERE flag_key = $flag_key AND kind = 'exposure'
    )
    WHERE list_contains($hashes::UBIGINT[], hash(name))
    LIMIT $count
"""

_UNIT_COLUMN: Final = IdColumn("unit", "")

_Whole = Literal["units", "calls", "total"]


class _Contributor(NamedTuple):
    """An `InfluentialUnit`, before the metric is measured without it."""

    attribute: str | None
    values: Sequence[str]
    shares: ControlAndCandidate[float]
    whole: _Whole
    column: IdColumn
    keys: Sequence[IdKey]
    """The IDs to leave out, which `values` names."""


@dataclass(frozen=True)
class InfluenceFinder:
    """Finds the influential units and customers of one cohort."""

    population: ExperimentPopulation
    cohort: Cohort
    _names: dict[tuple[str | None, int], str] = field(default_factory=dict)

    def of_metric(self, sampler: MetricSampler, metric: Metric | RatioMetric) -> list[InfluentialUnit]:
        """Return the customers and units that have a large share of the units, or of the metric's sums."""
        contributors = [*self._large_customers]
        for whole, amounts in _amounts_of(metric, sampler.values):
            shares = find_large_shares(self.cohort, amounts, [_UNIT_COLUMN, *self.id_columns])
            contributors += [*self._heavy_units(whole, shares), *self._customers(whole, shares)]

        groups = self._influential_groups(sampler) if metric.role == "primary" else ()
        return [*(self._with_burst(each, metric) for each in self._measure_without(sampler, contributors)), *groups]

    def of_units(self, sampler: MetricSampler) -> list[InfluentialUnit]:
        """Return only the customers with a large share of the units, for a rate in which each unit counts once."""
        return self._measure_without(sampler, self._large_customers)

    def _with_burst(self, influential: InfluentialUnit, metric: Metric | RatioMetric) -> InfluentialUnit:
        is_one_unit = influential.attribute is None and not influential.more
        if not is_one_unit or influential.whole != "total" or isinstance(metric, RatioMetric):
            return influential
        burst = find_burst(self.population, self.cohort.names.candidate, metric, influential.value)
        return replace(influential, burst=burst)

    def _influential_groups(self, sampler: MetricSampler) -> Iterator[InfluentialUnit]:
        """Yield an attribute's large customers as one group, if they cause most of the effect.

        The group must have under half of the units. If more units were left out, even an effect that all units share
        would often lose its significance.
        """
        for column, of_column in groupby(self._large_customers, lambda customer: customer.column):
            customers = [*of_column]
            keys = [key for customer in customers for key in customer.keys]
            shares = self._unit_shares.combined_shares(column, keys)
            is_minority = 2 * max(shares) < 1
            if len(customers) > 1 and is_minority:
                everyone, others = sampler.pairs([all_units, without_ids(column, keys)])
                whole_effect = _effect(everyone)
                causes_most_of_effect = whole_effect != 0 and 2 * _effect(others) / whole_effect < 1
                if causes_most_of_effect:
                    values = [value for customer in customers for value in customer.values]
                    yield self._as_influential(customers[0]._replace(values=values, shares=shares), others)

    @cached_property
    def _large_customers(self) -> list[_Contributor]:
        """The customers with a large share of a variation's units."""
        return [*self._customers("units", self._unit_shares)] if self.id_columns else []

    @cached_property
    def _unit_shares(self) -> LargeShares:
        return find_large_shares(self.cohort, _one_per_unit, self.id_columns)

    @cached_property
    def id_columns(self) -> list[IdColumn]:
        """The attributes that are named like an ID, or have too many values for segments."""
        query = self.cohort.query
        values = self.cohort.units.control.entries.summarise(_sample_attribute_values) if query.attributes else {}
        texts = [
            name for name in query.attributes if _ID_NAME.search(name) or len(values[name]) > MIN_UNITS_FOR_ABSENCE
        ]
        return [*(IdColumn("text", name) for name in texts), *(IdColumn("hash", name) for name in query.ids)]

    def _customers(self, whole: _Whole, shares: LargeShares) -> Iterator[_Contributor]:
        """Yield the largest influential values of each ID attribute."""
        for column in self.id_columns:
            for key in shares.influential_keys(column)[:_MAX_VALUES_PER_ATTRIBUTE]:
                # An integer is the hash of an ID. None stands for the units that lack the attribute.
                name = self.look_up_id(column.attribute, key) if isinstance(key, int) else key
                if name is not None:
                    yield _Contributor(
                        column.attribute, [name], shares.combined_shares(column, [key]), whole, column, [key]
                    )

    def _heavy_units(self, whole: _Whole, shares: LargeShares) -> Iterator[_Contributor]:
        """Yield the heaviest unit, grouped with all other influential units, because there may be several bots."""
        if keys := shares.influential_keys(_UNIT_COLUMN):
            attribute = self.cohort.query.unit
            names = self._look_up_ids(attribute, [int(key or 0) for key in keys])  # all keys of this column are hashes
            yield _Contributor(attribute, names, shares.combined_shares(_UNIT_COLUMN, keys), whole, _UNIT_COLUMN, keys)

    def look_up_id(self, attribute: str | None, hashed: int) -> str | None:
        """Look up the ID that has this hash; None for 0, which stands for no ID."""
        return self._look_up_ids(attribute, [hashed])[0] if hashed else None

    def _look_up_ids(self, attribute: str | None, hashes: Sequence[int]) -> list[str]:
        """Look up the IDs that have these hashes, in one pass over the lake. Entries store only hashes."""
        if unknown := [hashed for hashed in hashes if (attribute, hashed) not in self._names]:
            flag_key = self.population.experiment.contract.flag_key
            parameters = {"flag_key": flag_key, "attribute": attribute, "hashes": unknown, "count": len(unknown)}
            names = {row[0]: row[1] for row in self.population.reader.query(_IDS_BY_HASH, parameters)}
            self._names.update({(attribute, hashed): names.get(hashed, "(deleted)") for hashed in unknown})
        return [self._names[attribute, hashed] for hashed in hashes]

    def _measure_without(self, sampler: MetricSampler, contributors: Sequence[_Contributor]) -> list[InfluentialUnit]:
        """Measure the metric without each contributor. A contributor that is listed twice is measured once."""
        distinct: dict[tuple[str | None, ...], _Contributor] = {}
        for contributor in contributors:
            distinct.setdefault((contributor.attribute, *contributor.values), contributor)
        pairs = sampler.pairs([without_ids(contributor.column, contributor.keys) for contributor in distinct.values()])
        return [*map(self._as_influential, distinct.values(), pairs, strict=True)]

    def _as_influential(self, contributor: _Contributor, others: SamplePair) -> InfluentialUnit:
        value, *further = contributor.values
        share = max(contributor.shares)
        variation = self.cohort.names[contributor.shares.index(share)]
        return InfluentialUnit(
            contributor.attribute,
            value,
            share,
            contributor.whole,
            others,
            more=len(further),
            further_values=further,
            variation=variation,
        )


def _amounts_of(metric: Metric | RatioMetric, values: ReadValues) -> Iterator[tuple[_Whole, ReadAmounts]]:
    """Yield each sum of a metric that one unit could dominate: its label, and a function for each unit's amount.

    A unit's size is its number of calls, or its part of a ratio's denominator. One value cannot dominate a proportion
    or a quantile.
    """
    sizes = partial(_due_amounts, read_values=values, of_sizes=True)
    if metric.weighs_by_calls:
        yield "calls", sizes
        return
    if isinstance(metric, RatioMetric):
        yield "total", sizes
    if metric.kind not in {"proportion", "quantile"}:
        yield "total", partial(_due_amounts, read_values=values, of_sizes=False)


def _effect(pair: SamplePair) -> float:
    """Return the candidate's value minus control's; 0 if either has no value."""
    control, candidate = (sample.summary for sample in pair)
    return candidate.value - control.value if control and candidate else 0.0


def _one_per_unit(group: UnitGroup) -> Floats:
    return np.ones(len(group))


def _due_amounts(group: UnitGroup, read_values: ReadValues, *, of_sizes: bool) -> Floats:
    """Return the absolute value of each unit's total or size; 0 for a unit that does not count."""
    values = read_values(group)
    amounts = values.size if of_sizes and values.size is not None else values.total
    return np.where(values.is_due & ~np.isnan(amounts), np.abs(amounts), 0)


def _sample_attribute_values(block: EntryTable) -> dict[str, dict[str | None, None]]:
    """Return enough distinct values of each attribute to tell whether it has over `MIN_UNITS_FOR_ABSENCE`."""
    attributes = block.layout.query.attributes
    return {name: dict.fromkeys(block.attribute_values(name)[: MIN_UNITS_FOR_ABSENCE + 1]) for name in attributes}
