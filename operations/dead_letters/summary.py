"""Counts what a replay has decided, for a terminal or as JSON."""

from collections import Counter
from typing import Any, Final

from rich.table import Table
from rich.text import Text

from contracts.dead_letters import DeadLetter
from contracts.text.one_line import safe_text, shorten
from operations.dead_letters.decisions import DECISION_MEANINGS, RESOLVED_CODES, DecisionCode, ReplayDecision

_MAX_GROUPS: Final = 100  # limits the summary: error messages quote records, so they can all differ
_MAX_PROBLEM_LENGTH: Final = 200  # characters


class ReplaySummary:
    """Counts the decisions of a replay or of a dry run."""

    def __init__(self) -> None:
        self.letters = Counter[tuple[DecisionCode, str]]()
        """The number of dead letters, by decision and problem."""
        self._examples: dict[tuple[DecisionCode, str], str] = {}

    def add(self, letter: DeadLetter, decision: ReplayDecision) -> None:
        """Count a decision, and keep an example. After 100 groups, new problems count as "other problems"."""
        key = decision.code, decision.problem
        if key not in self.letters and len(self.letters) >= _MAX_GROUPS:
            key = decision.code, "other problems"
        self.letters[key] += 1
        if key not in self._examples:
            self._examples[key] = letter.origin

    @property
    def has_unresolved(self) -> bool:
        """Whether some letters still need a fix."""
        return any(code not in RESOLVED_CODES for code, _ in self.letters)

    def as_json(self, *, dry_run: bool) -> dict[str, Any]:
        """Return the counts, ordered by decision and then by size."""
        order = [*DECISION_MEANINGS]
        groups = sorted(self.letters, key=lambda group: (order.index(group[0]), -self.letters[group]))
        decisions = [
            {
                "decision": code,
                "problem": problem,
                "letters": self.letters[code, problem],
                "example": self._examples[code, problem],
            }
            for code, problem in groups
        ]
        sendable = sum(count for (code, _), count in self.letters.items() if code == "send")
        return {"dry_run": dry_run, "sent": 0 if dry_run else sendable, "decisions": decisions}

    def as_table(self, *, dry_run: bool) -> Table:
        """Return a row for each decision and problem, for a terminal."""
        table = Table(box=None, pad_edge=False, header_style="dim", padding=(0, 2, 0, 0))
        table.add_column("letters", justify="right", no_wrap=True)
        table.add_column("", no_wrap=True)
        table.add_column("why")
        table.add_column("example", no_wrap=True)
        for group in self.as_json(dry_run=dry_run)["decisions"]:
            code = group["decision"]
            problem = group["problem"]
            if code == "send":
                action = "would be sent" if dry_run else "sent"
            else:
                action = "skipped" if code in RESOLVED_CODES else "not sent"
            why = DECISION_MEANINGS[code]
            if problem:
                why += f": {shorten(safe_text(problem), _MAX_PROBLEM_LENGTH)}"
            style = "" if code in RESOLVED_CODES else "bold"
            table.add_row(f"{group['letters']:,}", action, Text(why), Text(safe_text(group["example"])), style=style)
        return table
