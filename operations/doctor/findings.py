"""What checks return, and the report that is made of it: text for people, a dictionary for programs."""

import textwrap
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import Any, Final, Literal, NamedTuple

from rich.text import Text

from contracts.text import safe
from contracts.times import format_time
from operations.doctor.sample import TopicsSample

LEAST_RECORDS: Final = 5
LEAST_SHARE: Final = 0.01

_LABEL: Final = 9  # characters
_STYLES: Final = {"error": "bold red", "warning": "bold yellow"}


class Explanation(NamedTuple):
    """How bad a finding is, why it matters, and how to fix it."""

    severity: Literal["error", "warning"]
    why: str
    fix: str


_TEXTS: Final = (files("operations.doctor") / "findings.toml").read_text(encoding="utf-8")
EXPLANATIONS: Final = {name: Explanation(**texts) for name, texts in tomllib.loads(_TEXTS).items()}
"""By the ID of the finding."""


class Detail(NamedTuple):
    """A line below a finding, with a record that shows it (topic/partition/offset)."""

    seen: str
    example: str | None = None


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong, with its numbers."""

    id: str
    seen: str
    details: Sequence[Detail] = ()

    @property
    def explanation(self) -> Explanation:
        return EXPLANATIONS[self.id]


@dataclass(frozen=True, slots=True)
class Fine:
    """Something that was checked and is right."""

    seen: str


@dataclass(frozen=True, slots=True)
class NotChecked:
    """Something that the sample does not show, and why."""

    seen: str


Result = Finding | Fine | NotChecked


class Share(NamedTuple):
    """So many records, events or units, and the total that they are part of."""

    some: int
    of: int

    @property
    def rest(self) -> "Share":
        return Share(self.of - self.some, self.of)

    @property
    def matters(self) -> bool:
        """Whether so many faulty ones are the fault of a producer, not a test or a passing error.

        The alerts for refused and misplaced records also use 1%. Half of a sample is a fault, however small it is.
        """
        return self.some > 0 and (
            2 * self.some >= self.of or (self.some >= LEAST_RECORDS and self.some >= LEAST_SHARE * self.of)
        )

    def __str__(self) -> str:
        """Return `12 of 1,000 (1.2%)`, or `all 1,000`, or `none of 1,000`."""
        if self.some in {0, self.of}:
            return f"all {self.of:,}" if self.some else f"none of {self.of:,}"
        percent = min(max(100 * self.some / self.of, 0.1), 99.9)
        digits = 0 if 10 <= percent <= 99 else 1  # noqa: PLR2004 - two digits are enough
        return f"{self.some:,} of {self.of:,} ({percent:.{digits}f}%)"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A sample, and the results of the checks."""

    sample: TopicsSample
    results: Sequence[Result]

    @property
    def findings(self) -> list[Finding]:
        """What is wrong, errors first."""
        found = [result for result in self.results if isinstance(result, Finding)]
        return sorted(found, key=lambda finding: finding.explanation.severity)

    def seen(self, kind: type[Fine | NotChecked]) -> list[str]:
        return [result.seen for result in self.results if isinstance(result, kind)]

    def lines(self, width: int) -> Iterator[Text]:
        """Yield the report. Nothing in it can control a terminal, whatever the records hold."""
        yield from _wrapped("read", "dim", _read(self.sample), width)
        yield Text()
        for label, style, kind in (("ok", "green", Fine), ("unknown", "yellow", NotChecked)):
            for seen in self.seen(kind):
                yield from _wrapped(label, style, seen, width)
        for finding in self.findings:
            severity, why, fix = finding.explanation
            yield Text()
            yield from _wrapped(severity, _STYLES[severity], f"{finding.seen} [{finding.id}]", width, "bold")
            for detail in finding.details:
                example = f" (see {detail.example})" if detail.example else ""
                yield from _wrapped("       -", "dim", detail.seen + example, width)
            yield from _wrapped("why", "dim", why, width)
            yield from _wrapped("fix", "bold green", fix, width)
        yield Text()
        severities = [finding.explanation.severity for finding in self.findings]
        if severities:
            counts = {severity: severities.count(severity) for severity in dict.fromkeys(severities)}
            verdict = ", ".join(f"{count} {severity}{'s' * (count > 1)}" for severity, count in counts.items())
            yield Text(verdict, _STYLES[severities[0]])
        else:
            yield Text(f"No problems found{' in what could be checked' * any(self.seen(NotChecked))}.", "green")

    def as_json(self) -> Mapping[str, Any]:
        return {
            "fine": not self.findings,
            "topics": [
                {"topic": topic.name, "partitions": topic.partitions, "records": topic.records}
                for topic in self.sample.topics
            ],
            "findings": [
                {
                    "id": finding.id,
                    **finding.explanation._asdict(),
                    "seen": finding.seen,
                    "details": [detail._asdict() for detail in finding.details],
                    "what": finding.seen,  # this and the next are names of an earlier version
                    "remedy": finding.explanation.fix,
                }
                for finding in self.findings
            ],
            "ok": self.seen(Fine),
            "unknown": self.seen(NotChecked),
        }


def _read(sample: TopicsSample) -> str:
    """Return what was read, in a line."""
    counts = ", ".join(f"{topic.records:,} {topic.name}" for topic in sample.topics)
    sent = [event.sent for topic in sample.topics for event in topic.events]
    if not sent:
        return f"{counts}."
    first, last = (format_time(time)[:16].replace("T", " ") for time in (min(sent), max(sent)))
    return f"{counts}, sent from {first} to {last} UTC."


def _wrapped(label: str, style: str, text: str, width: int, text_style: str = "") -> Iterator[Text]:
    """Yield the text in lines of this width, indented, with the label before the first."""
    for number, line in enumerate(textwrap.wrap(safe(text), width - _LABEL, break_on_hyphens=False)):
        yield Text.assemble((("" if number else label).ljust(_LABEL), style), (line, text_style))
