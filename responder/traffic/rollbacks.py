"""What exposures and heartbeats show about a rollback. Times are µs, by the responder's clock."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from contracts.durations import MINUTE, Duration, Instant
from contracts.flags import Contract, Route

_QUIET_GAP_FACTOR: Final = 7  # see `significant_pause`
_MAX_QUIET: Final = 30 * MINUTE


class ReportedRoute(NamedTuple):
    """The route that answered a request. A part is None if the service did not report it."""

    model: str | None
    prompt: str | None
    retrieval: str | None
    settings: str | None


@dataclass(slots=True)
class VariationTraffic:
    """The latest exposures of one variation."""

    arrivals: list[int] = field(default_factory=list)
    last_began_at: Instant = 0
    last_answered_at: Instant = 0
    last_route: ReportedRoute | None = None
    """The route of the last answer that needed no fallback."""


class RollbackEvidence(NamedTuple):
    """The traffic of a flag, divided into harmful and harmless. A time is 0 if there was no such request."""

    harmful_arrivals: list[int]
    """When the latest exposures of the harmful variation arrived, in order."""
    harmful_began_at: Instant
    harmful_heartbeat_at: Instant
    harmless_answer_at: Instant
    read_at: Instant = 0
    is_shown_by_readout: bool = False
    """Whether the release's readout finds the stop in the lake's exposures."""

    @property
    def significant_pause(self) -> Duration:
        """How long a pause of the harmful exposures must last to be more than chance.

        In a Poisson process, a gap of seven times the mean has a probability of e^-7, about 0.1%. So if exposures came
        every 10 s on average, a pause of 70 s shows that they have stopped.
        """
        times = self.harmful_arrivals
        if len(times) <= 1:
            return 0
        return min(_QUIET_GAP_FACTOR * (times[-1] - times[0]) // (len(times) - 1), _MAX_QUIET)

    @property
    def last_harm_at(self) -> Instant:
        return max([self.harmful_heartbeat_at, *self.harmful_arrivals])


def weigh_traffic(
    exposures: Mapping[str | None, VariationTraffic],
    heartbeats: Mapping[ReportedRoute, int],
    contract: Contract | None,
    *,
    harmful: Collection[str | None],
    harmless: Collection[str | None],
) -> RollbackEvidence:
    """Divide a flag's traffic into harmful and harmless, by the names of its variations.

    A heartbeat counts for the variations whose route it matches. It is ignored if it matches both a harmful and a
    harmless variation, for example if only their prompts differ and it names no prompt. It is also ignored if it
    matches no variation, because it then comes from another feature.
    """
    routes = _known_routes(exposures, contract)
    harmful_heartbeats = [0]  # the time 0 stands for "never"
    harmless_answers = [0, *(exposures[name].last_answered_at for name in harmless if name in exposures)]
    for reported, seen_at in heartbeats.items():
        matching_variations = {name for name, route in routes.items() if _matches_route(reported, route)}
        if not matching_variations:
            continue
        if matching_variations.issubset(harmless):
            harmless_answers.append(seen_at)
        elif matching_variations.isdisjoint(harmless) and matching_variations.intersection(harmful):
            harmful_heartbeats.append(seen_at)

    harmful_traffic = [exposures[name] for name in harmful if name in exposures]
    return RollbackEvidence(
        harmful_arrivals=sorted(time for traffic in harmful_traffic for time in traffic.arrivals),
        harmful_began_at=max((traffic.last_began_at for traffic in harmful_traffic), default=0),
        harmful_heartbeat_at=max(harmful_heartbeats),
        harmless_answer_at=max(harmless_answers),
    )


def _known_routes(
    exposures: Mapping[str | None, VariationTraffic], contract: Contract | None
) -> dict[str | None, Route]:
    """Return each variation's route from the flag file, or else from its exposures, as for a boolean flag."""
    routes = {name: Route.reported(*traffic.last_route) for name, traffic in exposures.items() if traffic.last_route}
    if contract is not None:
        routes.update((name, route) for name, route in contract.variations.items() if route.parts)
    return routes


def _matches_route(reported: ReportedRoute, route: Route) -> bool:
    """Return whether a reported route matches a variation's route: they share a part, and no part differs."""
    has_common_part = bool(route.parts.keys() & Route.reported(*reported).parts.keys())
    return has_common_part and not route.drift(*reported)
