"""Tells from what a call reports which variation's route it ran.

Python decides once for each report that occurs, so that the rules for model names exist once.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.flags import DIMENSIONS, Contract, Route
from contracts.models import pins
from sinks.population.traffic import Traffic

Report = tuple[str | None, str | None, str | None]
"""The model, prompt version and retrieval profile of a call; None for what it does not say."""

_SCHEMA: Final = pa.schema(
    [
        ("report", pa.uint64()),
        ("variation_number", pa.uint16()),
        ("has_drifted", pa.bool_()),
        # A bit for each compared variation:
        ("answered", pa.int64()),  # whose route an answer with this report is from
        ("tried", pa.int64()),  # whose route a call without an answer is taken to have tried
        ("after_fallback", pa.int64()),  # whose route may still have run if a fallback was used
    ]
)


def reported_routes(
    contract: Contract, variations: Sequence[str], traffic: Traffic, numbered: Sequence[str]
) -> pa.Table:
    """Return a row for each variation and report in the traffic.

    Control is the first of the compared `variations`. `numbered` has all variations, in the order of their numbers.
    """
    test = _Test({name: contract.variations[name] for name in variations}, variations[0])
    reports = traffic.variation.paired(traffic.route)

    def bits(names: Iterable[str]) -> int:
        return sum(1 << variations.index(name) for name in names)

    rows = []
    for key, row in zip(*np.unique(traffic.report, return_index=True), strict=True):
        named, report = reports.values[reports.codes[row]]
        planned = contract.variations.get(named)
        rows.append(
            {
                "report": int(key),
                "variation_number": numbered.index(named),
                "has_drifted": planned is not None and bool(planned.drift(*report)),
                "answered": bits(name for name in variations if test.has_run(name, named, report)),
                "tried": bits(name for name in variations if name == named),
                "after_fallback": bits(name for name in variations if name != named or test.survives_fallback(name)),
            }
        )
    return pa.Table.from_pylist(rows, _SCHEMA)


@dataclass(frozen=True, slots=True)
class _Test:
    """The routes that are compared. Only the dimensions count in which a route differs from control's."""

    routes: Mapping[str, Route]
    control: str

    def has_run(self, variation: str, named: str, report: Report) -> bool:
        """Return whether an answer to a unit of the variation `named` is from the route of `variation`.

        If both routes accept the answer, the more specific one has run, and otherwise that of the named variation.
        """
        changed = self._changed(variation)
        if not changed:
            return variation == named

        route = self.routes[variation]
        if changed.intersection(route.drift(*report)):
            return False

        if variation == named:
            rivals = [self.control] if variation != self.control else [*self.routes]
            return not any(self._is_more_specific(rival, variation, report) for rival in rivals)
        is_also_of_named = named in self.routes and not changed.intersection(self.routes[named].drift(*report))
        return not is_also_of_named or self._is_more_specific(variation, named, report)

    def survives_fallback(self, variation: str) -> bool:
        """Return whether the test changes only what a fallback model keeps: the prompt or the retrieval."""
        changed = self._changed(variation)
        return bool(changed) and "model_route" not in changed

    def _changed(self, variation: str) -> set[str]:
        """Return the dimensions that tell a route from control's; for control, from those of all candidates."""
        others = [self.control] if variation != self.control else [name for name in self.routes if name != variation]
        differences = [_differences(self.routes[variation], self.routes[other]) for other in others]
        return set().union(*differences) if all(differences) else set()

    def _is_more_specific(self, variation: str, other: str, report: Report) -> bool:
        """Return whether a variation pins the reported model, while the other has its alias at the same provider."""
        route = self.routes[variation]
        alias = self.routes[other]
        if report[0] is None or route.model_route is None or alias.model_route is None:
            return False
        if _differences(route, alias).intersection(route.drift(*report)):
            return False
        return pins(route.model_route, alias.model_route)


def _differences(one: Route, other: Route) -> set[str]:
    """Return the dimensions that both routes name, with different values."""
    named = [each for each in DIMENSIONS if None not in {getattr(one, each), getattr(other, each)}]
    return {each for each in named if getattr(one, each) != getattr(other, each)}
