"""What an audit found: one line a check, with counts, examples, and what to do about it."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from contracts.times import format_time
from sinks.committing.manifest import Gap
from sinks.storage import WAY_OUT

_DEFECT: Final = "report this output as a defect; a new lake that reads the topics again has the right rows"
_LOST_FILE: Final = f"{WAY_OUT}; for a file in segments/, evidence topics adopt records the loss and continues"

CHECKS: Final = {
    "manifests": ("Every manifest can be read and belongs to this lake.", WAY_OUT),
    "contracts": ("The lake has the text of every contract version in use.", WAY_OUT),
    "files": ("Every file that a manifest names is there, as it was written.", _LOST_FILE),
    "foreign files": ("The tables hold no file that no manifest names.", "move it elsewhere: queries read it"),
    "account": ("Every offset that was read has one fate, or waits for it in a segment.", _DEFECT),
    "totals": ("The tables have as many rows as the manifest counts.", _DEFECT),
    "input": ("The topics hold the records that were read, and no others.", _DEFECT),
    "refused": ("The refused records are those that break the contract, each with its reason.", _DEFECT),
    "facts": ("Every closed window has its fact, as computed from the topics.", _DEFECT),
    "events": ("Every event of a fact is there once, with the content of its record.", _DEFECT),
    "unjoined": ("Every event that belongs to no fact is there once, with its reason.", _DEFECT),
    "open": ("Every event that no close has decided is in a segment.", _DEFECT),
    "unit events": ("Every event that names its unit alone is there once, with the content of its record.", _DEFECT),
    "dead letters": ("Every refused, late or unexposed record has its dead letter.", _DEFECT),
    "copies": ("Every rerouted record has its copy in the partition of its unit.", _DEFECT),
}
"""What each check proves, and what to do if it fails, in the order in which they are printed."""

CHECKS_OF_UNITS: Final = ("facts", "events", "unjoined", "open")  # the checks that need all units joined
CHECKS_OF_TOPICS: Final = ("input", "refused", *CHECKS_OF_UNITS, "unit events", "dead letters", "copies")
"""The checks that need the topics."""

EARLIER_GENERATIONS: Final = "records of earlier generations, and their units, are not compared with topics"
"""Why checks are incomplete after a change of topics. It holds for ever and needs no action, unlike other reasons."""

_EXAMPLES: Final = 5  # printed of each check


@dataclass(slots=True)
class Check:
    """One check: how much it looked at, what is wrong by kind, some examples, and why it could not look at all."""

    name: str
    counts: Counter[str] = field(default_factory=Counter)
    wrong: Counter[str] = field(default_factory=Counter)
    examples: list[str] = field(default_factory=list)
    undone: dict[str, None] = field(default_factory=dict)  # a set in order

    @property
    def status(self) -> Literal["ok", "wrong", "not done"]:
        """Whether something is wrong, or not everything could be checked."""
        if self.wrong:
            return "wrong"
        return "not done" if self.undone else "ok"

    @property
    def obstacles(self) -> list[str]:
        """Why the check could not look at all that it should."""
        return [why for why in self.undone if why != EARLIER_GENERATIONS]

    def lines(self) -> Iterator[str]:
        """Yield one line, and if something is wrong, examples and what to do."""
        counts = [f"{count:,} {what}" for what, count in (*self.wrong.items(), *self.counts.items())]
        status = "not done" if self.obstacles else "ok"
        yield f"{self.name:<13} {'WRONG' if self.wrong else status:<9} {', '.join(counts)}".rstrip()
        if self.wrong:
            for line in (*self.examples, f"to fix it: {CHECKS[self.name][1]}"):
                yield f"{'':<24}{line}"

    def as_json(self) -> dict[str, Any]:
        return {
            "check": self.name,
            "proves": CHECKS[self.name][0],
            "status": self.status,
            "counts": self.counts,
            "wrong": self.wrong,
            "examples": self.examples,
            "not_done": [*self.undone],
        }


class Report:
    """What was found so far."""

    def __init__(self, lake_id: str) -> None:
        self.lake_id = lake_id
        self.partitions: list[int] = []
        self.kept_since: dict[str, int] = {}
        """From when on there are events and facts, in µs, if older ones were deleted because of their age."""
        self.gaps = list[Gap]()
        self._checks = {name: Check(name) for name in CHECKS}

    @property
    def checks(self) -> list[Check]:
        """All checks in order."""
        return [*self._checks.values()]

    @property
    def clean(self) -> bool:
        """Whether nothing is wrong, as far as it could be checked."""
        return not any(check.wrong for check in self.checks)

    def count(self, check: str, what: str, number: int = 1) -> None:
        """Count what a check has looked at."""
        self._checks[check].counts[what] += number

    def wrong(self, check: str, what: str, example: str, number: int = 1) -> None:
        """Count what is wrong, and keep the example if there are few."""
        found = self._checks[check]
        found.wrong[what] += number
        if len(found.examples) < _EXAMPLES:
            found.examples.append(f"{what}: {example}")

    def undone(self, why: str, *checks: str) -> None:
        """Say why checks could not be done, or not for everything."""
        for check in checks:
            self._checks[check].undone[why] = None

    def kept(self, table: str, since: int) -> None:
        """Note that rows of a table from before a time were deleted because of their age; 0 if none were."""
        if since > self.kept_since.get(table, 0):
            self.kept_since[table] = since

    def lines(self) -> Iterator[str]:
        """Yield the lines of each check, why some could not be done, and the verdict."""
        for check in self.checks:
            yield from check.lines()
        yield from dict.fromkeys(f"not done: {why}" for check in self.checks for why in check.obstacles)
        has_changed_topics = any(EARLIER_GENERATIONS in check.undone for check in self.checks)
        if has_changed_topics:
            yield "records from before the last change of topics are checked by their files and offsets, not with Kafka"
        for table, since in self.kept_since.items():
            yield f"deleted because of their age: {table} of windows that began before {format_time(since)[:10]}"
        for gap in self.gaps:
            records = "unknown" if gap.records is None else f"{gap.records:,}"
            place = f"{gap.topic} [{gap.partition}] of generation {gap.generation}, from offset {gap.first_offset}"
            yield f"recorded gap ({gap.reason}): {place}; records lost: {records}"
        if wrong := [check.name for check in self.checks if check.wrong]:
            yield f"verdict: wrong: {', '.join(wrong)}"
        elif undone := [check.name for check in self.checks if check.obstacles]:
            yield f"verdict: nothing wrong; not fully checked: {', '.join(undone)}"
        else:
            scope = " since the last change of topics" if has_changed_topics else ""
            yield f"verdict: the lake matches its input{scope}{', except for the recorded gaps' if self.gaps else ''}"

    def as_json(self) -> dict[str, Any]:
        checks = [check.as_json() for check in self.checks]
        kept_since = {table: format_time(since) for table, since in self.kept_since.items()}
        about = {"lake_id": self.lake_id, "partitions": self.partitions, "clean": self.clean}
        return {**about, "kept_since": kept_since, "gaps": [*map(dict, self.gaps)], "checks": checks}
