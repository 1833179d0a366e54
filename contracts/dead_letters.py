"""Refused records, the reasons for refusing them, and their form as dead letters in `<topic>.dlq`.

A dead letter has the key, value and headers of its record, and headers that say what is wrong and where the record is.
Its identity is the position of the record: the same dead letter may be sent more than once.

Headers that begin with `__dlq.errors.` are Kafka's standard for dead letters (KIP-1191).
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final, Literal, NamedTuple, TypedDict, get_args

import msgspec
from msgspec.structs import replace
from pydantic import ValidationError

from contracts.durations import Instant
from contracts.records import Header, Headers, Record
from contracts.times import format_time, parse_time
from contracts.wire.positions import Position, format_position, parse_position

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

FIRST_POSITION_HEADER: Final = "evidence.first_position"
"""Where a replayed record first arrived, before any rerouting or replay: `topic/partition/offset`."""

CHECKSUM_HEADER: Final = "evidence.checksum"
"""The checksum that the lake has for a record which is replayed from the lake, and so may have other bytes."""

REPLAY_COUNT_HEADER: Final = "evidence.dlq.replay_count"
"""How often a record was replayed from a dead-letter topic, as a decimal number; 0 if absent."""

REPLAYED_HEADER: Final = "evidence.dlq.replayed"
"""The header of a replayed record with the position of the record that was refused: `topic/partition/offset`."""

CHANGED_HEADER: Final = "evidence.changed"
"""What a replay corrected in the record, as JSON: `{"set": {"flagKey": "route"}, "shift": "-3600s"}`."""

CORRECTED_HEADER: Final = "evidence.corrects"
"""The header of a record from `evidence correct`, with the position of the record that it replaces."""

_DLQ_HEADER_PREFIXES: Final = ("__dlq.errors.", "evidence.dlq.")
_SHARED_HEADERS: Final = {
    "topic": "__dlq.errors.topic",
    "partition": "__dlq.errors.partition",
    "group": "__dlq.errors.group",
    "message": "__dlq.errors.message",
    "reason": "evidence.dlq.reason",
    "flag": "evidence.dlq.flag",
    "variation": "evidence.dlq.variation",
    "stage": "evidence.dlq.stage",
    "details": "evidence.dlq.details",
    "failed_at_us": "evidence.dlq.failed_at",
    "version": "evidence.dlq.pipeline_version",
    "replay_count": REPLAY_COUNT_HEADER,
    "generation": "evidence.dlq.generation",  # absent in the first generation
}
"""The header for each field of `DeadLetter` that a batch with one fault shares. They are converted once per batch."""
_get_shared_fields: Final = attrgetter(*_SHARED_HEADERS)

_OFFSET_HEADER: Final = "__dlq.errors.offset"
_PUBLISHED_HEADER: Final = "evidence.dlq.timestamp"
_TRUNCATED_HEADER: Final = "evidence.dlq.truncated"
_SIZE_HEADER: Final = "evidence.dlq.size"
_DIGEST_HEADER: Final = "evidence.dlq.sha256"
_USUAL_HEADERS: Final = frozenset({*_SHARED_HEADERS.values(), _OFFSET_HEADER, _PUBLISHED_HEADER})

_MAX_CACHED: Final = 256
_MAX_COUNT_DIGITS: Final = 9

_MAX_PROBLEMS: Final = 20  # in the details of a refusal, which must fit into a header
_MAX_TEXT_LENGTH: Final = 256  # characters of a field's name or of a message in the details


class ValidationProblem(TypedDict):
    """What is wrong with a field, as pydantic reports it, without the field's value."""

    type: str
    loc: list[str | int]
    msg: str


class RecordNames(NamedTuple):
    """The identifying fields of a record, whether valid or not. A missing field is None."""

    flag: str | None = None
    variation: str | None = None
    unit: str | None = None
    event_time: Instant | None = None
    event: str | None = None
    event_id: str | None = None
    event_version: float | None = None
    route_variation: str | None = None
    """Of a request without an answer: the candidate whose own route it reports, whichever variation it names."""


@dataclass(slots=True)
class RecordRefusal:
    """A record that is not a valid event, and the reason. It becomes a dead letter."""

    reason: Reason
    stage: Stage
    message: str  # one line
    details: str  # JSON: a list of {type, loc, msg}, without input values
    record: Record
    names: RecordNames | None = field(default=None, compare=False)
    """Set if they are known without parsing the record again."""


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
    except msgspec.DecodeError, RecursionError:
        return []


@lru_cache(maxsize=_MAX_CACHED)
def wrong_field(details: str) -> str | None:
    """Return the name of the top-level field in the first problem of a refused record.

    For example, a problem in `attributes.plan` gives `attributes`. The map key is omitted, because it may be any text.
    """
    problems = read_problems(details)
    return str(problems[0]["loc"][0]) if problems and problems[0]["loc"] else None


def strip_dlq_headers(headers: Iterable[Header]) -> list[Header]:
    """Return the headers that the record had before it became a dead letter, in order."""
    return [header for header in headers if not header[0].startswith(_DLQ_HEADER_PREFIXES)]


def first_position(headers: Iterable[Header]) -> Position | None:
    """Return where the original of a rerouted or replayed record arrived; None for any other record."""
    for name, value in headers:
        if name in {FIRST_POSITION_HEADER, ORIGIN_HEADER}:
            return parse_position((value or b"").decode(errors="replace"))
    return None


def named_position(headers: Iterable[Header]) -> Position | None:
    """Return the position of the refused record, if these are the headers of its dead letter."""
    texts: dict[str, Any] = dict(headers)
    try:
        generation = _parse_int(texts.get(_SHARED_HEADERS["generation"], "1"), 2**31)
        partition = _parse_int(texts[_SHARED_HEADERS["partition"]], 2**31)
        offset = _parse_int(texts[_OFFSET_HEADER], 2**63)
        return generation, str(texts[_SHARED_HEADERS["topic"]], "utf-8"), partition, offset
    except KeyError, TypeError, ValueError:
        return None


def replay_count(headers: Iterable[Header]) -> int:
    """Return how often a record was replayed, by its headers; 0 for an invalid count."""
    counts = [value or b"" for name, value in headers if name == REPLAY_COUNT_HEADER]
    return int(counts[-1]) if counts and counts[-1].isdigit() and len(counts[-1]) <= _MAX_COUNT_DIGITS else 0


class DeadLetter(msgspec.Struct, frozen=True, gc=False):
    """One record that breaks the contract, with what is wrong with it."""

    topic: str  # with partition and offset: the record's position in Kafka
    partition: int
    offset: int
    reason: Reason
    stage: Stage
    message: str  # one line for people
    details: str  # JSON: a list of {type, loc, msg}, without input values
    group: str
    failed_at_us: Instant
    timestamp_us: Instant  # the record's own time
    version: str  # of this software
    replay_count: int
    key: bytes | None
    value: bytes | None
    original_headers: Headers = ()
    cut: tuple[int, str] | None = None  # size and SHA-256 of the value before it was truncated
    flag: str | None = None  # the flag that the record names, even if no such flag exists
    variation: str | None = None
    generation: int = 1  # the lake's generation when the record was read
    is_from_lake: bool = False  # rebuilt from a row, without the times, worker and headers of its rejection

    @staticmethod
    def from_record(key: bytes | None, value: bytes | None, headers: Headers) -> DeadLetter | None:
        """Read a record of a dead-letter topic; None if this software did not write it."""
        texts: dict[str, Any] = dict(headers)
        try:
            template = _parse_shared(*map(texts.get, _SHARED_HEADERS.values()))
            offset = _parse_int(texts[_OFFSET_HEADER], 2**63)
            published_at = parse_time(str(texts[_PUBLISHED_HEADER], "ascii"))
            cut = None
            if _TRUNCATED_HEADER in texts:
                cut = int(texts[_SIZE_HEADER]), str(texts[_DIGEST_HEADER], "ascii")
        except KeyError, TypeError, ValueError:
            return None

        own_headers = () if _USUAL_HEADERS.issuperset(texts) else tuple(strip_dlq_headers(headers))
        return replace(
            template,
            offset=offset,
            timestamp_us=published_at,
            key=key,
            value=value,
            original_headers=own_headers,
            cut=cut,
        )

    @property
    def origin(self) -> str:
        """Where the record is: `topic/partition/offset`, followed by `@generation` after the first generation."""
        return format_position(self.position)

    @property
    def position(self) -> Position:
        return self.generation, self.topic, self.partition, self.offset

    @property
    def is_expired(self) -> bool:
        """Whether the record's value is lost: Kafka no longer has the dead letter, and the lake has no copy."""
        return self.is_from_lake and self.value is None

    @property
    def has_whole_record(self) -> bool:
        """Whether the record can be replayed, which takes its whole value."""
        return self.cut is None and not self.is_expired

    @property
    def longest_part(self) -> int:
        """The bytes of the record's key, value or headers, whichever has the most."""
        return max(len(self.key or b""), len(self.value or b""), self._header_bytes)

    @property
    def _header_bytes(self) -> int:
        return sum(len(name.encode()) + len(text or b"") for name, text in self.original_headers)

    def headers(self) -> list[Header]:
        """Return the record's own headers, in order, followed by the headers that describe the dead letter."""
        topic, partition, *others = _format_shared(*_get_shared_fields(self))
        offset = _OFFSET_HEADER, b"%d" % self.offset
        published_at = _PUBLISHED_HEADER, format_time(self.timestamp_us).encode()
        headers = [*strip_dlq_headers(self.original_headers), topic, partition, offset, *others, published_at]

        if self.cut is not None:
            size, digest = self.cut
            headers += [(_TRUNCATED_HEADER, b"true"), (_SIZE_HEADER, b"%d" % size), (_DIGEST_HEADER, digest.encode())]
        return headers

    def truncate(self, limit: int) -> DeadLetter:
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


@lru_cache(maxsize=_MAX_CACHED)
def _format_shared(*values: object) -> tuple[Header, ...]:
    """Return the `_SHARED_HEADERS` for the values of their fields."""
    fields: dict[str, Any] = dict(zip(_SHARED_HEADERS, values, strict=True))
    fields["failed_at_us"] = format_time(fields["failed_at_us"])
    if fields["generation"] == 1:
        del fields["generation"]

    texts = {name: str(value) for name, value in fields.items() if value is not None}
    return tuple((_SHARED_HEADERS[name], text.encode(errors="replace")) for name, text in texts.items())


@lru_cache(maxsize=_MAX_CACHED)
def _parse_shared(*values: bytes | None) -> DeadLetter:
    """Return a dead letter without a record, from the values of `_SHARED_HEADERS`.

    Raises KeyError or TypeError if a header is missing, and ValueError if it is invalid.
    """
    raw = dict(zip(_SHARED_HEADERS, values, strict=True))
    fields: dict[str, Any] = {name: text.decode(errors="replace") for name, text in raw.items() if text is not None}
    fields["partition"] = _parse_int(fields["partition"], 2**31)
    fields["generation"] = _parse_int(fields.get("generation", "1"), 2**31)
    fields["failed_at_us"] = parse_time(fields["failed_at_us"])
    fields["replay_count"] = replay_count([(REPLAY_COUNT_HEADER, raw["replay_count"])])
    return DeadLetter(**fields, offset=0, timestamp_us=0, key=None, value=None)


def _parse_int(text: str | bytes, end: int) -> int:
    """Parse an integer in `[0, end)`; raises ValueError for anything else."""
    number = int(text)
    if not 0 <= number < end:
        raise ValueError("out of range")
    return number
