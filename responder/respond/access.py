"""Checks that each live flag could be rolled back, so that an expired token is found before an incident.

A check is the dry run of a rollback. It reads the flag, so it cannot show that the token may also change it.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from contracts.durations import DAY, MINUTE, Instant
from contracts.flags import UNUSED_STATES, Contract, ContractBook
from responder.flag_services.api import Unauthorized
from responder.flag_services.base import in_project_of
from responder.flag_services.rollback import (
    DryRun,
    FlagService,
    FlagServiceUnavailable,
    RollbackRefused,
    RollbackRequest,
    roll_back,
    rollback_target,
)
from responder.notifications.notifier import Notification
from responder.notifications.outbox import Outbox
from signals.signal import Evidence, Signal
from sinks.committing.step_store import log_id
from sinks.folders import Folder

log = logging.getLogger(__name__)

_RETRY_INTERVAL: Final = 5 * MINUTE
_DIRECTORY: Final = f"{Folder.RESPONSES}/access"


@dataclass(slots=True)
class AccessChecks:
    """Checks each live flag at the start, when its file changes, and daily."""

    service: FlagService
    flags: Callable[[], ContractBook]
    outbox: Outbox
    pages_url: str
    results: dict[str, bool] = field(default_factory=dict)
    """By live flag: whether its last check has passed."""
    _due_at: dict[str, Instant] = field(default_factory=dict)  # by version of a flag file
    _refusals: dict[str, str] = field(default_factory=dict)  # by flag: the subject of its last refusal

    def step(self, now: Instant) -> None:
        """Check the flag that has been due for longest, if any."""
        self.outbox.flush(now)
        live = {contract.flag_key: contract for contract in self.flags() if _is_live(contract, now)}
        self.results = {flag: has_passed for flag, has_passed in self.results.items() if flag in live}
        failing = [flag for flag in live if not self.results.get(flag)]
        if all(flag in self._refusals for flag in failing):  # otherwise, an earlier refusal may still apply
            self.outbox.resolve(_DIRECTORY, {self._refusals[flag] for flag in failing}, now)

        contract = min(live.values(), key=self._next_check_at, default=None)
        if contract is None or self._next_check_at(contract) > now:
            return

        self._due_at[contract.version] = now + _RETRY_INTERVAL  # unless the check passes
        try:
            roll_back(in_project_of(contract, self.service), _dry_run_request(contract, now))
        except DryRun as dry_run:  # a successful dry run ends with this exception
            log.info("flag %s can be rolled back: users would get %s", contract.flag_key, dry_run.served)
            self.results[contract.flag_key] = True
            self._refusals.pop(contract.flag_key, None)
            self._due_at[contract.version] = now + DAY
        except (FlagServiceUnavailable, RollbackRefused) as error:
            log.warning("flag %s cannot be rolled back: %s", contract.flag_key, error)
            self.results[contract.flag_key] = False
            if isinstance(error, RollbackRefused):  # an outage may pass, but a refusal needs a person
                self._notify(contract.flag_key, error, now)

    def _next_check_at(self, contract: Contract) -> Instant:
        """Return when the flag's next check is due; 0 if this version of its file was never checked."""
        return self._due_at.get(contract.version, 0)

    def _notify(self, flag_key: str, problem: RollbackRefused, now: Instant) -> None:
        """Notify people that a rollback would fail, once per audience for as long as the problem lasts."""
        concerned_flag = None if isinstance(problem, Unauthorized) else flag_key  # one expired token affects all flags
        audience = self.outbox.notifier.audience_of(concerned_flag)
        subject = f"{_DIRECTORY}/{log_id(f'{audience}{problem}')}"
        self._refusals[flag_key] = subject
        lines = [f"A routine check has failed: {problem}.", "This is no report of harm. The flag is unchanged."]
        link = f"{self.pages_url.rstrip('/')}/docs/alerts.md#evidenceflagaccessfailing"
        title = f"Rollbacks would fail: {flag_key}"
        notification = Notification(title, lines, link, needs_action=False, subject=subject, flag_key=concerned_flag)
        self.outbox.send(subject, notification, now)


def _is_live(contract: Contract, now: Instant) -> bool:
    """Return whether the flag has rollback rules and is in a state that serves users."""
    has_users = not contract.states or contract.state_at(now) not in UNUSED_STATES
    has_emergency_route = contract.serves_winner_at(now) and contract.rollback_target not in contract.allocation
    return (has_users or has_emergency_route) and bool(contract.rollback_rules)


def _dry_run_request(contract: Contract, now: Instant) -> RollbackRequest:
    """Return the dry run for a signal about the flag's first candidate."""
    target = rollback_target(contract)
    signal = Signal(
        id="access-check",
        flag_key=contract.flag_key,
        experiment_key=contract.experiment_key,
        rule="access check",
        kind="severe_issue",
        variation=next(iter(contract.candidates), None),
        # A rollback is refused if the flag was changed after the signal. A time in the future avoids that.
        time=now + DAY,
        severity="severe",
        summary="",
        evidence=Evidence(since=now, until=now, numbers={}),
    )
    return RollbackRequest(signal, target, apply=False, contract=contract)
