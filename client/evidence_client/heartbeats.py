"""Shows that a service still answers after a flag has stopped assigning, so that a rollback can be verified.

A disabled flag assigns nobody, so its exposures stop, just as they do when the service is down.
"""

from typing import Final

EVENT: Final = "ai_heartbeat"
UNIT_PREFIX: Final = "flag:"
"""A heartbeat is an outcome without a flag. Its unit ID is this prefix plus the flag key, so it matches no user."""

INTERVAL_S: Final = 10.0
DURATION_S: Final = 3_600.0
"""For how long after its last exposure a flag gets heartbeats."""


class HeartbeatSchedule:
    """Knows which flags this process has exposed lately. Threads may share it; at worst, a heartbeat is sent twice."""

    def __init__(self) -> None:
        self._exposed_at: dict[str, float] = {}
        self._sent_at = 0.0

    def note_exposure(self, flag: str, now: float) -> None:
        self._exposed_at[flag] = now

    def take_due(self, now: float) -> list[str]:
        """Return the units that need a heartbeat, now that a request was answered without an assignment."""
        if now - self._sent_at < INTERVAL_S:
            return []
        silent = [flag for flag, at in self._exposed_at.copy().items() if INTERVAL_S <= now - at < DURATION_S]
        if silent:
            self._sent_at = now
        return [UNIT_PREFIX + flag for flag in silent]
