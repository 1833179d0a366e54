"""The lines that `evidence respond` prints. The field names are those of its JSON, and must not change."""

import hashlib
from typing import Final, Literal, NamedTuple
from urllib.parse import quote

from contracts.releases.steps import Step
from readout.show.release_words import describe_record
from readout.show.web import site
from signals.signal import Signal

ReportedStatus = Literal["changed", "rolled_back", "needs_action", "retrying", "unverified", "still_exposed", "over"]

STATUS_TITLES: Final[dict[ReportedStatus, str]] = {
    "changed": "Verifying the rollback",
    "rolled_back": "Rolled back",
    "needs_action": "Action needed",
    "retrying": "Rollback delayed",
    "unverified": "Rollback not verified yet",
    "still_exposed": "Rollback failed, exposures continue",
    "over": "Incident over",
}


class RollbackUpdate(NamedTuple):
    """A new status of a rollback, or the end of its incident."""

    signal: Signal
    status: ReportedStatus
    detail: str


class ReleaseUpdate(NamedTuple):
    """News about a release."""

    flag_key: str
    detail: str
    link: str


class StepChange(NamedTuple):
    """A change of the next step that a flag's readout recommends."""

    flag_key: str
    next_step: str
    detail: str
    link: str


Update = RollbackUpdate | ReleaseUpdate | StepChange


def flag_link(pages_url: str, flag_key: str) -> str:
    return f"{pages_url.rstrip('/')}/{site.flag_link(flag_key)}"


def incident_link(pages_url: str, incident_id: str) -> str:
    """Return the address of an incident's page. The ID of any of its signals leads there too."""
    return f"{pages_url.rstrip('/')}/signals/{quote(incident_id, safe='')}"


def record_update(step: Step, pages_url: str) -> ReleaseUpdate:
    """Return the line for a new record in a release's log."""
    return ReleaseUpdate(step.flag_key, describe_record(step), flag_link(pages_url, step.flag_key))


def response_name(signal_id: str, step: str) -> str:
    """Return the name of the file that records a step of a rollback. The ID is hashed, so that it is safe in a path."""
    return f"{hashlib.sha256(signal_id.encode()).hexdigest()[:16]}.{step}"
