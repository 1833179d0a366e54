"""Reports settings that would send a team's notifications to the wrong people."""

import logging
from collections.abc import Collection, Iterable, Iterator
from difflib import get_close_matches
from typing import Final

from contracts.durations import Instant
from contracts.flags import ContractBook
from contracts.text.one_line import safe_text
from contracts.times import to_datetime
from responder.notifications.notifier import Notification, Notifier
from responder.notifications.outbox import Outbox
from responder.policy import ResponsePolicy
from sinks.committing.step_store import log_id
from sinks.responder_presence import MAX_SILENCE, ResponderPresence, running_responders
from sinks.storage import Storage

log = logging.getLogger(__name__)

_MIN_SIMILARITY: Final = 0.8  # `serach` resembles `search`, but `team_support` does not resemble `team_search`


class TeamChecks:
    """Tells the log and the general channels of each finding once, without waking anybody."""

    def __init__(self, storage: Storage, notifier: Notifier, policy: ResponsePolicy, now: Instant) -> None:
        self._outbox = Outbox(storage, notifier)
        self._notified_owners = notifier.owners
        self._policy = policy
        self._link = f"{policy.pages_url.rstrip('/')}/docs/teams.md"
        self._started_at = to_datetime(now)
        self._logged: set[str] = set()
        self._told: set[str] = set()

    def check_owners(self, book: ContractBook, now: Instant) -> None:
        """Compare the owners in flag files with the owners in `--notify`. Call it every few seconds."""
        self._outbox.flush(now)
        if not book:
            return

        for contract in book:
            if self._notified_owners and contract.owner not in self._notified_owners:
                cause = f"its owner {contract.owner} has none" if contract.owner else "it has no owner"
                self._log_once(f"flag {contract.flag_key} notifies the general channels: {cause}")

        directory = f"{self._policy.directory}/owners"
        findings = {f"{directory}/{log_id(text)}": text for text in _find_misspellings(book, self._notified_owners)}
        for subject in sorted(findings.keys() - self._told):
            self._log_once(findings[subject])
            lines = [findings[subject], "Write the same owner in the flag file and in --notify OWNER=URL."]
            warning = Notification("An owner may be misspelt", lines, self._link, needs_action=False, subject=subject)
            self._outbox.send(subject, warning, now)
        self._told = {*findings}
        self._outbox.resolve(directory, findings, now)

    def check_responders(self, presences: Iterable[ResponderPresence], now: Instant) -> None:
        """Report responders of other projects. At first this is only logged, since it may be a corrected setting."""
        for other in running_responders(presences, to_datetime(now)):
            if other.project in {"", self._policy.project}:
                continue

            projects = " and ".join(sorted([other.project, self._policy.project]))
            text = (
                f"Responders of the projects {projects} have used this lake in the last three minutes. Each acts on "
                "all flags, so the wrong team may be paged. Run one responder for all teams: set flag.project in the "
                "flag files, and pass --notify OWNER=URL for each team."
            )
            self._log_once(text)
            if other.seen_at > self._started_at + MAX_SILENCE:
                warning = Notification("Responders have different projects", [text], self._link, needs_action=False)
                self._outbox.send(f"{self._policy.directory}/projects/{log_id(projects)}", warning, now)

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            log.warning("%s", safe_text(text))


def _find_misspellings(book: ContractBook, notified_owners: Collection[str]) -> Iterator[str]:
    """Describe each owner who resembles an owner with channels, and each other owner with channels but no flag."""
    flag_by_owner = {contract.owner: contract.flag_key for contract in book if contract.owner}
    by_lower_case = {owner.lower(): owner for owner in sorted(notified_owners)}
    unused = {*notified_owners} - flag_by_owner.keys()

    for owner in flag_by_owner.keys() - notified_owners:
        if matches := get_close_matches(owner.lower(), by_lower_case, cutoff=_MIN_SIMILARITY):
            similar = by_lower_case[matches[0]]
            unused.discard(similar)
            yield f"The owner {owner} of {flag_by_owner[owner]} has no channel, but {similar} has."
    for owner in unused:
        yield f"The owner {owner} has a channel, but no flag."
