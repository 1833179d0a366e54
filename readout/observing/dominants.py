"""Finds the units and customers that weigh enough to decide a metric, and measures it without each."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from contracts.flags import Metric, Ratio
from readout.observed import Dominant
from readout.observing.samples import Sampler
from readout.thresholds import DOMINANT_SHARE, MANY
from sinks.formats.arrays import Booleans
from sinks.population.cohort import Both, Cohort, Values
from sinks.population.population import Population

_ID_NAME: Final = re.compile(r"(^|[_.-])(id|ID)$|[a-z](Id|ID)$")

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


class _Holder(NamedTuple):
    """A `Dominant` before it is measured, with its units."""

    attribute: str | None
    value: str
    share: float
    whole: Literal["units", "calls", "total"]
    rows: Both[Booleans]


@dataclass(frozen=True)
class Dominance:
    """Finds what dominates the units of one cohort."""

    population: Population
    cohort: Cohort
    _names: dict[tuple[str | None, int], str] = field(default_factory=dict)

    def of_metric(self, sampler: Sampler, metric: Metric | Ratio) -> list[Dominant]:
        """Return the dominant values of ID attributes, and the units with most of the metric's calls or total."""
        is_bounded = metric.kind in {"proportion", "quantile"}  # so that a unit's value alone cannot dominate
        return _measure(sampler, [*self._customers, *self._heavy_units(sampler.values, is_bounded=is_bounded)])

    def of_units(self, sampler: Sampler) -> list[Dominant]:
        """Return the first of these, for a share in which each unit counts once."""
        return _measure(sampler, self._customers)

    @cached_property
    def _customers(self) -> list[_Holder]:
        """The dominant values of the attributes that are named like an ID, or have too many values for segments."""
        groups = self.cohort.groups
        query = groups.control.entries.query
        holders = []
        for attribute in query.attributes:
            columns = Both(*(group.attribute(attribute) for group in groups))
            names = columns.control.values
            if _ID_NAME.search(attribute) or len(names) > MANY:
                for code, share, rows in _frequent([column.codes for column in columns]):
                    holders += [] if names[code] is None else [_Holder(attribute, names[code], share, "units", rows)]

        for attribute in query.ids:
            for hashed, share, rows in _frequent([group.id_hashes(attribute) for group in groups]):
                holders += [_Holder(attribute, self._name(attribute, hashed), share, "units", rows)] if hashed else []
        return holders

    def _heavy_units(self, values: Both[Values], *, is_bounded: bool) -> Iterator[_Holder]:
        """Yield the heaviest unit, together with all others that are dominant: one script seldom comes alone."""
        has_calls = values.control.is_per_call
        if is_bounded and not has_calls:
            return

        heaviest = (0.0, 0)
        rows = []
        for group, own in zip(self.cohort.groups, values, strict=True):
            amounts = own.size if has_calls and own.size is not None else np.abs(own.total)
            amounts = np.where(own.is_due & (amounts > 0), amounts, 0)
            total = amounts.sum() if np.count_nonzero(amounts) >= MANY else np.inf
            rows.append(amounts >= DOMINANT_SHARE * total)
            if rows[-1].any():
                heaviest = max(heaviest, (float(amounts.max() / total), int(group["unit"][amounts.argmax()])))

        share, hashed = heaviest
        if share:
            attribute = self.cohort.groups.control.entries.query.unit
            yield _Holder(
                attribute, self._name(attribute, hashed), share, "calls" if has_calls else "total", Both(*rows)
            )

    def _name(self, attribute: str | None, hashed: int) -> str:
        """Return the ID that has a hash; entries keep no IDs, which would take most of their memory."""
        if (attribute, hashed) not in self._names:
            parameters = {"flag_key": self.population.history.contract.flag_key, "attribute": attribute, "hash": hashed}
            rows = self.population.connection.execute(_NAME, parameters).fetchall()
            self._names[attribute, hashed] = rows[0][0] if rows else "(deleted)"
        return self._names[attribute, hashed]


def _frequent(columns: Sequence[npt.NDArray[np.integer]]) -> Iterator[tuple[int, float, Both[Booleans]]]:
    """Yield the values that a dominant share of one variation's units has, with that share and their rows."""
    sampled: dict[int, float] = {}
    for column in (column for column in columns if len(column) >= MANY):
        sample = column if len(column) <= _SAMPLE else np.random.default_rng(0).choice(column, _SAMPLE)
        values, counts = np.unique(sample, return_counts=True)
        for row in np.flatnonzero(counts >= DOMINANT_SHARE / 2 * len(sample)):
            sampled[int(values[row])] = max(sampled.get(int(values[row]), 0), counts[row] / len(sample))

    # One more, since the most frequent value may be the absence of the attribute.
    for value in sorted(sampled, key=lambda value: (-sampled[value], value))[: _MOST_VALUES + 1]:
        rows = Both(*(column == value for column in columns))
        share = max(float(own.mean()) for own in rows if len(own) >= MANY)
        if share >= DOMINANT_SHARE:
            yield value, share, rows


def _measure(sampler: Sampler, holders: Sequence[_Holder]) -> list[Dominant]:
    return [
        Dominant(attribute, value, share, whole, sampler.pair([np.flatnonzero(~own) for own in rows]))
        for attribute, value, share, whole, rows in holders
    ]
