"""Finds influential units and customers, and measures a metric without each of them (a leave-one-out analysis).

A unit or customer is influential if it has 5% of a variation's units, calls or total. For example, a script that causes
30% of control's cost makes the candidate look cheap, so the verdict must also hold without the script.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import groupby
from typing import Final, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from contracts.comparison import ControlAndCandidate
from contracts.flags import Metric, RatioMetric
from readout.observe.samples import MetricSampler
from readout.observed import InfluentialUnit, SamplePair
from readout.thresholds import DOMINANT_SHARE, MIN_UNITS_FOR_ABSENCE
from sinks.formats.arrays import Booleans
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.population import ExperimentPopulation
from unit_metrics.population.values import Floats, GroupValues

_ID_NAME: Final = re.compile(
    r"(?i:(^|[_.-])(id|uuid|guid)$|^(customer|tenant|account|org|organi[sz]ation|company|workspace|user)([_.-]?name)?$)"
    r"|[a-z](Id|ID|Uuid|UUID)$"
)

_MAX_VALUES_PER_ATTRIBUTE: Final = 3
"""How many IDs of one attribute are checked. The limit is low, because each ID takes another pass over all units."""

_SAMPLE_SIZE: Final = 10_000
"""The size of the random sample in which influential IDs are searched. It is large enough not to miss any."""

_ID_BY_HASH: Final = """
    SELECT name
    FROM (
        SELECT if($attribute IS NULL, unit_id, source.value_of(attributes, $attribute)) AS name
        FROM source.records
        WHERE flag_key = $flag_key AND kind = 'exposure'
    )
    WHERE hash(name) = $hash::UBIGINT
    LIMIT 1
"""

_Whole = Literal["units", "calls", "total"]


class _Contributor(NamedTuple):
    """An `InfluentialUnit` with its rows, before the metric is measured without it."""

    attribute: str | None
    value: str
    share: float
    whole: _Whole
    rows: ControlAndCandidate[Booleans]
    more: int = 0


class _IdAttribute(NamedTuple):
    """An ID attribute, with a numeric code for each unit. `value_of` returns a code's ID, or None for no ID."""

    attribute: str
    columns: Sequence[npt.NDArray[np.integer]]
    value_of: Callable[[int], str | None]


@dataclass(frozen=True)
class InfluenceFinder:
    """Finds the influential units and customers of one cohort."""

    population: ExperimentPopulation
    cohort: Cohort
    _names: dict[tuple[str | None, int], str] = field(default_factory=dict)

    def of_metric(self, sampler: MetricSampler, metric: Metric | RatioMetric) -> list[InfluentialUnit]:
        """Return the customers and units that have a large share of the units, or of the metric's sums."""
        contributors = [*self._large_customers]
        for whole, amounts in _sums(sampler.values, metric):
            contributors += [*self._heavy_units(whole, amounts), *self._customers(whole, amounts)]
        return [
            *_measure_without(sampler, contributors),
            *(self._influential_groups(sampler) if metric.role == "primary" else ()),
        ]

    def of_units(self, sampler: MetricSampler) -> list[InfluentialUnit]:
        """Return only the customers with a large share of the units, for a rate in which each unit counts once."""
        return _measure_without(sampler, self._large_customers)

    def _influential_groups(self, sampler: MetricSampler) -> Iterator[InfluentialUnit]:
        """Yield an attribute's influential values as one group, if they cause most of the effect.

        The group must have under half of the units.

        A larger group is not left out, because even an effect that all units share would then often lose significance.
        """
        for _, of_attribute in groupby(self._large_customers, lambda contributor: contributor.attribute):
            largest, *others = contributors = [*of_attribute]
            rows = ControlAndCandidate(
                *map(np.logical_or.reduce, zip(*(contributor.rows for contributor in contributors), strict=True))
            )
            share = max(float(is_member.mean()) for is_member in rows if len(is_member))
            if others and 2 * share < 1:
                [group] = _measure_without(sampler, [largest._replace(share=share, rows=rows, more=len(others))])
                effect = _effect(sampler.pair())
                if effect and 2 * _effect(group.others) / effect < 1:
                    yield group

    @cached_property
    def _large_customers(self) -> list[_Contributor]:
        return [
            *self._customers(
                "units", ControlAndCandidate(*(np.broadcast_to(1.0, len(group)) for group in self.cohort.groups))
            )
        ]

    @cached_property
    def _ids(self) -> list[_IdAttribute]:
        """The attributes that are named like an ID, or have too many values for segments."""
        groups = self.cohort.groups
        query = groups.control.entries.query
        id_attributes = []
        for attribute in query.attributes:
            columns = ControlAndCandidate(*(group.attribute(attribute) for group in groups))
            names = columns.control.values
            if _ID_NAME.search(attribute) or len(names) > MIN_UNITS_FOR_ABSENCE:
                id_attributes.append(
                    _IdAttribute(
                        attribute, ControlAndCandidate(*(column.codes for column in columns)), names.__getitem__
                    )
                )

        for attribute in query.ids:
            hashes = ControlAndCandidate(*(group.id_hashes(attribute) for group in groups))
            id_attributes.append(_IdAttribute(attribute, hashes, partial(self._look_up_id, attribute)))
        return id_attributes

    def _customers(self, whole: _Whole, amounts: ControlAndCandidate[Floats]) -> Iterator[_Contributor]:
        """Yield each dominant value of an ID attribute."""
        for attribute, columns, value_of in self._ids:
            for number, rows in _find_large_values(columns, amounts):
                if (value := value_of(number)) is not None:
                    yield _Contributor(attribute, value, _share(amounts, rows), whole, rows)

    def _heavy_units(self, whole: _Whole, amounts: ControlAndCandidate[Floats]) -> Iterator[_Contributor]:
        """Yield the heaviest unit, grouped with all other influential units, because there may be several bots."""
        totals = [*map(_total, amounts)]
        rows = ControlAndCandidate(
            *(column >= DOMINANT_SHARE * total for column, total in zip(amounts, totals, strict=True))
        )
        if count := int(sum(map(np.count_nonzero, rows))):
            side = int(
                np.argmax([column.max(initial=0) / total for column, total in zip(amounts, totals, strict=True)])
            )
            group = self.cohort.groups[side]
            attribute = group.entries.query.unit
            name = self._look_up_id(attribute, int(group["unit"][amounts[side].argmax()]))
            yield _Contributor(attribute, name or "", _share(amounts, rows), whole, rows, count - 1)

    def _look_up_id(self, attribute: str | None, hashed: int) -> str | None:
        """Look up the ID that has this hash. Entries store no IDs, to save memory."""
        if not hashed:
            return None
        if (attribute, hashed) not in self._names:
            parameters = {"flag_key": self.population.history.contract.flag_key, "attribute": attribute, "hash": hashed}
            rows = self.population.connection.execute(_ID_BY_HASH, parameters).fetchall()
            self._names[attribute, hashed] = rows[0][0] if rows else "(deleted)"
        return self._names[attribute, hashed]


def _sums(
    values: ControlAndCandidate[GroupValues], metric: Metric | RatioMetric
) -> Iterator[tuple[_Whole, ControlAndCandidate[Floats]]]:
    """Yield what each unit adds to the sums of a metric. One value cannot dominate a proportion or a quantile."""

    def due_amounts(columns: Iterable[Floats]) -> ControlAndCandidate[Floats]:
        return ControlAndCandidate(
            *(
                np.where(side.is_due & ~np.isnan(column), np.abs(column), 0)
                for side, column in zip(values, columns, strict=True)
            )
        )

    sizes = [side.size for side in values if side.size is not None]
    if sizes:
        yield "calls" if metric.per_call else "total", due_amounts(sizes)
    if not metric.per_call and metric.kind not in {"proportion", "quantile"}:
        yield "total", due_amounts(side.total for side in values)


def _find_large_values(
    columns: Sequence[npt.NDArray[np.integer]], amounts: ControlAndCandidate[Floats]
) -> Iterator[tuple[int, ControlAndCandidate[Booleans]]]:
    """Yield the ID codes that have a dominant share of a variation's total, with their units; the largest first."""
    sampled: dict[int, float] = {}
    for column, unit_amounts in zip(columns, amounts, strict=True):
        if np.isfinite(total := _total(unit_amounts)):
            places = np.sort(np.random.default_rng(0).uniform(0, total, _SAMPLE_SIZE))
            values, counts = np.unique(
                column.take(np.searchsorted(unit_amounts.cumsum(), places), mode="clip"), return_counts=True
            )
            for row in np.flatnonzero(counts >= DOMINANT_SHARE / 2 * _SAMPLE_SIZE):
                sampled[int(values[row])] = max(sampled.get(int(values[row]), 0), counts[row])

    # Take one extra value, because the most frequent value may be the absence of the attribute.
    for value in sorted(sampled, key=lambda value: (-sampled[value], value))[: _MAX_VALUES_PER_ATTRIBUTE + 1]:
        rows = ControlAndCandidate(*(column == value for column in columns))
        if _share(amounts, rows) >= DOMINANT_SHARE:
            yield value, rows


def _share(amounts: ControlAndCandidate[Floats], rows: ControlAndCandidate[Booleans]) -> float:
    """Return the selected units' share of a variation's total, in the variation where that share is largest."""
    return max(
        float(column[is_counted].sum()) / _total(column) for column, is_counted in zip(amounts, rows, strict=True)
    )


def _total(amounts: Floats) -> float:
    """Return the sum of the amounts, as the denominator for shares.

    If only a few units contribute, large shares are normal. The result is then infinity, so that every share is 0.
    """
    return float(amounts.sum()) if np.count_nonzero(amounts) >= MIN_UNITS_FOR_ABSENCE else np.inf


def _effect(pair: SamplePair) -> float:
    return (
        pair.candidate.summary.value - pair.control.summary.value
        if pair.control.summary and pair.candidate.summary
        else 0.0
    )


def _measure_without(sampler: MetricSampler, contributors: Sequence[_Contributor]) -> list[InfluentialUnit]:
    """Measure the metric without each contributor. A contributor that is listed twice is measured once."""
    distinct: dict[tuple[str | None, str, int], _Contributor] = {}
    for contributor in contributors:
        distinct.setdefault((contributor.attribute, contributor.value, contributor.more), contributor)
    return [
        InfluentialUnit(
            attribute, value, share, whole, sampler.pair([np.flatnonzero(~is_member) for is_member in rows]), more
        )
        for attribute, value, share, whole, rows, more in distinct.values()
    ]
