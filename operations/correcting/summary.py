"""Counts what a correction has done, or would do."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from contracts.wire.positions import Position, format_position
from contracts.wire.spellings import find_number
from operations.correcting.changes import OutcomeFields
from operations.correcting.decisions import DECISION_MEANINGS, RESOLVED_CODES, CorrectionDecision, DecisionCode

_MAX_NAMED: Final = 10_000  # outcomes per decision and problem


@dataclass(slots=True)
class _Total:
    """The sums of one field, over the corrected outcomes of one name and flag."""

    outcomes: int = 0
    before: float = 0
    after: float = 0


@dataclass(slots=True)
class _DecisionGroup:
    """The outcomes with the same decision."""

    outcomes: int = 0
    named: list[dict[str, Any]] = field(default_factory=list)
    """The first of them, unless the decision leaves nothing to fix."""


class CorrectionSummary:
    """The decisions of one command. An outcome counts once for each of its flags."""

    def __init__(self, fields: Sequence[str]) -> None:
        """`fields` are those that the command changes."""
        self._fields = fields
        self._totals = defaultdict[tuple[str, str, str], _Total](_Total)
        self._groups = defaultdict[tuple[DecisionCode, str], _DecisionGroup](_DecisionGroup)

    @property
    def has_unresolved(self) -> bool:
        return any(code not in RESOLVED_CODES for code, _ in self._groups)

    def add(self, position: Position, outcome: OutcomeFields, decision: CorrectionDecision) -> None:
        group = self._groups[decision.code, decision.problem]
        group.outcomes += 1
        if decision.code not in RESOLVED_CODES and len(group.named) < _MAX_NAMED:
            group.named.append(_name_outcome(position, outcome))

        if decision.remark:
            self.add(position, outcome, CorrectionDecision(decision.remark.code, problem=decision.remark.problem))
        if decision.fields is not None:
            for name in self._fields:
                total = self._totals[outcome["event"], outcome.get("flagKey", ""), name]
                total.outcomes += 1
                total.before += _read_number(outcome, name)
                total.after += _read_number(decision.fields, name)

    def as_json(self, *, dry_run: bool) -> dict[str, Any]:
        """Return the totals by name and flag, and the counts in the order of `DECISION_MEANINGS`."""
        totals = [
            {"event": event, "flag": flag or None, "field": name, "outcomes": total.outcomes}
            | {"before": _round(total.before), "after": _round(total.after)}
            for (event, flag, name), total in sorted(self._totals.items())
        ]
        decisions = [
            {"decision": code, "problem": problem, "outcomes": group.outcomes, "named": group.named}
            for wanted in DECISION_MEANINGS
            for (code, problem), group in self._groups.items()
            if code == wanted
        ]
        sendable = self._groups.get(("send", ""), _DecisionGroup()).outcomes
        return {"dry_run": dry_run, "sent": 0 if dry_run else sendable, "totals": totals, "decisions": decisions}


def _name_outcome(position: Position, outcome: OutcomeFields) -> dict[str, Any]:
    return {
        "record": format_position(position),
        "event": outcome["event"],
        "event_id": outcome.get("eventId"),
        "flag": outcome.get("flagKey") or None,
        "unit_id": outcome["unitId"],
        "event_time": outcome["timestamp"],
    }


def _read_number(outcome: OutcomeFields, name: str) -> float:
    return find_number(outcome, name) or 0.0


def _round(total: float) -> float | None:
    """Return a sum without the errors of its additions; None if it has overflowed."""
    return float(f"{total:.12g}") if abs(total) < float("inf") else None
