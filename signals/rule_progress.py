"""How far the rules of each flag have been evaluated. The evaluating worker records it in the lake."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal

import msgspec

from contracts.durations import Instant
from contracts.flag_files.fields import (
    ComparisonRule,
    FailureRule,
    FallbackRule,
    GrossHarmRule,
    GuardrailRule,
    MetricRule,
    RollbackRule,
    SegmentRule,
    TelemetryRule,
)
from contracts.flags import Contract
from sinks.folders import Folder
from sinks.storage import Storage

RuleGroup = Literal["window", "segment"]
"""Segment rules are evaluated once an hour. All other rules are window rules, which follow each checkpoint."""


@dataclass(frozen=True, slots=True)
class RuleProgress:
    """How far one kind of a flag's rules has been evaluated."""

    flag: str
    rules: RuleGroup
    evaluated_through: Instant | None
    """The event time in µs up to which all these rules were evaluated; None before the first evaluation."""
    problem: str = ""
    """The cause and the fix, in one line, while one of these rules fails or the flag's signal cannot be published."""
    loading_at: Instant | None = None
    """While the rules are loading the flag's history: when that last made progress."""


def kinds_of_rules(contract: Contract) -> list[RuleGroup]:
    """Return the kinds of rules that a flag file has."""
    return sorted(set(map(kind_of_rule, contract.rollback_rules.values())), reverse=True)


def kind_of_rule(rule: RollbackRule) -> RuleGroup:
    match rule:
        case SegmentRule():
            return "segment"
        case (
            ComparisonRule()
            | FailureRule()
            | FallbackRule()
            | GrossHarmRule()
            | GuardrailRule()
            | MetricRule()
            | TelemetryRule()
        ):
            return "window"


def combine_progress(parts: Iterable[RuleProgress]) -> list[RuleProgress]:
    """Return one record per flag and kind of rule, with the oldest time and the first problem of its parts."""
    combined: dict[tuple[str, RuleGroup], RuleProgress] = {}
    for part in parts:
        first = combined.get((part.flag, part.rules), part)
        oldest = min(first, part, key=lambda progress: progress.evaluated_through or 0)
        combined[part.flag, part.rules] = replace(oldest, problem=first.problem or part.problem)
    return [*combined.values()]


def write_progress(storage: Storage, progress: Iterable[RuleProgress], now: Instant) -> None:
    """Write the rule progress of all flags to a new file.

    The previous file is kept, because another process may have listed the directory and be about to read that file.
    """
    name = f"{Folder.RULE_PROGRESS}/{now:016d}.json"
    storage.create_once(name, msgspec.json.encode([*progress]))
    names = storage.list(Folder.RULE_PROGRESS)
    kept = [other for other in names if other <= name][-2:]  # later names are those of a clock that was ahead
    storage.delete(*(other for other in names if other not in kept))


def read_progress(storage: Storage) -> list[RuleProgress]:
    """Return the newest readable progress record, or an empty list if no worker has written any."""
    for name in reversed(storage.list(Folder.RULE_PROGRESS)):
        with suppress(FileNotFoundError, ValueError):
            return msgspec.json.decode(storage.read(name), type=list[RuleProgress])
    return []
