"""Decodes Kafka records into columns of valid events, and refusals for the other records.

A whole batch is read at once: JSON texts become structs, then times and names are checked column by column. A record
takes a slower path if it is in an envelope, has a non-standard spelling, has a name that was never seen before, or is
invalid. `RecordValidator` says why a record is refused.

An *odd field* is a field of a valid event that was ignored or is missing, such as an undeclared text field.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from operator import attrgetter
from types import MappingProxyType
from typing import Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc
from pydantic_core import from_json

from contracts.dead_letters import RecordRefusal, problem, refuse
from contracts.durations import Duration, Instant
from contracts.events import MODELS
from contracts.flags import ContractBook
from contracts.records import Headers, Record, strip_registry_framing
from contracts.times import MAX_TIME, MIN_TIME, UNSET_TIMES, parse_times
from contracts.wire.columns import EVENT, Kind
from contracts.wire.forms import (
    FIELD_READERS,
    REQUEST_ID,
    Json,
    OddField,
    OddText,
    as_number,
    as_text,
    is_number,
    is_request_id,
    read_extra_field,
    unix_time,
)
from contracts.wire.numeric_ids import is_guessed_id
from pipeline.validate.envelopes import (
    SPEC_VERSION,
    EnvelopeContent,
    has_cloudevent_headers,
    open_envelope,
    repair_text,
)
from pipeline.validate.event_batch import (
    NameCombinations,
    ValidRecords,
    build_event_batch,
    checksums_of,
    rows_beyond_limit,
)
from pipeline.validate.fast_reader import FastReader, Struct
from pipeline.validate.identity import identify, without_plain_checksums
from pipeline.validate.insights import InsightReader
from pipeline.validate.repeated_faults import CachingValidator
from pipeline.validate.spellings import SpellingReader
from pipeline.validate.validator import LOG_APPEND_TIME, RecordValidator, copied_time

_VALUE = attrgetter("value")
_HEADERS = attrgetter("headers")
_TIMESTAMP = attrgetter("timestamp")
_TIMESTAMP_TYPE = attrgetter("timestamp_type")

_NO_TIME: Final = np.iinfo(np.int64).min
_NO_MAGIC_BYTE: Final = pa.scalar(b"\2", pa.binary())  # a value with a schema ID begins with 0 or 1


_NO_EVENTS: Final = pa.RecordBatch.from_arrays([pa.nulls(0, field.type) for field in EVENT], schema=EVENT)


_ParsedEvent = tuple[Struct, tuple[OddField, ...] | None]
"""An event, and its ignored or defaulted fields. The second item is None if the event has the standard form."""


class _ParsedRows(NamedTuple):
    """One parsed struct per record of a batch, with the refusals and the ignored or defaulted fields by row number."""

    structs: list[Struct]
    refusals: dict[int, RecordRefusal]
    odd_fields: dict[int, tuple[OddField, ...]]


class DecodedBatch(NamedTuple):
    """The result of a batch: each record is a row of `events` or `unit_events`, or refused; all in offset order."""

    events: pa.RecordBatch  # of the EVENT schema
    refused: tuple[RecordRefusal, ...]
    odd_fields: Mapping[int, tuple[OddField, ...]] = MappingProxyType({})
    """The fields that were ignored or defaulted in accepted events, keyed by the event's offset."""
    unit_events: pa.RecordBatch = _NO_EVENTS
    """The events that name a unit but no flag. They have the same schema, with an empty flag and variation."""

    def count_odd_fields(self) -> Counter[tuple[str, str, str]]:
        """Count the ignored or defaulted fields by flag key, event name and field name."""
        counts = Counter[tuple[str, str, str]]()
        for events in (self.events, self.unit_events) if any(self.odd_fields.values()) else ():
            flags = events["flag_key"]
            names = events["event"]
            odd = map(self.odd_fields.get, events["offset"].to_numpy().tolist())
            combinations = Counter(
                zip(flags.indices.to_numpy().tolist(), names.indices.to_numpy().tolist(), odd, strict=True)
            )
            for (flag, name, fields), count in combinations.items():
                for field in fields or ():
                    counts[flags.dictionary[flag].as_py(), names.dictionary[name].as_py(), field.name] += count
        return counts


class BatchDecoder:
    """Decodes batches of records under one set of contracts.

    Not thread-safe. It remembers the field names and values that it has validated, so that similar records are parsed
    faster.
    """

    def __init__(
        self, book: ContractBook, max_value_bytes: int, max_future_us: Duration, *, is_lenient: bool = False
    ) -> None:
        """Store the contracts, the longest value that is parsed, and how far ahead of the clock an event may be.

        For `is_lenient`, see `RecordValidator`.
        """
        self.book = book
        self._validator = RecordValidator(book, max_value_bytes, max_future_us, is_lenient)
        self._validate = CachingValidator(self._validator).validate
        fields = {metric.field for contract in book for metric in contract.fact_metrics if metric.field is not None}
        self._readers: Mapping[Kind, FastReader] = {kind: FastReader(kind, fields) for kind in MODELS}
        self._spellings = {kind: SpellingReader(kind, reader) for kind, reader in self._readers.items()}
        self._insights = {kind: InsightReader(reader) for kind, reader in self._readers.items()}
        self._names: Mapping[Kind, NameCombinations] = {kind: NameCombinations(kind, book) for kind in MODELS}
        self._is_request_id_named = any(is_request_id(name) for contract in book for name in contract.named_fields)

    def decode(
        self, kind: Kind, topic: str, records: Sequence[Record], now_us: Instant, partition: int = 0
    ) -> DecodedBatch:
        """Decode records of one partition of one topic, given in offset order.

        Pass the `partition` if the events are compared with those of other partitions, or with the lake.

        Event times are compared with `now_us`, or with the broker's time if the record has one. Raises nothing for any
        record: one that causes an unforeseen error is refused as `internal`. Raises MemoryError for more than 2 GiB.
        """
        if not records:
            return DecodedBatch(_NO_EVENTS, ())
        try:
            return self._decode(kind, topic, records, now_us, partition)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - one record must not stop the others
            if len(records) == 1:
                unforeseen = problem(type(error).__name__, (), f"unforeseen {type(error).__name__} in the decoder")
                return DecodedBatch(_NO_EVENTS, (refuse(records[0], "internal", "decode", [unforeseen]),))
            half = len(records) // 2
            return _concatenate_results(
                [self.decode(kind, topic, part, now_us, partition) for part in (records[:half], records[half:])]
            )

    def _decode(
        self, kind: Kind, topic: str, records: Sequence[Record], now_us: Instant, partition: int
    ) -> DecodedBatch:
        texts = list(map(_VALUE, records))
        headers = list(map(_HEADERS, records))
        values = pa.array(texts, pa.binary())
        if isinstance(values, pa.ChunkedArray):
            raise MemoryError("more than 2 GiB of values in one call; decode fewer records at a time")  # noqa: TRY004
        checksums = checksums_of(texts)
        plain = self._plain_texts(texts, values, headers)
        structs, refused, odd = parsed = self._read(kind, records, plain, now_us)
        if kind != "exposure":
            self._read_custom_request_ids(kind, records, parsed)

        stated_times = _stated_times([struct.timestamp for struct in structs])
        record_times, event_times, is_invalid = self._read_times(records, headers, stated_times, now_us)
        names = self._names[kind]
        combinations = names.numbers(structs)
        if names.without_contract:
            is_invalid |= np.isin(combinations, names.without_contract)
        if kind != "exposure" and any(names.named_fields):
            for row, fields in odd.items():
                odd[row] = _keep_texts(structs[row], fields, names.named_fields[combinations[row]])
                self._keep_quoted_fields(kind, records[row], structs[row], names.quoted_fields[combinations[row]])

        rows = ValidRecords(records, headers, values, checksums, structs, combinations, event_times, record_times)
        valid = rows.where(~is_invalid) if is_invalid.any() else rows
        events = build_event_batch(kind, topic, valid, names, self._readers[kind])
        if len(large := rows_beyond_limit(events)):  # the fast readers accept any number, so the validator decides
            for row in np.flatnonzero(~is_invalid)[large].tolist():
                is_invalid[row] = isinstance(self._validate(kind, records[row], now_us), RecordRefusal)
            valid = rows.where(~is_invalid)
            events = build_event_batch(kind, topic, valid, names, self._readers[kind])
        rows = valid
        refusals = tuple(
            refused.get(row) or self._explain_refusal(kind, records[row], now_us)
            for row in np.flatnonzero(is_invalid).tolist()
        )

        is_undated = (stated_times == _NO_TIME)[~is_invalid]
        events = identify(events, partition, rows.headers, is_undated)
        odd_by_offset = {records[row].offset: fields for row, fields in odd.items()}
        for refusal in refusals:
            odd_by_offset.pop(refusal.record.offset, None)
        if names.without_flag and (is_unit_event := np.isin(rows.combinations, names.without_flag)).any():
            unit_events = without_plain_checksums(events.filter(pa.array(is_unit_event)), is_undated[is_unit_event])
            return DecodedBatch(events.filter(pa.array(~is_unit_event)), refusals, odd_by_offset, unit_events)
        return DecodedBatch(events, refusals, odd_by_offset)

    def _keep_quoted_fields(self, kind: Kind, record: Record, event: Struct, names: Sequence[str]) -> None:
        """Add these fields to an outcome's attributes if they are text. This parses the record again, but is rare."""
        if kind == "outcome" and names and record.value:
            fields = self._parse_again(kind, record)
            if texts := {name: fields[name] for name in names if isinstance(fields.get(name), str) and fields[name]}:
                event.attributes = {**(event.attributes or {}), **texts}

    def _read_custom_request_ids(self, kind: Kind, records: Sequence[Record], parsed: _ParsedRows) -> None:
        """Read `REQUEST_ID` as a custom field too, in the rows where it is numeric, odd, or named by `where`.

        A number becomes both the ID and a value. A named text becomes an odd field, which `_keep_texts` then stores.
        """
        structs, _, odd = parsed
        rows = {row for row, fields in odd.items() for field in fields if field.name == REQUEST_ID}
        ids = [struct.user_request_id for struct in structs]
        for row, sent in enumerate(ids) if ids.count(None) < len(ids) else ():
            if sent is not None and (self._is_request_id_named or is_number(as_number(sent))):
                rows.add(row)

        for row in rows:
            event = structs[row]
            if any(map(is_request_id, getattr(event, "others", ()))):  # a slower reader has kept the number
                continue
            fields = {REQUEST_ID: event.user_request_id}
            if row in odd or not isinstance(as_text(event.user_request_id), str):  # respelt, or a rounded integer
                fields = {
                    name: sent for name, sent in self._parse_again(kind, records[row]).items() if is_request_id(name)
                }

            texts: list[OddField] = []
            for name, sent in fields.items():
                if (number := read_extra_field(kind, name, sent, texts)) is not None:
                    event = structs[row] = self._readers[kind].with_values(event, {name: number})
                    if is_number(event.user_request_id):
                        event.user_request_id = FIELD_READERS[kind][REQUEST_ID](sent, [])
            if self._is_request_id_named:
                odd[row] = (*odd.get(row, ()), *texts)

    def _parse_again(self, kind: Kind, record: Record) -> dict[str, Json]:
        """Return the fields of a valid event as they were sent."""
        value = record.value or b""
        envelope = open_envelope(kind, value, record.headers, self.book) or EnvelopeContent(value)
        return cast("dict[str, Json]", from_json(envelope.text))

    def _plain_texts(
        self, texts: list[bytes | None], values: pa.BinaryArray, headers: Sequence[Headers]
    ) -> list[bytes | None]:
        """Return each record's value without its schema ID, or None if the record cannot be parsed with the batch.

        Oversized records and records with CloudEvents headers give None, and are later read one by one.
        """
        max_bytes = self._validator.max_value_bytes
        if (pc.max(pc.binary_length(values)).as_py() or 0) > max_bytes:
            texts = [None if text and len(text) > max_bytes else text for text in texts]
        if pc.any(pc.less(pc.binary_slice(values, 0, 1), _NO_MAGIC_BYTE)).as_py():
            texts = [text and (strip_registry_framing(text) or text) for text in texts]
        if any(headers):  # the value of a CloudEvent in binary mode may look like a plain event
            texts = [
                None if record_headers and has_cloudevent_headers(record_headers) else text
                for record_headers, text in zip(headers, texts, strict=True)
            ]
        return texts

    def _read(
        self, kind: Kind, records: Sequence[Record], texts: Sequence[bytes | None], now_us: Instant
    ) -> _ParsedRows:
        """Parse each record with the fastest reader that accepts it. `texts` comes from `_plain_texts`.

        For example, take a batch of five records:

            rows 0, 1   standard JSON    one call of the fast reader, which raises at row 2
            row 2       snake_case       a learned spelling, or the validator if this spelling is new
            row 3       not JSON         refused by the validator; a blank struct keeps the rows aligned
            row 4       standard JSON    the fast reader again
        """
        reader = self._readers[kind]
        fields_at_start = reader.fields
        rows = _ParsedRows(structs=[], refusals={}, odd_fields={})

        unread_texts = iter(texts)
        while len(rows.structs) < len(records):
            try:
                # After an exception, the list has all earlier structs, and the iterator continues with the next text.
                rows.structs.extend(map(reader.decode, unread_texts))
            except Exception:  # noqa: BLE001 - several types, which all mean that the record needs a slower reader
                row = len(rows.structs)
                text = texts[row]
                parsed = self._spellings[kind].read(text) if text else None
                result, odd_fields = parsed or self._read_single_record(kind, records[row], now_us)

                if type(result) is RecordRefusal:
                    rows.refusals[row] = result
                    rows.structs.append(reader.blank)
                else:
                    rows.structs.append(result)
                if odd_fields is not None:
                    rows.odd_fields[row] = odd_fields

        has_learned_names = reader.fields is not fields_at_start
        if has_learned_names:  # the struct type has changed to fit new names, so parse the whole batch again
            return self._read(kind, records, texts, now_us)
        return rows

    def _read_single_record(
        self, kind: Kind, record: Record, now_us: Instant
    ) -> tuple[Struct | RecordRefusal, tuple[OddField, ...] | None]:
        """Read a record that is in an envelope or needs full validation.

        The fast readers are then extended to accept similar records. Returns the event or the refusal, and any fields
        that were ignored or defaulted.
        """
        try:
            if (parsed := self._read_envelope(kind, record)) is not None:
                return parsed
        except Exception:  # noqa: BLE001, S110 - after any error, the validator decides
            pass
        verdict = self._validate(kind, record, now_us)
        if isinstance(verdict, RecordRefusal):
            return verdict, None

        reader = self._readers[kind]
        reader.learn(verdict.as_sent)
        fields = from_json(verdict.envelope.text)
        # Never add `specversion` to the accepted field names, or CloudEvent envelopes would be parsed as plain events.
        self._spellings[kind].learn(None if SPEC_VERSION in fields else fields)
        return _fill_from_envelope(reader.to_struct(verdict.event), verdict.envelope), verdict.odd

    def _read_envelope(self, kind: Kind, record: Record) -> _ParsedEvent | None:
        """Read a record in an envelope with the fast readers. Return None or raise if it needs full validation.

        A FeatBit insight of a known shape is copied from its template. Any other envelope is opened, and its event is
        read like a plain record: in the standard form, or else in a learned spelling.
        """
        value = record.value
        if value is None or len(value) > self._validator.max_value_bytes:
            return None
        if not has_cloudevent_headers(record.headers) and (insight := self._insights[kind].read(value)) is not None:
            return insight

        envelope = open_envelope(kind, value, record.headers, self.book)
        if envelope is None:
            return None
        try:
            event = self._readers[kind].decode(envelope.text)
        except ValueError:
            return self._read_spelled_envelope(kind, value, envelope)
        is_standard = repair_text(value) == value  # for example, a byte order mark is not standard
        return _fill_from_envelope(event, envelope), None if is_standard else ()

    def _read_spelled_envelope(self, kind: Kind, value: bytes, envelope: EnvelopeContent) -> _ParsedEvent | None:
        """Read an envelope's event in a learned spelling, or return None. A FeatBit insight becomes a template."""
        spelled = self._spellings[kind].read(envelope.text)
        if spelled is None:
            return None
        event, odd_fields = spelled
        parsed = _fill_from_envelope(event, envelope), odd_fields
        self._insights[kind].learn(value, parsed)
        return parsed

    def _explain_refusal(self, kind: Kind, record: Record, now_us: Instant) -> RecordRefusal:
        verdict = self._validate(kind, record, now_us)
        if not isinstance(verdict, RecordRefusal):
            raise TypeError("a valid record was not accepted")
        return verdict

    def _read_times(
        self,
        records: Sequence[Record],
        headers: Sequence[Headers],
        stated_times: npt.NDArray[np.int64],
        now_us: Instant,
    ) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
        """Return record times and event times, and the rows whose event time is not accepted."""
        count = len(records)
        milliseconds = np.fromiter(map(_TIMESTAMP, records), np.int64, count)
        event_times = np.clip(milliseconds, 0, MAX_TIME // 1000 + 1) * 1000
        record_times = np.minimum(event_times, MAX_TIME // 1000 * 1000)  # as `contracts.times.record_time` does
        is_stated = stated_times != _NO_TIME
        if not is_stated.all():
            for row, record_headers in enumerate(headers):
                if record_headers and (copied := copied_time(record_headers)) is not None:
                    event_times[row] = copied
        event_times[is_stated] = stated_times[is_stated]
        is_invalid = event_times < MIN_TIME
        # An event time is checked against the broker's clock if the broker set the record time, and otherwise against
        # our clock. Usually all events pass against both clocks, so the choice per record can be skipped.
        if (event_times > np.minimum(record_times, now_us) + self._validator.max_future_us).any():
            appended = np.fromiter(map(_TIMESTAMP_TYPE, records), np.int64, count) == LOG_APPEND_TIME
            clocks = np.where(appended & (record_times >= MIN_TIME), record_times, now_us)
            is_invalid |= (event_times > clocks + self._validator.max_future_us) | (event_times > MAX_TIME)
        return record_times, event_times, is_invalid


def _stated_times(timestamps: Sequence[str | int | None]) -> npt.NDArray[np.int64]:
    """Convert timestamps to µs. A missing timestamp becomes `_NO_TIME`, and an invalid text becomes 0."""
    try:
        texts = pa.array(timestamps, pa.string())
        times = np.full(len(timestamps), _NO_TIME)
    except pa.ArrowTypeError:
        texts = pa.array([None if type(stamp) is int else stamp for stamp in timestamps], pa.string())
        times = np.array([stamp if type(stamp) is int else _NO_TIME for stamp in timestamps], np.int64)

    is_text = np.array(texts.is_valid(), np.bool_)
    times[is_text], _ = parse_times(texts.drop_null())
    for row in np.flatnonzero(is_text & (times < MIN_TIME)).tolist():
        text = cast("str", timestamps[row])
        times[row] = _NO_TIME if text in UNSET_TIMES else unix_time(text) or 0
    return times


def _keep_texts(event: Struct, odd: Sequence[OddField], named: frozenset[str]) -> tuple[OddField, ...]:
    """Store ignored text fields as event attributes if they are in `named`. Return the other ignored fields."""
    ignored = []
    for field in odd:
        if field.name in named and isinstance(field, OddText):
            event.attributes = {**(event.attributes or {}), field.name: field.text}
        else:
            ignored.append(field)
    return tuple(ignored)


def _fill_from_envelope(event: Struct, envelope: EnvelopeContent) -> Struct:
    """Give the event the ID and time of its envelope, unless it has its own. Return the event."""
    if envelope.event_id and (not event.event_id or is_guessed_id(event.event_id)):
        event.event_id = envelope.event_id
    if event.timestamp is None or event.timestamp in UNSET_TIMES:
        # Unix times and placeholders for "unset" are accepted in an event, but not in its envelope. Replace them with
        # the invalid time 0, so that the record is refused later.
        is_allowed = envelope.time is None or (":" in envelope.time and envelope.time not in UNSET_TIMES)
        event.timestamp = envelope.time if is_allowed else 0
    return event


def _concatenate_results(parts: Sequence[DecodedBatch]) -> DecodedBatch:
    events = pa.concat_batches([part.events for part in parts])
    unit_events = pa.concat_batches([part.unit_events for part in parts])
    refusals = tuple(chain.from_iterable(part.refused for part in parts))
    odd_fields = {offset: fields for part in parts for offset, fields in part.odd_fields.items()}
    return DecodedBatch(events, refusals, odd_fields, unit_events)
