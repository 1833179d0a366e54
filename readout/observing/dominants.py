"""Finds the units and customers that weigh enough to decide a metric, and measures it without each."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import groupby
from typing import Final, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from contracts.flags import Metric, Ratio
from readout.observed import Dominant, Pair
from readout.observing.samples import Sampler
from readout.thresholds import DOMINANT_SHARE, MANY
from sinks.formats.arrays import Booleans
from unit_metrics.population.cohort import Both, Cohort
from unit_metrics.population.population import Population
from unit_metrics.population.values import Floats, Values

_ID_NAME: Final = re.compile(
    r"(?i:(^|[_.-])(id|uuid|guid)$|^(customer|tenant|account|org|organi[sz]ation|company|workspace|user)([_.-]?name)?$)"
    r"|[a-z](Id|ID|Uuid|UUID)$"
)

_MOST_VALUES: Final = 3
"""Of one attribute. Each takes another pass over all units."""

_SAMPLE: Final = 10_000
"""Units among which a dominant value is sure to stand out."""

_NAME: Final = """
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


class _Holder(NamedTuple):
    """A `Dominant` before it is measured, with its units."""

    attribute: str | None
    value: str
    share: float
    whole: _Whole
    rows: Both[Booleans]
    more: int = 0


class _Ids(NamedTuple):
    """An ID attribute: a number for each unit, and the value that a number stands for; None for no value."""

    attribute: str
    columns: Sequence[npt.NDArray[np.integer]]
    value_of: Callable[[int], str | None]


@dataclass(frozen=True)
class Dominance:
    """Finds what dominates the units of one cohort."""

    population: Population
    cohort: Cohort
    _names: dict[tuple[str | None, int], str] = field(default_factory=dict)

    def of_metric(self, sampler: Sampler, metric: Metric | Ratio) -> list[Dominant]:
        """Return the values of ID attributes and the units that have much of the units, or of what the metric sums."""
        holders = [*self._by_units]
        for whole, amounts in _sums(sampler.values, metric):
            holders += [*self._heavy_units(whole, amounts), *self._customers(whole, amounts)]
        return [*_measure(sampler, holders), *(self._groups(sampler) if metric.role == "primary" else ())]

    def of_units(self, sampler: Sampler) -> list[Dominant]:
        """Return the first of these, for a share in which each unit counts once."""
        return _measure(sampler, self._by_units)

    def _groups(self, sampler: Sampler) -> Iterator[Dominant]:
        """Yield the dominant values of an attribute together, if they have most of the effect but not of the units.

        Without so many units, an effect that all have would often no longer be shown.
        """
        for _, of_attribute in groupby(self._by_units, lambda holder: holder.attribute):
            largest, *others = holders = [*of_attribute]
            rows = Both(*map(np.logical_or.reduce, zip(*(each.rows for each in holders), strict=True)))
            share = max(float(own.mean()) for own in rows if len(own))
            if others and 2 * share < 1:
                [group] = _measure(sampler, [largest._replace(share=share, rows=rows, more=len(others))])
                effect = _effect(sampler.pair())
                if effect and 2 * _effect(group.others) / effect < 1:
                    yield group

    @cached_property
    def _by_units(self) -> list[_Holder]:
        return [*self._customers("units", Both(*(np.broadcast_to(1.0, len(own)) for own in self.cohort.groups)))]

    @cached_property
    def _ids(self) -> list[_Ids]:
        """The attributes that are named like an ID, or have too many values for segments."""
        groups = self.cohort.groups
        query = groups.control.entries.query
        found = []
        for attribute in query.attributes:
            columns = Both(*(group.attribute(attribute) for group in groups))
            names = columns.control.values
            if _ID_NAME.search(attribute) or len(names) > MANY:
                found.append(_Ids(attribute, Both(*(column.codes for column in columns)), names.__getitem__))

        for attribute in query.ids:
            hashes = Both(*(group.id_hashes(attribute) for group in groups))
            found.append(_Ids(attribute, hashes, partial(self._name, attribute)))
        return found

    def _customers(self, whole: _Whole, amounts: Both[Floats]) -> Iterator[_Holder]:
        """Yield each dominant value of an ID attribute."""
        for attribute, columns, value_of in self._ids:
            for number, rows in _frequent(columns, amounts):
                if (value := value_of(number)) is not None:
                    yield _Holder(attribute, value, _share(amounts, rows), whole, rows)

    def _heavy_units(self, whole: _Whole, amounts: Both[Floats]) -> Iterator[_Holder]:
        """Yield the heaviest unit, together with all others that are dominant: one script seldom comes alone."""
        totals = [*map(_total, amounts)]
        rows = Both(*(own >= DOMINANT_SHARE * total for own, total in zip(amounts, totals, strict=True)))
        if count := int(sum(map(np.count_nonzero, rows))):
            side = int(np.argmax([own.max(initial=0) / total for own, total in zip(amounts, totals, strict=True)]))
            group = self.cohort.groups[side]
            attribute = group.entries.query.unit
            name = self._name(attribute, int(group["unit"][amounts[side].argmax()]))
            yield _Holder(attribute, name or "", _share(amounts, rows), whole, rows, count - 1)

    def _name(self, attribute: str | None, hashed: int) -> str | None:
        """Return the ID that has a hash; entries keep no IDs, which would take most of their memory."""
        if not hashed:
            return None
        if (attribute, hashed) not in self._names:
            parameters = {"flag_key": self.population.history.contract.flag_key, "attribute": attribute, "hash": hashed}
            rows = self.population.connection.execute(_NAME, parameters).fetchall()
            self._names[attribute, hashed] = rows[0][0] if rows else "(deleted)"
        return self._names[attribute, hashed]


def _sums(values: Both[Values], metric: Metric | Ratio) -> Iterator[tuple[_Whole, Both[Floats]]]:
    """Yield what each unit adds to the sums of a metric. Its value alone cannot dominate a proportion or a quantile."""

    def counted(columns: Iterable[Floats]) -> Both[Floats]:
        return Both(
            *(
                np.where(own.is_due & ~np.isnan(column), np.abs(column), 0)
                for own, column in zip(values, columns, strict=True)
            )
        )

    sizes = [own.size for own in values if own.size is not None]
    if sizes:
        yield "calls" if metric.per_call else "total", counted(sizes)
    if not metric.per_call and metric.kind not in {"proportion", "quantile"}:
        yield "total", counted(own.total for own in values)


def _frequent(
    columns: Sequence[npt.NDArray[np.integer]], amounts: Both[Floats]
) -> Iterator[tuple[int, Both[Booleans]]]:
    """Yield the values that have a dominant share of one variation's amounts, with their rows; the largest first."""
    sampled: dict[int, float] = {}
    for column, own in zip(columns, amounts, strict=True):
        if np.isfinite(total := _total(own)):
            places = np.sort(np.random.default_rng(0).uniform(0, total, _SAMPLE))
            values, counts = np.unique(
                column.take(np.searchsorted(own.cumsum(), places), mode="clip"), return_counts=True
            )
            for row in np.flatnonzero(counts >= DOMINANT_SHARE / 2 * _SAMPLE):
                sampled[int(values[row])] = max(sampled.get(int(values[row]), 0), counts[row])

    # One more, since the most frequent value may be the absence of the attribute.
    for value in sorted(sampled, key=lambda value: (-sampled[value], value))[: _MOST_VALUES + 1]:
        rows = Both(*(column == value for column in columns))
        if _share(amounts, rows) >= DOMINANT_SHARE:
            yield value, rows


def _share(amounts: Both[Floats], rows: Both[Booleans]) -> float:
    """Return the share that some units have in the variation in which they have most."""
    return max(float(own[is_counted].sum()) / _total(own) for own, is_counted in zip(amounts, rows, strict=True))


def _total(amounts: Floats) -> float:
    """Return the sum; infinite if so few units have any that a large share is nothing special."""
    return float(amounts.sum()) if np.count_nonzero(amounts) >= MANY else np.inf


def _effect(pair: Pair) -> float:
    return pair.candidate.arm.value - pair.control.arm.value if pair.control.arm and pair.candidate.arm else 0.0


def _measure(sampler: Sampler, holders: Sequence[_Holder]) -> list[Dominant]:
    """Return each holder once, as it came first."""
    once: dict[tuple[str | None, str, int], _Holder] = {}
    for holder in holders:
        once.setdefault((holder.attribute, holder.value, holder.more), holder)
    return [
        Dominant(attribute, value, share, whole, sampler.pair([np.flatnonzero(~own) for own in rows]), more)
        for attribute, value, share, whole, rows, more in once.values()
    ]
