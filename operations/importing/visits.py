"""Checks whether a yes-or-no field gives the same result per unit (`any`) and per visit (`each`).

A candidate that solves 75% of first visits and 43% of later visits, against 55% of both, has more users with any
success, but solves fewer visits. The name `solved` does not say which of these the user means.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple, Self

import duckdb

from contracts.flag_files.fields import Goal

_CLEAR: Final = 3.0
"""The standard errors from which a difference is beyond chance, about as in a sequential test."""

_MAY_WIN: Final = 2.0
"""The standard errors from which a gain may win, as with --single-look."""

_SUMS: Final = """
    SELECT variation, count(*), count_if(yes > 0), sum(yes), sum(visits), sum(yes ** 2), sum(yes * visits),
        sum(visits ** 2)
    FROM (
        SELECT variation, sum(answer) AS yes, count(*) AS visits FROM ({visits})
        WHERE answer IS NOT NULL GROUP BY variation, unit
    )
    GROUP BY variation
"""


class VisitQuery(NamedTuple):
    """A query with a row per visit, and the columns `unit`, `variation` and `answer`, which is 0 or 1."""

    connection: duckdb.DuckDBPyConnection
    sql: str


class Share(NamedTuple):
    """An estimated share, and the variance of that estimate."""

    value: float
    variance: float


class VisitSums(NamedTuple):
    """Sums over the units of a variation, of each unit's number of visits and number of yeses."""

    units: float
    units_with_yes: float
    yes: float
    visits: float
    yes_squared: float
    yes_times_visits: float
    visits_squared: float

    @classmethod
    def merge(cls, parts: Iterable[Sequence[float]]) -> Self:
        return cls(*(float(sum(column)) for column in zip(*parts, strict=True)))

    @property
    def per_unit(self) -> Share:
        """The share of the units with any yes."""
        share = self.units_with_yes / self.units
        return Share(share, share * (1 - share) / self.units)

    @property
    def per_visit(self) -> Share:
        """The share of the visits with a yes. Its variance is clustered by unit."""
        share = self.yes / self.visits
        residuals = self.yes_squared - 2 * share * self.yes_times_visits + share**2 * self.visits_squared
        return Share(share, max(residuals, 0) / self.visits**2)


class _Improvement(NamedTuple):
    """By how much a candidate's share is better than control's, relative to the mean of both."""

    estimate: float
    error: float

    @classmethod
    def of(cls, control: Share, candidate: Share, goal: Goal) -> Self:
        scale = (control.value + candidate.value) / 2 or 1
        change = (candidate.value - control.value) / scale
        return cls(change if goal == "increase" else -change, math.sqrt(control.variance + candidate.variance) / scale)

    def result(self, *, needs_gain: bool) -> Literal["worse", "open", "better"]:
        if self.estimate < -_CLEAR * self.error:
            return "worse"
        return "better" if needs_gain and self.estimate > _MAY_WIN * self.error else "open"


def _sum_by_variation(queries: Sequence[VisitQuery]) -> dict[str, VisitSums]:
    parts = defaultdict[str, list[Sequence[float]]](list)
    for query in queries:
        for variation, *sums in query.connection.sql(_SUMS.format(visits=query.sql)).fetchall():
            parts[variation].append(sums)
    return {variation: VisitSums.merge(own_parts) for variation, own_parts in parts.items()}


def describe_disagreement(queries: Sequence[VisitQuery], control: str, goal: Goal, *, is_primary: bool) -> str | None:
    """Return the shares of the first candidate whose result per unit is not its result per visit; else None.

    The two relative changes must also clearly differ. Otherwise one result is only more precise than the other.
    """
    sums = _sum_by_variation(queries)
    if control not in sums:
        return None

    base = sums.pop(control)
    for name, candidate in sorted(sums.items()):
        per_unit = _Improvement.of(base.per_unit, candidate.per_unit, goal)
        per_visit = _Improvement.of(base.per_visit, candidate.per_visit, goal)
        changes_differ = abs(per_unit.estimate - per_visit.estimate) > _CLEAR * max(per_unit.error, per_visit.error)
        if changes_differ and per_unit.result(needs_gain=is_primary) != per_visit.result(needs_gain=is_primary):
            return (
                f"In {name}, {candidate.per_unit.value:.1%} of the units have any yes, against "
                f"{base.per_unit.value:.1%} in {control}. But {candidate.per_visit.value:.1%} of its visits are a yes, "
                f"against {base.per_visit.value:.1%}."
            )
    return None
