"""Validates a single record, and explains why an invalid record is refused.

This module defines what a valid record is. `BatchDecoder` reads whole batches and is ten times as fast, but passes
every record that it cannot accept to this module. So the result for a record never depends on the rest of its batch.

It also extracts the names and IDs of a refused record, by which dead letters are counted and searched.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import isfinite
from typing import Any, Final, NamedTuple

from pydantic import ValidationError
from pydantic_core import from_json

from contracts.dead_letters import TIMESTAMP_HEADER, RecordNames, RecordRefusal, problem, problems_of, refuse
from contracts.durations import Duration, Instant
from contracts.events import UNASSIGNED_EVENT, Event, Guardrail, Outcome
from contracts.flags import ROUTE_DIMENSIONS, Contract, ContractBook, variations_serving
from contracts.records import Headers, Record, TruncatedValue
from contracts.times import MAX_TIME, MIN_TIME, epoch_time, parse_time, record_time
from contracts.wire.forms import (
    OddField,
    as_number,
    is_beyond_limit,
    is_number,
    read_event,
    standard_only_fields,
    standardize,
)
from contracts.wire.kinds import KINDS, Kind
from contracts.wire.limits import MAX_NAME_LENGTH, MAX_NUMBER, MAX_UNIT_ID_LENGTH
from contracts.wire.markers import VERSION_MARKER
from contracts.wire.numeric_ids import is_guessed_id
from contracts.wire.spellings import canonical_field, is_same_field
from contracts.wire.surrogates import replace_half_pairs
from pipeline.validate.envelopes import NO_FLAGS, EnvelopeContent, InvalidRecord, invalid_field, open_envelope

LOG_APPEND_TIME: Final = 1
"""Kafka's timestamp type LogAppendTime: the broker set the record's time. Type 0 means that the producer set it."""

_IDENTIFYING_FIELDS: Final = ("flagKey", "experimentKey", "variation", "unitId")
_MAX_NAME_LENGTH: Final = 200  # characters; names from refused records are copied to headers
_MAX_PARSED_BYTES: Final = 1 << 20


class ValidRecord(NamedTuple):
    """A valid event, with the content of its envelope and the fields that were ignored or defaulted."""

    event: Event
    as_sent: Event
    """The event as it was published. Its `variation` may be the flag's value instead of the variation's name."""
    envelope: EnvelopeContent
    odd: tuple[OddField, ...] = ()


@dataclass(frozen=True, slots=True)
class RecordValidator:
    """Validates records against one set of contracts, a size limit, and a limit on event times in the future."""

    book: ContractBook
    max_value_bytes: int
    max_future_us: Duration
    is_lenient: bool = False
    """Whether to accept what versions up to 0.16.0 have stored: any finite number, and an unreadable `cancelled`."""

    def validate(self, kind: Kind, record: Record, now_us: Instant) -> ValidRecord | RecordRefusal:
        """Return the event in a record of a topic of this kind, or the first reason to refuse the record."""
        try:
            return self._validate_or_raise(kind, record, now_us)
        except InvalidRecord as error:
            return refuse(record, *error.args)
        except ValidationError as invalid:
            problems = problems_of(invalid)
            if problems[0]["type"] == "json_invalid":
                return refuse(record, "not_json", "decode", problems)
            # Fields of another kind of event come first: the wrong topic is the cause, and readouts know it by them.
            own_fields = standard_only_fields(kind)
            problems.sort(key=lambda fault: bool(fault["loc"]) and fault["loc"][0] in own_fields)
            return refuse(record, "schema_violation", "validate", problems)

    def _validate_or_raise(self, kind: Kind, record: Record, now_us: Instant) -> ValidRecord | RecordRefusal:
        value = record.value
        max_bytes = self.max_value_bytes
        if value is None:
            raise invalid_field("tombstone", (), "Input should have a value; Kafka tombstones do not delete events")
        if len(value) > max_bytes:
            size = value.whole[0] if isinstance(value, TruncatedValue) else len(value)
            raise invalid_field("too_large", (), f"Input should have at most {max_bytes} bytes, it has {size}")
        envelope = open_envelope(kind, value, record.headers, self.book) or EnvelopeContent(value)
        event, odd = read_event(kind, envelope.text, is_lenient=self.is_lenient)
        if not self.is_lenient:
            self._check_numbers(event, envelope)
        as_sent = event
        time = event.timestamp or implied_time(envelope, record)
        if time < MIN_TIME:
            raise invalid_field(
                "schema_violation",
                ("timestamp",),
                "Field required, because the time of the envelope or record is invalid or before the year 2000",
                "missing",
            )
        assigned = resolve_assignment(self.book, event.event, event.flag_key, event.experiment_key, event.variation)
        if assigned is not None and assigned[1] != event.variation:
            event = event.model_copy(update={"variation": assigned[1]})
        return self.check_clock(record, time, now_us) or ValidRecord(event, as_sent, envelope, odd)

    def _check_numbers(self, event: Event, envelope: EnvelopeContent) -> None:
        """Raise InvalidRecord for a value beyond `MAX_NUMBER`, unless it is an ID.

        A text such as "12e345" may be a hexadecimal ID. So a text counts as a number only if a metric reads its field.
        """
        too_large = ["value"] if isinstance(event, Guardrail) and is_beyond_limit(event.value) else []
        for name, number in event.metrics.items() if isinstance(event, Outcome) else ():
            if abs(number) > MAX_NUMBER and canonical_field("outcome", name) is None:
                fields = (metric.field for contract in self.book for metric in contract.outcome_metrics)
                if is_number(from_json(envelope.text)[name]) or any(is_same_field(name, field) for field in fields):
                    too_large.append(name)
        if too_large:
            message = f"Input should be between {-MAX_NUMBER:g} and {MAX_NUMBER:g}"
            raise invalid_field("schema_violation", (too_large[0],), message, "number_too_large")

    def check_clock(self, record: Record, event_time: Instant, now_us: Instant) -> RecordRefusal | None:
        """Return the refusal of a record whose event is too far in the future; None for other records."""
        clock = record_time(record.timestamp) if record.timestamp_type == LOG_APPEND_TIME else 0
        ahead = event_time - (clock if clock >= MIN_TIME else now_us)
        if ahead <= self.max_future_us and event_time <= MAX_TIME:
            return None
        fault = problem("future_timestamp", ("timestamp",), f"Input is {ahead // 1_000_000} s ahead of the clock")
        return refuse(record, "future_timestamp", "validate", [fault])


def resolve_assignment(
    book: ContractBook, event: str, flag_key: str | None, experiment_key: str | None, variation: str | None
) -> tuple[Contract, str] | None:
    """Return the contract and variation of an event, or None if it names no flag, experiment or variation.

    An event may give the served value instead of the variation's name, if only one variation serves that value. Raises
    InvalidRecord if no contract matches, or if an event of this name must not have a flag.
    """
    if flag_key is None and experiment_key is None and variation is None:
        return None
    if event == UNASSIGNED_EVENT:
        raise invalid_field(
            "schema_violation", ("event",), f"Input should not be {event} beside a flag; publish an exposure instead"
        )
    if experiment_key is None:
        contract = book.flags.get(flag_key or "")
        if contract is None:
            raise invalid_field("unknown_flag", ("flagKey",), f"no contract has the flag {flag_key!r}")
    else:
        contract = book.experiments.get(experiment_key)
        if contract is None:
            raise invalid_field(
                "unknown_flag", ("experimentKey",), f"no contract has the experiment {experiment_key!r}"
            )
        if flag_key not in {None, contract.flag_key}:
            raise invalid_field(
                "schema_violation", ("experimentKey",), "Input should be an experiment on the flag that flagKey names"
            )

    names: Sequence[str] = [variation or ""]
    if variation and variation not in contract.variations:
        names = variations_serving(contract, variation)
    if len(names) == 1 and names[0] in contract.variations:
        return contract, names[0]
    raise invalid_field(
        "unknown_variation", ("variation",), f"the flag {contract.flag_key!r} has no variation {variation!r}"
    )


def copied_time(headers: Headers) -> Instant | None:
    """Return the event time in the header of a replayed or rerouted record: None if absent, 0 if invalid."""
    times = [value for name, value in headers if name == TIMESTAMP_HEADER]
    return _parse_time_or_zero((times[-1] or b"").decode(errors="replace")) if times else None


def implied_time(envelope: EnvelopeContent | None, record: Record) -> Instant:
    """Return the time of an event without a timestamp.

    Use the first of these that exists: the envelope's time, the time header of a replayed or rerouted record, and
    Kafka's record time.
    """
    if envelope and envelope.time is not None:
        return _parse_time_or_zero(envelope.time)
    copied = copied_time(record.headers)
    if copied is not None:
        return copied
    return record_time(record.timestamp) if record.timestamp <= MAX_TIME // 1000 else MAX_TIME + 1


def _parse_time_or_zero(text: str) -> Instant:
    try:
        return parse_time(text)
    except ValueError:
        return 0


def extract_names(record: Record, book: ContractBook = NO_FLAGS) -> RecordNames:
    """Extract the identifying fields from a record that may be invalid. Raises nothing.

    If the value has no readable unit ID, the record's key is used. An experiment in `book` stands for its flag.
    """
    sent, envelope = _open_leniently(record, book)
    body, _ = standardize("exposure", sent)
    flag = body.get("flagKey")
    experiment = body.get("experimentKey")
    contract = book.experiments.get(experiment) if isinstance(experiment, str) else None
    variation = body.get("variation")
    unit = body.get("unitId")
    unit = unit if isinstance(unit, str) else (record.key or b"").decode(errors="replace")
    flag_key = _truncate_name(flag) or _truncate_name(contract.flag_key if contract else experiment)
    return RecordNames(
        flag=flag_key,
        variation=_truncate_name(variation),
        unit=unit[:MAX_UNIT_ID_LENGTH] or None,
        event_time=_stated_time(body.get("timestamp")),
        event=_valid_name(body.get("event")),
        event_id=choose_event_id(body.get("eventId"), envelope),
        event_version=stated_version(sent),
        route_variation=_find_route_variation(book.flags.get(flag_key or ""), body),
    )


def _find_route_variation(contract: Contract | None, fields: Mapping[str, Any]) -> str | None:
    """Return the only variation that could have run a failed call's route, unless that is control, as for `off`."""
    if contract is None or not (fields.get("failed") is True or fields.get("cancelled") is True):
        return None
    model, prompt, retrieval = (_valid_name(fields.get(name)) for name in ROUTE_DIMENSIONS.values())
    names = [name for name, route in contract.variations.items() if not route.drift(model, prompt, retrieval)]
    return names[0] if len(names) == 1 and names != [contract.control] else None


def choose_event_id(own_id: object, envelope: EnvelopeContent | None) -> str | None:
    """Return the ID that a record would have if it were valid, given its standardized `eventId`."""
    event_id = _valid_name(own_id)
    if envelope and envelope.event_id and (event_id is None or is_guessed_id(event_id)):
        return envelope.event_id
    return event_id


def stated_version(sent: Mapping[str, Any]) -> float | None:
    """Return the `evidence.version` among the fields of a record; None unless it is a number."""
    version = as_number(sent.get(VERSION_MARKER))
    if not isinstance(version, float | bool):  # `as_number` has turned integers into floats
        return None
    return float(version) if isfinite(version) else None


def extract_fields(record: Record, book: ContractBook = NO_FLAGS) -> Mapping[str, Any]:
    """Return the fields of a record that may be invalid, spelt and typed as workers read them. Raises nothing."""
    sent, _ = _open_leniently(record, book)
    fields, _ = standardize("exposure", sent)  # exposures have all the identifying fields
    return fields


def _open_leniently(record: Record, book: ContractBook) -> tuple[Mapping[str, Any], EnvelopeContent | None]:
    """Return the fields of a record's event as they were sent, and the content of its envelope."""
    value = record.value
    if value is None or len(value) > _MAX_PARSED_BYTES:
        return {}, None
    body = _parse_object(value)
    # The record may be an envelope. Its topic is unknown here, so try each kind of event.
    for kind in KINDS:
        with suppress(InvalidRecord):
            envelope = open_envelope(kind, value, record.headers, book)
            if envelope and body.keys().isdisjoint(_IDENTIFYING_FIELDS):
                body = _parse_object(envelope.text)
            return body, envelope
    return body, None


def _stated_time(timestamp: object) -> Instant | None:
    """Return the time in a `timestamp` field; None if it is not a valid event time."""
    time = 0
    if isinstance(timestamp, str):
        time = _parse_time_or_zero(timestamp)
    elif isinstance(timestamp, int | float):
        time = epoch_time(timestamp) or 0
    return time if MIN_TIME <= time <= MAX_TIME else None


def _parse_object(text: bytes) -> Mapping[str, Any]:
    """Return a JSON object; an empty one if the text is something else."""
    with suppress(ValueError):
        body = from_json(replace_half_pairs(text))
        return body if isinstance(body, dict) else {}
    return {}


def _truncate_name(value: object) -> str | None:
    return value[:_MAX_NAME_LENGTH] if isinstance(value, str) else None


def _valid_name(value: object) -> str | None:
    """Return a text that a valid event could have as its name or ID. A truncated text would match no event."""
    return value if isinstance(value, str) and 0 < len(value) <= MAX_NAME_LENGTH else None
