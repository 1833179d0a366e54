"""Identifies the variation whose route a call ran, from the model, prompt and settings that the call reports.

Each distinct report is classified in Python and joined in SQL, so that the rules for model names exist only once.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.flags import Route
from contracts.model_names import is_snapshot_of
from unit_metrics.population.history import ExperimentHistory

RouteReport = tuple[str | None, str | None, str | None, str | None]
"""The model, prompt version, retrieval profile and settings of a call; None for each part that it does not report."""

_CACHE: Final = re.compile(r"(.*[\W_])?cache", re.IGNORECASE)

_SCHEMA: Final = pa.schema(
    [
        ("report", pa.uint64()),
        ("variation_number", pa.uint16()),
        ("has_drifted", pa.bool_()),
        ("is_cache_hit", pa.bool_()),
        ("evaluation_names", pa.list_(pa.string())),  # the event names that are flag evaluations
        # Bit masks, with one bit for each compared variation. A bit is set if that variation's route:
        ("answered", pa.int64()),  # produced an answer with this report
        ("tried", pa.int64()),  # is assumed to have been tried by an unanswered call
        ("after_fallback", pa.int64()),  # may still have run if a fallback was used
    ]
)


def reported_routes(history: ExperimentHistory, variations: Sequence[str], numbered: Sequence[str]) -> pa.Table:
    """Return a row for each combination of assigned variation and reported route in the flag's traffic.

    `variations` lists the compared variations, with control first. `numbered` lists all variations; a variation's
    number is its index in that list.
    """
    contract = history.contract
    traffic = history.traffic
    test = _ComparedRoutes({name: contract.variations[name] for name in variations}, variations[0])
    reports = traffic.variation.zip_with(traffic.route)

    def bits(names: Iterable[str]) -> int:
        return sum(1 << variations.index(name) for name in names)

    planned_routes = {name: history.planned_routes(name) for name in contract.variations}
    rows = []
    for key, row in zip(*np.unique(traffic.report, return_index=True), strict=True):
        assigned, report = reports.values[reports.codes[row]]
        planned = planned_routes.get(assigned, [Route()])
        evaluations = np.unique(traffic.event.codes[traffic.is_evaluation & (traffic.report == key)])
        matching = [name for name in variations if test.has_run(name, assigned, report)]
        possible_after_fallback = [name for name in variations if name != assigned or test.survives_fallback(name)]
        is_cache_hit = any(report[0] == name and _CACHE.fullmatch(name) for name in planned[-1].models)

        rows.append(
            {
                "report": int(key),
                "variation_number": numbered.index(assigned),
                "has_drifted": all(route.drift(*report) for route in planned),
                "is_cache_hit": is_cache_hit,
                "evaluation_names": [traffic.event.values[code] for code in evaluations],
                "answered": bits(matching),
                "tried": bits({assigned}.intersection(variations)),
                "after_fallback": bits(possible_after_fallback),
            }
        )
    return pa.Table.from_pylist(rows, _SCHEMA)


@dataclass(frozen=True, slots=True)
class _ComparedRoutes:
    """The routes of the compared variations.

    Routes are told apart only by the parts (dimensions), such as the model, in which they differ from control's route.
    """

    routes: Mapping[str, Route]
    control: str

    def has_run(self, variation: str, assigned: str, report: RouteReport) -> bool:
        """Return whether an answer to a unit of the variation `assigned` came from the route of `variation`.

        If both routes accept the answer, the more specific route has run. In a tie, the assigned route has run.
        """
        changed = self._differing_dimensions(variation)
        if not changed:
            return variation == assigned

        route = self.routes[variation]
        if changed.intersection(route.drift(*report)):
            return False

        if variation == assigned:
            rivals = [self.control] if variation != self.control else [*self.routes]
            return not any(self._is_more_specific(rival, variation, report) for rival in rivals)
        also_matches_assigned = assigned in self.routes and not changed.intersection(
            self.routes[assigned].drift(*report)
        )
        return not also_matches_assigned or self._is_more_specific(variation, assigned, report)

    def survives_fallback(self, variation: str) -> bool:
        """Return whether the test changes only what a fallback model keeps: the prompt or the retrieval."""
        changed = self._differing_dimensions(variation)
        return bool(changed) and changed <= {"prompt_version", "retrieval_profile"}

    def _differing_dimensions(self, variation: str) -> set[str]:
        """Return the dimensions in which a route differs from control's, or control's route from the candidates'."""
        others = [self.control] if variation != self.control else [name for name in self.routes if name != variation]
        differences = [self.routes[variation].conflicts(self.routes[other]) for other in others]
        return set().union(*differences) if all(differences) else set()

    def _is_more_specific(self, variation: str, other: str, report: RouteReport) -> bool:
        """Return whether `variation` names the reported model snapshot, while `other` names only its alias."""
        route = self.routes[variation]
        alias = self.routes[other]
        if report[0] is None or route.model_route is None or alias.model_route is None:
            return False
        if route.conflicts(alias).keys() & route.drift(*report):
            return False
        return is_snapshot_of(route.model_route, alias.model_route)
