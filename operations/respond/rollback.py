"""What a flag service is asked to do, and how that can fail."""

from dataclasses import dataclass
from typing import Protocol

from contracts.errors import EvidenceError
from signals.signal import Signal


class RollbackRefused(EvidenceError):
    """The flag was not changed, and a retry would not help."""


class FlagServiceUnavailable(EvidenceError):
    """The flag service did not answer; retry later."""


@dataclass(frozen=True, slots=True)
class Rollback:
    """A request to stop serving the variation of a signal."""

    signal: Signal
    target: str
    """The variation to serve instead."""
    apply: bool

    def authorize(self, changed_at: int, change: str) -> None:
        """Raise RollbackRefused unless the flag may be changed. `changed_at` is its last change, in µs."""
        if changed_at > self.signal.time:
            raise RollbackRefused("the flag was changed after the signal, so someone may have restarted it")
        if not self.apply:
            raise RollbackRefused(f"this is a dry run; --apply would {change}")


class FlagService(Protocol):
    """Where flags are managed."""

    def roll_back(self, rollback: Rollback) -> str:
        """Change the flag, and say what was done. Raises RollbackRefused or FlagServiceUnavailable."""
