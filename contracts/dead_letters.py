"""Refused records, the reasons for refusing them, and their form as dead letters in `<topic>.dlq`.

A dead letter has the key, value and headers of its record, and headers that say what is wrong and where the record is.
Its identity is the position of the record: the same dead letter may be sent more than once.

Headers that begin with `__dlq.errors.` are Kafka's standard for dead letters (KIP-1191).
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, Self, TypedDict, get_args

import msgspec
from pydantic import ValidationError

from contracts.records import Header, Headers, Record
from contracts.times import format_time, parse_time

DLQ_SUFFIX: Final = ".dlq"

FALLBACK_PARTITION: Final = 0
"""A dead letter has the partition number of its record. If its topic has too few partitions, it goes here instead."""

Reason = Literal[
    "tombstone",  # no value at all
    "not_json",
    "bad_framing",  # a known envelope with a broken content
    "too_large",
    "schema_violation",
    "unknown_flag",
    "unknown_variation",
    "future_timestamp",
    "late",
    "no_exposure",
    "misplaced",
    "internal",  # a bug in this software
]
REASONS: Final[tuple[Reason, ...]] = get_args(Reason)

Stage = Literal["decode", "validate", "placement", "close"]

TIMESTAMP_HEADER: Final = "evidence.timestamp"
"""The header with the event time (RFC 3339) of a replayed or rerouted record.

It applies if the event has no timestamp of its own.
"""

ORIGIN_HEADER: Final = "evidence.origin"
"""The original position of a rerouted record: `topic/partition/offset`."""

REPLAY_COUNT_HEADER: Final = "evidence.dlq.replay_count"
"""How often a record was replayed from a dead-letter topic, as a decimal number; 0 if absent."""

REPLAYED_HEADER: Final = "evidence.dlq.replayed"
"""The header of a replayed record with the position of the record that was refused: `topic/partition/offset`."""

CHANGED_HEADER: Final = "evidence.changed"
"""What a replay corrected in the record, as JSON: `{"set": {"flagKey": "route"}, "shift": "-3600s"}`."""

_DLQ_HEADER_PREFIXES: Final = ("__dlq.errors.", "evidence.dlq.")
_HEADERS: Final = {
    "topic": "__dlq.errors.topic",
    "partition": "__dlq.errors.partition",
    "offset": "__dlq.errors.offset",
    "group": "__dlq.errors.group",
    "message": "__dlq.errors.message",
    "reason": "evidence.dlq.reason",
    "flag": "evidence.dlq.flag",
    "variation": "evidence.dlq.variation",
    "stage": "evidence.dlq.stage",
    "details": "evidence.dlq.details",
    "failed_at_us": "evidence.dlq.failed_at",
    "timestamp_us": "evidence.dlq.timestamp",
    "version": "evidence.dlq.pipeline_version",
}
"""The header for each field of `DeadLetter`. All are required, except for `_OPTIONAL_FIELDS`."""
_OPTIONAL_FIELDS: Final = frozenset({"flag", "variation"})
_GENERATION_HEADER: Final = "evidence.dlq.generation"  # absent in the first generation
_MAX_COUNT_DIGITS: Final = 9

_MAX_PROBLEMS: Final = 20  # in the details of a refusal, which must fit into a header
_MAX_TEXT_LENGTH: Final = 256  # characters of a field's name or of a message in the details


class ValidationProblem(TypedDict):
    """What is wrong with a field, as pydantic reports it, without the field's value."""

    type: str
    loc: list[str | int]
    msg: str


@dataclass(frozen=True, slots=True)
class RecordRefusal:
    """A record that is not a valid event, and the reason. It becomes a dead letter."""

    reason: Reason
    stage: Stage
    message: str  # one line
    details: str  # JSON: a list of {type, loc, msg}, without input values
    record: Record


def problem(kind: str, path: Sequence[str | int], message: str) -> ValidationProblem:
    """Return a problem with the field at a path; long names and messages are cut."""
    short = [step[:_MAX_TEXT_LENGTH] if isinstance(step, str) else step for step in path]
    return {"type": kind, "loc": short, "msg": message[:_MAX_TEXT_LENGTH]}


def problems_of(invalid: ValidationError) -> list[ValidationProblem]:
    """Return the problems that pydantic found, at most twenty."""
    errors = invalid.errors(include_url=False, include_context=False, include_input=False)
    return [problem(error["type"], error["loc"], error["msg"]) for error in errors[:_MAX_PROBLEMS]]


def refuse(record: Record, reason: Reason, stage: Stage, problems: Sequence[ValidationProblem]) -> RecordRefusal:
    """Refuse a record for one or more problems. The first problem becomes the message."""
    first = problems[0]
    more = len(problems) - 1
    line = ": ".join(filter(None, (".".join(map(str, first["loc"])), first["msg"])))
    line = " ".join(line.split()) + (f" (and {more} more)" if more else "")
    return RecordRefusal(reason, stage, line, msgspec.json.encode(problems).decode(), record)


def read_problems(details: str) -> list[ValidationProblem]:
    """Parse the `details` of a refusal. Return an empty list if they are not in the worker's format."""
    try:
        return msgspec.json.decode(details, type=list[ValidationProblem])
    except (msgspec.DecodeError, RecursionError):
        return []


def wrong_field(details: str) -> str | None:
    """Return the name of the top-level field in the first problem of a refused record.

    For example, a problem in `attributes.plan` gives `attributes`. The map key is omitted, because it may be any text.
    """
    problems = read_problems(details)
    return str(problems[0]["loc"][0]) if problems and problems[0]["loc"] else None


def strip_dlq_headers(headers: Iterable[Header]) -> list[Header]:
    """Return the headers that the record had before it became a dead letter, in order."""
    return [header for header in headers if not header[0].startswith(_DLQ_HEADER_PREFIXES)]


def replay_count(headers: Iterable[Header]) -> int:
    """Return how often a record was replayed, by its headers; 0 for an invalid count."""
    counts = [value or b"" for name, value in headers if name == REPLAY_COUNT_HEADER]
    return int(counts[-1]) if counts and counts[-1].isdigit() and len(counts[-1]) <= _MAX_COUNT_DIGITS else 0


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """One record that breaks the contract, with what is wrong with it."""

    topic: str  # with partition and offset: the record's position in Kafka
    partition: int
    offset: int
    reason: Reason
    stage: Stage
    message: str  # one line for people
    details: str  # JSON: a list of {type, loc, msg}, without input values
    group: str
    failed_at_us: int
    timestamp_us: int  # the record's own time
    version: str  # of this software
    replay_count: int
    key: bytes | None
    value: bytes | None
    original_headers: Headers = ()
    cut: tuple[int, str] | None = None  # size and SHA-256 of the value before it was truncated
    flag: str | None = None  # the flag that the record names, even if no such flag exists
    variation: str | None = None
    generation: int = 1  # the lake's generation when the record was read

    @classmethod
    def from_record(cls, key: bytes | None, value: bytes | None, headers: Headers) -> Self | None:
        """Read a record of a dead-letter topic; None if this software did not write it."""
        dlq_headers = {
            name: (text or b"").decode(errors="replace")
            for name, text in headers
            if name.startswith(_DLQ_HEADER_PREFIXES)
        }
        try:
            fields: dict[str, Any] = {
                field: dlq_headers[name] for field, name in _HEADERS.items() if field not in _OPTIONAL_FIELDS
            }
            fields |= {field: dlq_headers.get(_HEADERS[field]) for field in _OPTIONAL_FIELDS}
            fields |= {
                "partition": _parse_int(fields["partition"], 2**31),
                "offset": _parse_int(fields["offset"], 2**63),
            }
            fields |= {field: parse_time(fields[field]) for field in ("failed_at_us", "timestamp_us")}
            fields["generation"] = _parse_int(dlq_headers.get(_GENERATION_HEADER, "1"), 2**31)
            if "evidence.dlq.truncated" in dlq_headers:
                fields["cut"] = (int(dlq_headers["evidence.dlq.size"]), dlq_headers["evidence.dlq.sha256"])
        except (KeyError, ValueError):
            return None
        return cls(
            **fields,
            replay_count=replay_count(headers),
            key=key,
            value=value,
            original_headers=tuple(strip_dlq_headers(headers)),
        )

    @property
    def origin(self) -> str:
        """Where the record is: `topic/partition/offset`, followed by `@generation` after the first generation."""
        place = f"{self.topic}/{self.partition}/{self.offset}"
        return place if self.generation == 1 else f"{place}@{self.generation}"

    @property
    def longest_part(self) -> int:
        """The bytes of the record's key, value or headers, whichever has the most."""
        return max(len(self.key or b""), len(self.value or b""), self._header_bytes)

    @property
    def _header_bytes(self) -> int:
        return sum(len(name.encode()) + len(text or b"") for name, text in self.original_headers)

    def headers(self) -> list[Header]:
        """Return the record's own headers, in order, followed by the headers that describe the dead letter."""
        dlq_headers = {name: getattr(self, field) for field, name in _HEADERS.items()}
        dlq_headers[REPLAY_COUNT_HEADER] = self.replay_count
        for field in ("failed_at_us", "timestamp_us"):
            dlq_headers[_HEADERS[field]] = format_time(getattr(self, field))
        if self.generation > 1:
            dlq_headers[_GENERATION_HEADER] = self.generation
        if self.cut is not None:
            size, digest = self.cut
            dlq_headers |= {"evidence.dlq.truncated": "true", "evidence.dlq.size": size, "evidence.dlq.sha256": digest}
        return strip_dlq_headers(self.original_headers) + [
            (name, str(value).encode(errors="replace")) for name, value in dlq_headers.items() if value is not None
        ]

    def truncate(self, limit: int) -> "DeadLetter":
        """Return the dead letter with at most `limit` bytes of the value, and the size and SHA-256 of the whole value.

        A longer key is cut, too, and the record's own headers are left out if they are longer in total.
        """
        value = self.value or b""
        key = self.key or b""
        headers = self.original_headers if self._header_bytes <= limit else ()
        cut = self.cut or (len(value), hashlib.sha256(value).hexdigest())
        return replace(
            self, key=self.key and key[:limit], value=self.value and value[:limit], original_headers=headers, cut=cut
        )


def _parse_int(text: str, end: int) -> int:
    """Parse an integer in `[0, end)`; raises ValueError for anything else."""
    number = int(text)
    if not 0 <= number < end:
        raise ValueError("out of range")
    return number
