"""Shows which route answers after a flag has stopped assigning, so that a rollback can be verified.

A disabled flag assigns nobody, so its exposures stop, just as they do when the service is down.
"""

import json
from collections.abc import Collection, Mapping
from typing import Final

from evidence_client.assignments import Route
from evidence_client.events import NOT_USED

EVENT: Final = "ai_heartbeat"
UNIT_PREFIX: Final = "flag:"
"""A heartbeat is an outcome without a flag. Its unit ID is this prefix plus the flag key, so it matches no user."""

INTERVAL_S: Final = 10.0
DURATION_S: Final = 3_600.0
"""For how long after its last exposure a flag gets heartbeats."""


class HeartbeatSchedule:
    """Tracks the flags with recent exposures. Threads may share it; at worst, a heartbeat is sent twice."""

    def __init__(self) -> None:
        self._exposed_at: dict[str, float] = {}
        self._sent: set[tuple[str, str]] = set()
        self._interval_began_at = 0.0

    def note_exposure(self, flag: str, now: float) -> None:
        self._exposed_at[flag] = now

    def take_due(self, route: str, now: float, flags: Collection[str]) -> list[str]:
        """Return the unit IDs of the heartbeats to send now.

        Call it when `route` has answered a request to which `flags` gave no assignment. If it is not known which flags
        these are, pass none: it may then be any flag.
        """
        silent = [flag for flag, at in self._exposed_at.copy().items() if INTERVAL_S <= now - at < DURATION_S]
        if not silent:
            return []
        if now - self._interval_began_at >= INTERVAL_S:
            self._interval_began_at = now
            self._sent.clear()
        undecided = [flag for flag in silent if flag in flags] if flags else silent
        due = [flag for flag in undecided if (flag, route) not in self._sent]
        self._sent.update((flag, route) for flag in due)
        return [UNIT_PREFIX + flag for flag in due]


def route_attributes(route: Route, settings: Mapping[str, str] | None) -> dict[str, str]:
    """Return the known parts of a route, as attributes."""
    parts = {
        "modelRoute": route.model_route,
        "promptVersion": route.prompt_version,
        "retrievalProfile": route.retrieval_profile,
        "settings": json.dumps(dict(settings)) if settings else None,
    }
    return {name: value for name, value in parts.items() if isinstance(value, str) and value != NOT_USED}
