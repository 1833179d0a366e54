"""Tells from what a call reports which variation's route it ran, as conditions in SQL.

Python decides once for each route that was reported, so that the rules for model names exist once.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from contracts.flags import DIMENSIONS, Contract, Route
from sinks.population.traffic import Traffic
from sinks.query.sql_text import literal


class RouteTest(NamedTuple):
    """How to recognise the calls that ran a variation's route."""

    variation: str
    reported: str | None
    """A condition on what a call reports; None if that cannot tell the routes apart, so that its variation decides."""


def route_tests(contract: Contract, variations: Sequence[str], traffic: Traffic) -> Iterator[RouteTest]:
    """Yield a test for each variation, by the dimensions in which its route differs from those of the others."""
    routes = {name: contract.variations[name] for name in variations}
    for name, route in routes.items():
        differences = [_differences(route, other) for other_name, other in routes.items() if other_name != name]
        if differences and all(differences):
            yield RouteTest(name, _matches(route, set().union(*differences), traffic))
        else:
            yield RouteTest(name, None)


def drift_condition(contract: Contract, traffic: Traffic) -> str:
    """Return the condition that a call ran something else than the flag file names for its variation."""
    cases = (
        f"(variation = {literal(name)} AND NOT {_matches(route, DIMENSIONS, traffic)})"
        for name, route in contract.variations.items()
    )
    return f"({' OR '.join(cases)})"


def _differences(one: Route, other: Route) -> set[str]:
    """Return the dimensions that both routes name, with different values."""
    named = [each for each in DIMENSIONS if None not in {getattr(one, each), getattr(other, each)}]
    return {each for each in named if getattr(one, each) != getattr(other, each)}


def _matches(route: Route, dimensions: Iterable[str], traffic: Traffic) -> str:
    conditions = ["true"]
    for dimension in sorted(dimensions):
        planned = getattr(route, dimension)
        if planned is None:
            continue
        accepted = {planned}
        if dimension == "model_route":
            accepted.update(model for model, *_ in traffic.route.values if model and route.accepts_model(model))
        conditions.append(f"{dimension} IN ({', '.join(map(literal, sorted(accepted)))})")
    return f"({' AND '.join(conditions)})"
