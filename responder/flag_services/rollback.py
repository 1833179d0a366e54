"""The interface of flag services: the rollback request, and its errors."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Protocol, runtime_checkable

from contracts.durations import Instant
from contracts.errors import EvidenceError
from contracts.flags import Contract, variations_serving
from contracts.releases.planned_flags import describe_role
from signals.signal import Signal

CODE_DEFAULT: Final = "the default in your code"
"""What SDKs return for a flag that is disabled."""

_CLOCK_SKEW: Final = 2_000_000  # µs between our clock and a flag service's, which may also round to seconds


class RollbackRefused(EvidenceError):
    """The flag was not changed. The cause may need a person, such as an expired token."""


class ChangedAfterSignal(RollbackRefused):
    """Somebody else has changed the flag since the signal: a person, or another responder."""


class FlagDisabled(RollbackRefused):
    """The flag is disabled, so it serves no variation."""


class DryRun(RollbackRefused):
    """A dry run has passed: with --apply, the flag would have been changed."""

    def __init__(self, change: str, served: str) -> None:
        self.served = served
        super().__init__(f"this is a dry run; --apply would {change}, and users would get {served}")


class FlagServiceUnavailable(EvidenceError):
    """The flag service did not answer; retry later."""


class ChangeUnconfirmed(FlagServiceUnavailable):
    """A change was sent without a proper answer, so the flag service may have applied it."""


class NoChange(str):
    """What a rollback says if the flag did not serve the variation, so that the responder has not stopped it."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class RollbackRequest:
    """A request to stop serving the variation of a signal."""

    signal: Signal
    target: str
    """The variation to serve instead."""
    apply: bool
    contract: Contract | None = None
    own_changes: Sequence[tuple[Instant, Instant]] = ()
    """When our earlier rollbacks and release steps of this flag began and ended. Such changes are our own."""
    may_restart: bool = False
    """Whether a release plan may restart the flag, and needs its targeting rules for that."""

    @property
    def target_title(self) -> str:
        """The target in a message. Under a release plan, roles move from name to name, so the name alone misleads."""
        return describe_role(self.contract, self.target) if self.contract and self.may_restart else self.target

    def variations(self, name: str | None, value: object) -> set[str]:
        """Return the flag file's variations that match a flag service's variation, by its name or else its value."""
        value_text = value if isinstance(value, str) else json.dumps(value)
        known_names = {self.target, self.signal.variation, *(self.contract.variations if self.contract else ())}
        if name is not None and name in known_names:
            return {name}
        if self.contract and (by_value := variations_serving(self.contract, value_text)):
            return set(by_value)
        return {value_text} if value_text in known_names else set()

    def is_target(self, name: str | None, value: object) -> bool:
        """Return whether a flag service's variation is the target, and cannot be the harmful variation."""
        return self.target in self.variations(name, value) and not self.is_harmful(name, value)

    def is_harmful(self, name: str | None, value: object) -> bool:
        """Return whether the signal is about this variation of the flag service.

        A signal that names no variation is about all candidates.
        """
        variations = self.variations(name, value)
        if self.signal.variation is None and self.contract is not None:
            return not variations.isdisjoint(self.contract.candidates)
        return self.signal.variation in variations

    def check_disabling(self) -> None:
        """Raise RollbackRefused if the harmful variation has the value false, which a disabled flag also returns."""
        if self.is_harmful(None, value=False):
            raise RollbackRefused(
                f"a disabled flag is false, which is {self.signal.variation}; change the flag by hand"
            )

    def may_undo_restart(self, changed_at: Instant) -> bool:
        """Return whether someone else changed the flag after the signal. `changed_at` is its last change.

        That change may be a deliberate restart, which a rollback would undo.
        """
        is_own = any(began - _CLOCK_SKEW <= changed_at <= ended + _CLOCK_SKEW for began, ended in self.own_changes)
        return changed_at > self.signal.time and not is_own

    def authorize(self, changed_at: Instant, change: str, served: str) -> None:
        """Raise RollbackRefused if this is a dry run, or if someone else changed the flag after the signal.

        `changed_at` is the flag's last change. `change` and `served` describe the rollback for a dry run.
        """
        if self.may_undo_restart(changed_at):
            raise ChangedAfterSignal("the flag was changed after the signal, so someone may have restarted it")
        if not self.apply:
            raise DryRun(change, served)


class FlagService(Protocol):
    """A service that manages feature flags."""

    def roll_back(self, rollback: RollbackRequest) -> str:
        """Change the flag, and say what was done; see `NoChange`. Raises RollbackRefused or FlagServiceUnavailable."""


@runtime_checkable
class PolledFlagService(Protocol):
    """A flag service that does not record when each flag was changed."""

    def poll(self) -> None:
        """Note which flags have changed since the last call. Never raises."""


def roll_back(service: FlagService, rollback: RollbackRequest) -> str:
    """Like `FlagService.roll_back`; an answer in an unknown form counts as an unavailable service."""
    with malformed_answers_as_outage():
        return service.roll_back(rollback)


@contextmanager
def malformed_answers_as_outage() -> Iterator[None]:
    """Turn the errors from parsing a malformed response, such as KeyError, into FlagServiceUnavailable."""
    try:
        yield
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        problem = f"the flag service gave an unexpected answer ({type(error).__name__})"
        raise FlagServiceUnavailable(f"{problem}; check --url and --environment") from error


def rollback_target(contract: Contract | None) -> str:
    """Return the variation that a rollback of a flag serves."""
    return (contract.rollback_target if contract else None) or "fallback"
