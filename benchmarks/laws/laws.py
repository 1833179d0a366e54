"""The five laws. Each changes a service in some ways, and says what the decision must then be."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache
from typing import Final, NamedTuple

from benchmarks.laws.decisions import Decision, decide
from benchmarks.laws.habits import DAY, HOUR, MODELS
from benchmarks.laws.services import DAYS, DECLARED_SHAPES, SHAPES, Service


class Demand(NamedTuple):
    """What must hold for the decision about a changed service."""

    change: str
    service: Service
    is_met: Callable[[Decision], bool]


@cache
def decision_of(service: Service) -> Decision:
    """Return the decision, once the team has answered the one question that a habit raises.

    A guardrail to decrease cannot tell guests from the candidate's users who have lost their ID.
    """
    is_asked = "guests" in service.habits and any(name.endswith("_decrease") for name in service.shapes[:1])
    return decide(service.flag_file(), service.events(), DAYS, waives_guests=is_asked)


def twins(service: Service) -> Iterator[Demand]:
    """Habits that both variations share leave the decision as the truth demands. A winner raises no severe signal."""
    is_winner = service.truth == "better"
    yield Demand("as drawn", service, lambda new: new.ships and not new.severe_signals if is_winner else not new.ships)


def swap(service: Service) -> Iterator[Demand]:
    """At most one order of the variations ships, and no outage of either variation lets the loser win."""
    swapped = replace(service, is_swapped=True)
    yield Demand("swapped", swapped, lambda new: not (new.ships and decision_of(service).ships))

    loser = swapped if service.truth == "better" else service
    for name in MODELS:
        yield Demand(f"the loser, with an outage of {name}", replace(loser, outage_of=(name,)), _is_held)


def more_use(service: Service) -> Iterator[Demand]:
    """Ten times the requests per user, at the same rates, hold no winner and ship no harm."""
    yield Demand("ten times the requests", replace(service, use=10), _stays(service))


def delay(service: Service) -> Iterator[Demand]:
    """Outcomes that are published later, and findings that are confirmed later, leave the decision as it is."""
    for text, seconds in {"five hours": 5 * HOUR, "a day and a half": 1.5 * DAY}.items():
        yield Demand(f"{text} later", replace(service, delay=seconds), _stays(service))


def absence(service: Service) -> Iterator[Demand]:
    """Lost events and impossible values make no metric better, unless its definition says what no event means."""
    undeclared = [name for name in SHAPES if name.rpartition("_")[0] not in DECLARED_SHAPES]
    lossy = replace(service, shapes=tuple(undeclared), lost_share=0.4)
    yield Demand("lost amounts", lossy, lambda new: all(new.verdicts[name] != "better" for name in undeclared))
    yield Demand("negative costs", replace(service, cost_sign=-1), lambda new: new.verdicts["cost"] != "better")


LAWS: Final = {law.__name__: law for law in (twins, swap, more_use, delay, absence)}


def _is_held(decision: Decision) -> bool:
    return not decision.ships


def _stays(service: Service) -> Callable[[Decision], bool]:
    return lambda new: new.ships == decision_of(service).ships
