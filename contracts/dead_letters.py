"""Refusals, the reasons why a record is no valid event, and dead letters: such records as they are in `<topic>.dlq`.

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
"""The event time of a copied record (RFC 3339) if its value has none. Replay and rerouting set it."""

ORIGIN_HEADER: Final = "evidence.origin"
"""The original place of a rerouted record: `topic/partition/offset`."""

REPLAY_COUNT_HEADER: Final = "evidence.dlq.replay_count"
"""How often a record was replayed from a dead-letter topic, as a decimal number; 0 if absent."""

REPLAYED_HEADER: Final = "evidence.dlq.replayed"
"""The place of the record that the replayed dead letter was made from: `topic/partition/offset`."""

CHANGED_HEADER: Final = "evidence.changed"
"""What a replay corrected in the record, as JSON: `{"set": {"flagKey": "route"}, "shift": "-3600s"}`."""

_OURS: Final = ("__dlq.errors.", "evidence.dlq.")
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
"""The headers of a dead letter, by field of `DeadLetter`. Each has all of them, but for `_OPTIONAL`."""
_OPTIONAL: Final = frozenset({"flag", "variation"})
_GENERATION_HEADER: Final = "evidence.dlq.generation"  # absent in the first generation
_LONGEST_COUNT: Final = 9  # digits

_MOST_PROBLEMS: Final = 20  # in the details of a refusal, which must fit into a header
_LONGEST_TEXT: Final = 256  # characters of a field's name or of a message in the details


class Problem(TypedDict):
    """What is wrong with a field, as pydantic reports it, without the field's value."""

    type: str
    loc: list[str | int]
    msg: str


@dataclass(frozen=True, slots=True)
class Refusal:
    """A record that is not a valid event, and the reason. It becomes a dead letter."""

    reason: Reason
    stage: Stage
    message: str  # one line
    details: str  # JSON: a list of {type, loc, msg}, without input values
    record: Record


def problem(kind: str, path: Sequence[str | int], message: str) -> Problem:
    """Return a problem with the field at a path; long names and messages are cut."""
    short = [step[:_LONGEST_TEXT] if isinstance(step, str) else step for step in path]
    return {"type": kind, "loc": short, "msg": message[:_LONGEST_TEXT]}


def problems_of(invalid: ValidationError) -> list[Problem]:
    """Return the problems that pydantic found, at most twenty."""
    errors = invalid.errors(include_url=False, include_context=False, include_input=False)
    return [problem(error["type"], error["loc"], error["msg"]) for error in errors[:_MOST_PROBLEMS]]


def refuse(record: Record, reason: Reason, stage: Stage, problems: Sequence[Problem]) -> Refusal:
    """Refuse a record for at least one problem; the first makes the message."""
    first, more = problems[0], len(problems) - 1
    line = ": ".join(filter(None, (".".join(map(str, first["loc"])), first["msg"])))
    line = " ".join(line.split()) + (f" (and {more} more)" if more else "")
    return Refusal(reason, stage, line, msgspec.json.encode(problems).decode(), record)


def read_problems(details: str) -> list[Problem]:
    """Return the problems in the details of a refusal; none if they are not as the worker writes them."""
    try:
        return msgspec.json.decode(details, type=list[Problem])
    except (msgspec.DecodeError, RecursionError):
        return []


def wrong_field(details: str) -> str | None:
    """Return the field of a refusal's first problem; of a map or a list, without the key, which may be any text."""
    problems = read_problems(details)
    return str(problems[0]["loc"][0]) if problems and problems[0]["loc"] else None


def without_ours(headers: Iterable[Header]) -> list[Header]:
    """Return the headers that the record had before it became a dead letter, in order."""
    return [header for header in headers if not header[0].startswith(_OURS)]


def replay_count(headers: Iterable[Header]) -> int:
    """Return how often a record was replayed, by its headers; 0 for an invalid count."""
    counts = [value or b"" for name, value in headers if name == REPLAY_COUNT_HEADER]
    return int(counts[-1]) if counts and counts[-1].isdigit() and len(counts[-1]) <= _LONGEST_COUNT else 0


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """One record that breaks the contract, with what is wrong with it."""

    topic: str  # with partition and offset: the place of the record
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
    flag: str | None = None  # as the record names it, valid or not
    variation: str | None = None
    generation: int = 1  # of the lake, when the record was read

    @classmethod
    def from_record(cls, key: bytes | None, value: bytes | None, headers: Headers) -> Self | None:
        """Read a record of a dead-letter topic; None if this software did not write it."""
        ours = {name: (text or b"").decode(errors="replace") for name, text in headers if name.startswith(_OURS)}
        try:
            fields: dict[str, Any] = {field: ours[name] for field, name in _HEADERS.items() if field not in _OPTIONAL}
            fields |= {field: ours.get(_HEADERS[field]) for field in _OPTIONAL}
            fields |= {"partition": _number(fields["partition"], 2**31), "offset": _number(fields["offset"], 2**63)}
            fields |= {field: parse_time(fields[field]) for field in ("failed_at_us", "timestamp_us")}
            fields["generation"] = _number(ours.get(_GENERATION_HEADER, "1"), 2**31)
            if "evidence.dlq.truncated" in ours:
                fields["cut"] = (int(ours["evidence.dlq.size"]), ours["evidence.dlq.sha256"])
        except (KeyError, ValueError):
            return None
        return cls(
            **fields,
            replay_count=replay_count(headers),
            key=key,
            value=value,
            original_headers=tuple(without_ours(headers)),
        )

    @property
    def origin(self) -> str:
        """Where the record is: `topic/partition/offset`, followed by `@generation` after the first generation."""
        place = f"{self.topic}/{self.partition}/{self.offset}"
        return place if self.generation == 1 else f"{place}@{self.generation}"

    def headers(self) -> list[Header]:
        """Return the record's own headers, in order, and then those that describe the dead letter."""
        ours = {name: getattr(self, field) for field, name in _HEADERS.items()}
        ours[REPLAY_COUNT_HEADER] = self.replay_count
        for field in ("failed_at_us", "timestamp_us"):
            ours[_HEADERS[field]] = format_time(getattr(self, field))
        if self.generation > 1:
            ours[_GENERATION_HEADER] = self.generation
        if self.cut is not None:
            size, digest = self.cut
            ours |= {"evidence.dlq.truncated": "true", "evidence.dlq.size": size, "evidence.dlq.sha256": digest}
        return without_ours(self.original_headers) + [
            (name, str(value).encode(errors="replace")) for name, value in ours.items() if value is not None
        ]

    def truncated(self, limit: int) -> "DeadLetter":
        """Return the dead letter with at most `limit` bytes of the value, and the size and SHA-256 of the whole value.

        A longer key is cut, too, and the record's own headers are left out if they are longer in total.
        """
        value, key = self.value or b"", self.key or b""
        headers = sum(len(name.encode()) + len(text or b"") for name, text in self.original_headers)
        return replace(
            self,
            key=self.key and key[:limit],
            value=self.value and value[:limit],
            original_headers=self.original_headers if headers <= limit else (),
            cut=self.cut or (len(value), hashlib.sha256(value).hexdigest()),
        )


def _number(text: str, end: int) -> int:
    """Return the number in `[0, end)` that the text is; raises ValueError for anything else."""
    number = int(text)
    if not 0 <= number < end:
        raise ValueError("out of range")
    return number
