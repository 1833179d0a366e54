"""The findings of an audit: one line per check, with counts, examples and the fix."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from contracts.durations import Instant
from contracts.text.formatting import noun_for, plural
from contracts.times import format_time
from sinks.committing.manifest import Gap
from sinks.storage import DAMAGED_FILE_FIX

_DEFECT: Final = "report this output as a defect; keep the lake, since Kafka may no longer have all its records"
_LOST_FILE: Final = f"{DAMAGED_FILE_FIX}; for a file in segments/, evidence topics adopt records the loss and continues"

_COUNTED_NOUNS: Final = ("manifest", "contract", "file", "total", "unit", "offset", "fact")

CHECKS: Final = {
    "manifests": ("Every manifest can be read and belongs to this lake.", DAMAGED_FILE_FIX),
    "contracts": ("The lake has the text of every contract version in use.", DAMAGED_FILE_FIX),
    "files": ("Every file that a manifest names is there, as it was written.", _LOST_FILE),
    "foreign files": (
        "Every file in the tables is listed in a manifest.",
        "move the file elsewhere, because queries read it",
    ),
    "account": ("Every offset that was read has exactly one fate, or is in an open-events file.", _DEFECT),
    "totals": ("The tables have as many rows as the manifest counts.", _DEFECT),
    "input": ("The topics hold the records that were read, and no others.", _DEFECT),
    "refused": ("The rejected records are those that break the contract, each with its reason.", _DEFECT),
    "facts": ("Every closed window has its fact, as computed from the topics.", _DEFECT),
    "events": ("Every event of a fact is there once, with the content of its record.", _DEFECT),
    "unjoined": ("Every event that belongs to no fact is there once, with its reason.", _DEFECT),
    "open": ("Every event that is still open is in an open-events file.", _DEFECT),
    "unit events": ("Every event without a flag is stored once, with the content of its record.", _DEFECT),
    "dead letters": ("Every rejected, late or unexposed record has its dead letter.", _DEFECT),
    "copies": ("Every rerouted record has its copy in the partition of its unit.", _DEFECT),
}
"""What each check proves, and what to do if it fails, in the order in which they are printed."""

UNIT_CHECKS: Final = ("facts", "events", "unjoined", "open")  # the checks that repeat the join for every unit
TOPIC_CHECKS: Final = ("input", "refused", *UNIT_CHECKS, "unit events", "dead letters", "copies")
"""The checks that need the topics."""

EARLIER_GENERATIONS: Final = "records of earlier generations, and their units, are not compared with topics"
"""Why checks are incomplete after a change of topics. It holds for ever and needs no action, unlike other reasons."""

_MAX_EXAMPLES: Final = 5  # examples printed per check


@dataclass(slots=True)
class AuditCheck:
    """The result of one check: how much it examined, its faults by kind with examples, and why it is incomplete."""

    name: str
    counts: Counter[str] = field(default_factory=Counter)
    wrong: Counter[str] = field(default_factory=Counter)
    examples: list[str] = field(default_factory=list)
    incomplete_reasons: dict[str, None] = field(default_factory=dict)  # an ordered set

    @property
    def status(self) -> Literal["ok", "wrong", "not done"]:
        """Whether something is wrong, or not everything could be checked."""
        if self.wrong:
            return "wrong"
        return "not done" if self.incomplete_reasons else "ok"

    @property
    def obstacles(self) -> list[str]:
        """The reasons why the check is incomplete, except the permanent reason `EARLIER_GENERATIONS`."""
        return [reason for reason in self.incomplete_reasons if reason != EARLIER_GENERATIONS]

    def lines(self) -> Iterator[str]:
        """Yield the check's line of the report: name, status and counts. Faults add lines with examples and the fix."""
        counts = [f"{count:,} {fault}" for fault, count in self.wrong.items()]
        counts += [_describe_count(count, label) for label, count in self.counts.items()]
        status = "not done" if self.obstacles else "ok"
        if self.wrong:
            status = "WRONG"
        yield f"{self.name:<13} {status:<9} {', '.join(counts)}".rstrip()
        if self.wrong:
            _, fix = CHECKS[self.name]
            for line in (*self.examples, f"to fix it: {fix}"):
                yield f"{'':<24}{line}"

    def as_json(self) -> dict[str, Any]:
        claim, _ = CHECKS[self.name]
        return {
            "check": self.name,
            "proves": claim,
            "status": self.status,
            "counts": self.counts,
            "wrong": self.wrong,
            "examples": self.examples,
            "not_done": [*self.incomplete_reasons],
        }


class AuditReport:
    """Collects the results of all checks."""

    def __init__(self, lake_id: str, since: Instant | None = None) -> None:
        self.lake_id = lake_id
        self.since = since
        self.left_out = dict.fromkeys(("offsets", "files", "facts"), 0)
        """How many of each are not audited, because they are before `since`."""
        self.older_facts = 0
        """How many facts are not computed again, because an earlier version has read records of their units."""
        self.partitions: list[int] = []
        self.kept_since: dict[str, Instant] = {}
        """For events and facts: the time before which retention has deleted them."""
        self.gaps = list[Gap]()
        self._checks = {name: AuditCheck(name) for name in CHECKS}

    @property
    def checks(self) -> list[AuditCheck]:
        """All checks in order."""
        return [*self._checks.values()]

    @property
    def clean(self) -> bool:
        """Whether nothing is wrong, as far as it could be checked."""
        return not any(check.wrong for check in self.checks)

    def count(self, check: str, label: str, number: int = 1) -> None:
        """Add to the number of items that a check has examined."""
        self._checks[check].counts[label] += number

    def add_fault(self, check: str, fault: str, example: str, number: int = 1) -> None:
        """Count a fault, and keep its example unless the check has enough examples."""
        result = self._checks[check]
        result.wrong[fault] += number
        if len(result.examples) < _MAX_EXAMPLES:
            result.examples.append(f"{fault}: {example}")

    def mark_incomplete(self, reason: str, *checks: str) -> None:
        """Record why checks were skipped or are incomplete."""
        for check in checks:
            self._checks[check].incomplete_reasons[reason] = None

    def record_retention(self, table: str, since: Instant) -> None:
        """Record that retention has deleted a table's rows before `since`, which is 0 if it has deleted nothing."""
        if since > self.kept_since.get(table, 0):
            self.kept_since[table] = since

    def lines(self) -> Iterator[str]:
        """Yield the lines of each check, the reasons why checks are incomplete, and the verdict."""
        for check in self.checks:
            yield from check.lines()
        yield from dict.fromkeys(f"not done: {reason}" for check in self.checks for reason in check.obstacles)
        has_changed_topics = any(EARLIER_GENERATIONS in check.incomplete_reasons for check in self.checks)
        if has_changed_topics:
            yield "records from before the last change of topics are checked by their files and offsets, not with Kafka"
        for table, since in self.kept_since.items():
            yield f"deleted because of their age: {table} of windows that began before {format_time(since)[:10]}"
        for gap in self.gaps:
            records = "unknown" if gap.records is None else f"{gap.records:,}"
            place = f"{gap.topic} [{gap.partition}] of generation {gap.generation}, from offset {gap.first_offset}"
            yield f"recorded gap ({gap.reason}): {place}; records lost: {records}"
        scope = " since the last change of topics" if has_changed_topics else ""
        if self.since is not None and any(self.left_out.values()):
            offsets, files, facts = (_describe_count(count, items) for items, count in self.left_out.items())
            yield f"left out by --since: {facts} with their events; {offsets} and {files} were not read"
            scope = f" since {format_time(self.since)}{scope and ' and'}{scope}"
        if self.older_facts:
            facts = _describe_count(self.older_facts, "facts")
            yield f"not computed again: {facts} of units with records from before the last upgrade"
        if wrong := [check.name for check in self.checks if check.wrong]:
            yield f"verdict: wrong: {', '.join(wrong)}"
        elif undone := [check.name for check in self.checks if check.obstacles]:
            yield f"verdict: nothing wrong; not fully checked: {', '.join(undone)}"
        else:
            exception = ", except for the recorded gaps" if self.gaps else ""
            yield f"verdict: the lake matches its input{scope}{exception}"

    def as_json(self) -> dict[str, Any]:
        checks = [check.as_json() for check in self.checks]
        kept_since = {table: format_time(since) for table, since in self.kept_since.items()}
        about = {"lake_id": self.lake_id, "partitions": self.partitions, "clean": self.clean}
        about |= {"since": None if self.since is None else format_time(self.since), "left_out": self.left_out}
        about["older_facts"] = self.older_facts
        return {**about, "kept_since": kept_since, "gaps": [*map(dict, self.gaps)], "checks": checks}


def _describe_count(count: int, label: str) -> str:
    """Return a count with its label, which JSON has in the plural: `2 table files`, `1 unit left out`."""
    for noun in _COUNTED_NOUNS:
        label = label.replace(plural(noun), noun_for(count, noun))
    return f"{count:,} {label}"
