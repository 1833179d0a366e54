"""The results of checks, and the report built from them: text for people, a dictionary for programs."""

import textwrap
import tomllib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from string import Template
from typing import Any, Final, Literal, NamedTuple

from rich.text import Text

from contracts.flag_files.model_names import model_name_fix
from contracts.metrics.traits import PRICE_FIX
from contracts.text.formatting import count_of, noun_for, verb_for
from contracts.text.one_line import safe_text
from contracts.times import format_minute
from operations.doctor.sample import TopicsSample

MIN_FAULTY_RECORDS: Final = 5
MIN_FAULTY_SHARE: Final = 0.01

_LABEL_WIDTH: Final = 9  # characters
_STYLES: Final = {"error": "bold red", "warning": "bold yellow"}


class FindingExplanation(NamedTuple):
    """How bad a finding is, why it matters, and how to fix it."""

    severity: Literal["error", "warning"]
    why: str
    fix: str


_TEMPLATE: Final = Template((files(__package__) / "findings.toml").read_text(encoding="utf-8"))
_TEXTS: Final = _TEMPLATE.substitute(model_name_fix=model_name_fix(), price_fix=PRICE_FIX)
EXPLANATIONS: Final = {name: FindingExplanation(**texts) for name, texts in tomllib.loads(_TEXTS).items()}
"""The explanation of each finding, by its ID."""


class FindingDetail(NamedTuple):
    """A line below a finding, with a record that shows it (topic/partition/offset)."""

    seen: str
    example: str | None = None


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """A problem that a check found, with its figures."""

    id: str
    seen: str
    details: Sequence[FindingDetail] = ()

    @property
    def explanation(self) -> FindingExplanation:
        return EXPLANATIONS[self.id]


@dataclass(frozen=True, slots=True)
class PassedCheck:
    """A check that found no problem."""

    seen: str


@dataclass(frozen=True, slots=True)
class NotChecked:
    """A check that the sample cannot decide, with the reason."""

    seen: str


@dataclass(frozen=True, slots=True)
class DoctorNote:
    """A limit that people should know, although nothing is wrong."""

    seen: str


CheckResult = DoctorFinding | PassedCheck | NotChecked | DoctorNote


class SampleShare(NamedTuple):
    """A number of records, events or units, out of a total."""

    part: int
    total: int

    @property
    def complement(self) -> SampleShare:
        """The rest of the total: 988 of 1,000 for 12 of 1,000."""
        return SampleShare(self.total - self.part, self.total)

    @property
    def is_substantial(self) -> bool:
        """Whether this many faults indicate a broken producer, rather than a test or a transient error.

        That takes at least 5 faults and 1% of the total, or half of a sample of any size: 10 of 1,000 and 2 of 4
        are substantial, but 4 of 100 are not. The alerts for refused and misplaced records also use 1%.
        """
        is_half = self.part > 0 and 2 * self.part >= self.total
        is_frequent = self.part >= MIN_FAULTY_RECORDS and self.part >= MIN_FAULTY_SHARE * self.total
        return is_half or is_frequent

    def of(self, noun: str, verb: str = "") -> str:
        """Return the share with its noun, and optionally its verb: `all 3 keys are`, `1 of 1 key is`."""
        return f"{self} {noun_for(self.total, noun)} {verb_for(self.part, verb)}".rstrip()

    def __str__(self) -> str:
        """Return `12 of 1,000 (1.2%)`, or `all 1,000`, or `none of 1,000`."""
        if self.total == 1:
            return f"{self.part} of 1"
        if self.part in {0, self.total}:
            return f"all {self.total:,}" if self.part else f"none of {self.total:,}"
        # Never round to 0% or 100%, which would mean none or all.
        percent = min(max(100 * self.part / self.total, 0.1), 99.9)
        digits = 0 if 10 <= percent <= 99 else 1  # noqa: PLR2004 - two digits are enough
        return f"{self.part:,} of {self.total:,} ({percent:.{digits}f}%)"


@dataclass(frozen=True, slots=True)
class DoctorReport:
    """A sample, and the results of the checks."""

    sample: TopicsSample
    results: Sequence[CheckResult]

    @property
    def findings(self) -> list[DoctorFinding]:
        """The findings, with errors before warnings."""
        findings = [result for result in self.results if isinstance(result, DoctorFinding)]
        return sorted(findings, key=lambda finding: finding.explanation.severity)

    def texts_of(self, kind: type[PassedCheck | NotChecked | DoctorNote]) -> list[str]:
        """Return the texts of the checks that have passed, of those that could not be decided, or of the notes."""
        return [result.seen for result in self.results if isinstance(result, kind)]

    def lines(self, width: int) -> Iterator[Text]:
        """Yield the lines of the report. Control characters from records are escaped."""
        yield from _wrap("read", "dim", _describe_sample(self.sample), width)
        yield Text()
        kinds = (("ok", "green", PassedCheck), ("note", "yellow", DoctorNote), ("unknown", "yellow", NotChecked))
        for label, style, kind in kinds:
            for seen in self.texts_of(kind):
                yield from _wrap(label, style, seen, width)
        for finding in self.findings:
            severity, why, fix = finding.explanation
            yield Text()
            yield from _wrap(severity, _STYLES[severity], f"{finding.seen} [{finding.id}]", width, "bold")
            for detail in finding.details:
                example = f" (see {detail.example})" if detail.example else ""
                yield from _wrap("       -", "dim", detail.seen + example, width)
            yield from _wrap("why", "dim", why, width)
            yield from _wrap("fix", "bold green", fix, width)
        yield Text()
        severities = [finding.explanation.severity for finding in self.findings]
        if severities:
            verdict = ", ".join(count_of(count, severity) for severity, count in Counter(severities).items())
            yield Text(verdict, _STYLES[severities[0]])
        else:
            scope = " in what could be checked" if any(self.texts_of(NotChecked)) else ""
            yield Text(f"No problems found{scope}.", "green")

    def as_json(self) -> Mapping[str, Any]:
        topics = [
            {"topic": topic.name, "partitions": topic.partitions, "records": topic.records}
            for topic in self.sample.topics
        ]
        findings = [
            {
                "id": finding.id,
                **finding.explanation._asdict(),
                "seen": finding.seen,
                "details": [detail._asdict() for detail in finding.details],
            }
            for finding in self.findings
        ]
        return {
            "fine": not findings,
            "topics": topics,
            "findings": findings,
            "ok": self.texts_of(PassedCheck),
            "notes": self.texts_of(DoctorNote),
            "unknown": self.texts_of(NotChecked),
        }


def _describe_sample(sample: TopicsSample) -> str:
    """Return the number of records of each topic, and the time span in which they were sent, to the minute."""
    counts = ", ".join(f"{count_of(topic.records, 'record')} in {topic.name}" for topic in sample.topics)
    sent = [event.record_time for topic in sample.topics for event in topic.events]
    if not sent:
        return f"{counts}."
    first, last = format_minute(min(sent)), format_minute(max(sent))
    return f"{counts}, sent from {first} to {last} UTC."


def _wrap(label: str, style: str, text: str, width: int, text_style: str = "") -> Iterator[Text]:
    """Yield the text in indented lines of this width. The first line starts with the label."""
    for number, line in enumerate(textwrap.wrap(safe_text(text), width - _LABEL_WIDTH, break_on_hyphens=False)):
        margin = label if number == 0 else ""
        yield Text.assemble((margin.ljust(_LABEL_WIDTH), style), (line, text_style))
