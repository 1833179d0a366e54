"""The overview of all flags: its rows, which are also its JSON, and its page."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date, datetime
from typing import Final, Literal

from contracts.durations import Instant
from readout.dead_letter_result import DeadLetterCount
from readout.decide.explain import explanation
from readout.decide.explain.pauses import PauseKind, pause_kind, stops_harm
from readout.decide.explain.questions import count_open_questions
from readout.decide.explain.rollbacks import leading_rollback
from readout.decide.explain.undecided import far_worse
from readout.result import BaseReadout, FullReadout
from readout.show.headline import OngoingHarm, ongoing_harm
from readout.show.health_words import health_verdict
from readout.show.incident_words import describe_rules
from readout.show.web.site import render
from signals.incident_status import IncidentStatus, by_attention
from signals.responses import RollbackRecord

_URGENCY: Final = ("roll_back", "pause", "unreadable", "expand", "continue", "pending", "ready")
"""The proposals, and the statuses of flags without a proposal, from most to least urgent."""


@dataclass(frozen=True, slots=True)
class SignalLink:
    """A signal that is open, or that awaits an acknowledgement."""

    id: str
    rule: str
    summary: str
    variation: str | None = None
    incident_id: str | None = None


@dataclass(frozen=True, slots=True)
class IncidentLink:
    """An incident that needs attention."""

    id: str
    variation: str | None
    summary: str
    rules: str
    """The rules of its signals, as a text."""


@dataclass(frozen=True, slots=True)
class FlagRow:
    """A flag in the overview."""

    flag_key: str
    status: Literal["ready", "pending", "unreadable"]
    headline: str
    reason: str = ""
    error: str | None = None
    """Why the readout, or its last refresh, has failed."""
    as_of: datetime | None = None
    proposal: str | None = None
    next_step: str | None = None
    state: str | None = None
    owner: str | None = None
    decision_date: date | None = None
    units: int | None = None
    dead_letters: Mapping[str, int] = field(default_factory=dict)
    """By reason."""
    signals: Sequence[SignalLink] = ()
    incidents: Sequence[IncidentLink] = ()
    rollback: RollbackRecord | None = None
    """The rollback that the headline reports."""
    stopped: Sequence[str] = ()
    """The variations whose rollback is verified."""
    far_worse: Sequence[str] = ()
    """The metrics whose provisional values are far worse than control's."""
    health: str | None = None
    """Between tests: whether the model's last hour is `usual`, `unusual` or `unknown`."""
    health_headline: str | None = None
    is_harmful: bool = False
    """Whether the headline reports harm that goes on."""
    awaits_approval: bool = False
    """Whether a step of the release plan waits for a person."""
    step: str | None = None
    """The next step in words, if the headline reports harm instead."""
    pause_kind: PauseKind | None = None
    open_questions: int = 0

    @property
    def has_unstopped_harm(self) -> bool:
        """Whether an incident, a proposal or far worse values show harm that no verified rollback has stopped."""
        if self.incidents or self.is_harmful:
            return True
        if self.rollback:
            return self.rollback.status != "rolled_back"
        continues_despite_harm = self.proposal == "continue" and bool(self.far_worse)
        is_harm = self.proposal in {"pause", "roll_back"} and self.pause_kind in {None, "harm"}
        return is_harm or continues_despite_harm

    @property
    def needs_decision(self) -> bool:
        """Whether a person should look at the flag: it shows harm, cannot be read, or has a step other than waiting."""
        shows_harm = bool(self.signals or self.incidents or self.rollback or self.far_worse or self.is_harmful)
        has_step = self.awaits_approval or (self.proposal or self.next_step) not in {"continue", None}
        return shows_harm or has_step or bool(self.open_questions) or self.status == "unreadable"


def summarize(readout: BaseReadout) -> FlagRow:
    """Return a flag's row in the overview. Its signals and dead letters are added later."""
    verdict = health_verdict(readout)
    harm = ongoing_harm(readout)
    return FlagRow(
        flag_key=readout.flag_key,
        status="ready",
        headline=harm.title if harm else explanation.headline(readout),
        reason=(harm and harm.text) or _reason(readout),
        as_of=readout.as_of,
        proposal="pause" if explanation.unapproved_traffic(readout) else readout.proposal,
        next_step=readout.next_step,
        state=next((step.state for step in readout.states if step.current), None),
        owner=readout.decision.owner,
        decision_date=readout.decision.date,
        units=sum(readout.units.values()),
        rollback=leading_rollback(readout),
        stopped=[str(rollback.variation) for rollback in readout.rollbacks if rollback.status == "rolled_back"],
        far_worse=[*dict.fromkeys(metric for metric, _ in far_worse(readout))],
        health=verdict.status if verdict else None,
        health_headline=verdict.headline if verdict else None,
        is_harmful=harm is not None,
        awaits_approval=bool(readout.release and readout.release.awaiting_approval),
        step=_step_against(harm, readout) if harm else None,
        pause_kind=None if explanation.unapproved_traffic(readout) else pause_kind(readout),
        open_questions=count_open_questions(readout),
    )


def _reason(readout: BaseReadout) -> str:
    """Return the first reason for the next step, and how the effect has changed."""
    brief = explanation.brief(readout)
    if not isinstance(readout, FullReadout) or readout.is_outdated or explanation.decided_release(readout):
        return brief
    changes = explanation.describe_changed_effects(readout)
    return " ".join([brief, *(text for text in changes if text not in brief)])


def _step_against(harm: OngoingHarm, readout: BaseReadout) -> str | None:
    """Return the step that stops ongoing harm. Any other step of the release must not read as advice on that harm."""
    step = explanation.headline(readout)
    if step == harm.title:
        return None
    return step if stops_harm(readout) else "Find the cause"


def with_dead_letters(row: FlagRow, groups: Iterable[DeadLetterCount]) -> FlagRow:
    """Return a row with the counts of its flag's dead letters, given those of all flags."""
    by_reason = Counter[str]()
    for group in groups:
        if group.flag_key == row.flag_key:
            by_reason[group.reason] += group.records
    return replace(row, dead_letters=dict(by_reason))


def by_urgency(rows: Iterable[FlagRow], statuses: Iterable[IncidentStatus], now: Instant) -> list[FlagRow]:
    """Add each flag's incidents and signals to its row, and sort the rows with the most urgent first.

    The incidents are passed separately, because they may be newer than the readouts behind the rows.
    """
    signals: dict[str, list[SignalLink]] = defaultdict(list)
    incidents: dict[str, list[IncidentLink]] = defaultdict(list)
    for status in by_attention(statuses, now):
        incident = status.incident
        if status.is_unsettled(now):
            link = IncidentLink(incident.id, incident.variation, incident.main_signal.summary, describe_rules(incident))
            incidents[incident.flag_key].append(link)
        signals[incident.flag_key] += [
            SignalLink(signal.id, signal.rule, signal.summary, signal.variation, incident.id)
            for signal in reversed(incident.signals)
            if signal.is_open(now) or signal in status.unacknowledged
        ]

    def rank(row: FlagRow) -> tuple[list[bool], int, str]:
        """Return a sort key: incidents and other harm first, then pending decisions, then by proposal and name."""
        alarms = (row.incidents, row.is_harmful, row.has_unstopped_harm, row.signals, row.needs_decision)
        return [not alarm for alarm in alarms], _URGENCY.index(row.proposal or row.status), row.flag_key

    rows = (replace(row, signals=signals[row.flag_key], incidents=incidents[row.flag_key]) for row in rows)
    return sorted(rows, key=rank)


def owned_by(rows: Iterable[FlagRow], owner: str) -> list[FlagRow]:
    """Return the rows of an owner's flags; all rows if `owner` is empty."""
    return [row for row in rows if not owner or row.owner == owner]


def overview_page(
    rows: Sequence[FlagRow], now: datetime, letters_without_flag: int | None = None, owner: str = ""
) -> str:
    """Return the overview. `letters_without_flag` counts the dead letters that belong to no known flag."""
    owners = sorted({row.owner for row in rows if row.owner})
    return render(
        "overview.html",
        "./",
        rows=owned_by(rows, owner),
        owner=owner,
        owners=owners,
        now=now,
        letters_without_flag=letters_without_flag,
    )
