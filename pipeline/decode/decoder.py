"""Kafka records to columns of valid events, and refusals for the rest.

A whole batch is read at once: texts become structs, then times and names are checked column by column. A record that
needs more is read alone: one in an envelope or another spelling, with a name that was never seen before, or without a
valid event. `RecordJudge` says why a record is refused.
"""

from codecs import BOM_UTF8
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

from contracts.columns import EVENT, Kind
from contracts.dead_letters import Refusal, problem, refuse
from contracts.events import MODELS
from contracts.flags import ContractBook
from contracts.records import Headers, Record, unframed
from contracts.times import EARLIEST, LATEST, UNSET, parse_times
from contracts.wire_forms import OddField, OddText, unix_time
from pipeline.decode.envelopes import SPEC_VERSION, Opened, in_headers, open_envelope
from pipeline.decode.event_batch import EventRows, NameCombinations, checksums_of, event_batch
from pipeline.decode.fast_reader import FastReader, Struct
from pipeline.decode.insights import Insights
from pipeline.decode.judge import APPENDED, RecordJudge, copied_time
from pipeline.decode.spellings import Spellings

_VALUE, _HEADERS = attrgetter("value"), attrgetter("headers")
_TIMESTAMP, _TIMESTAMP_TYPE = attrgetter("timestamp"), attrgetter("timestamp_type")

_NO_TIME: Final = np.iinfo(np.int64).min
_NO_MAGIC_BYTE: Final = pa.scalar(b"\2", pa.binary())  # a value with a schema ID begins with 0 or 1


_NONE: Final = pa.RecordBatch.from_arrays([pa.nulls(0, field.type) for field in EVENT], schema=EVENT)


_Read = tuple[Struct, tuple[OddField, ...] | None]
"""An event, and its odd fields if it has another form than services should send."""


class Decoded(NamedTuple):
    """The result of a batch: each record is a row of `events` or `unit_events`, or refused; all in offset order."""

    events: pa.RecordBatch  # of the EVENT schema
    refused: tuple[Refusal, ...]
    odd: Mapping[int, tuple[OddField, ...]] = MappingProxyType({})
    """By offset: the odd fields of the events that have another form than services should send, if any."""
    unit_events: pa.RecordBatch = _NONE
    """The events that name their unit alone, as rows of the same schema with empty names."""

    def count_odd(self) -> Counter[tuple[str, str, str]]:
        """Count the odd fields by flag key, event and name."""
        counts = Counter[tuple[str, str, str]]()
        for events in (self.events, self.unit_events) if any(self.odd.values()) else ():
            flags, names = events["flag_key"], events["event"]
            odd = map(self.odd.get, events["offset"].to_numpy().tolist())
            alike = Counter(zip(flags.indices.to_numpy().tolist(), names.indices.to_numpy().tolist(), odd, strict=True))
            for (flag, name, fields), count in alike.items():
                for field in fields or ():
                    counts[flags.dictionary[flag].as_py(), names.dictionary[name].as_py(), field.name] += count
        return counts


class Decoder:
    """Decodes records under one set of contracts. For one thread at a time; learns the names that events hold."""

    def __init__(self, book: ContractBook, max_value_bytes: int, max_future_us: int) -> None:
        """Store the contracts, the longest value that is parsed, and how far ahead of the clock an event may be."""
        self.book = book
        self._judge = RecordJudge(book, max_value_bytes, max_future_us)
        fields = {metric.field for contract in book for metric in contract.fact_metrics if metric.field is not None}
        self._readers: Mapping[Kind, FastReader] = {kind: FastReader(kind, fields) for kind in MODELS}
        self._spellings = {kind: Spellings(kind, reader) for kind, reader in self._readers.items()}
        self._insights = {kind: Insights(reader) for kind, reader in self._readers.items()}
        self._names: Mapping[Kind, NameCombinations] = {kind: NameCombinations(kind, book) for kind in MODELS}

    def decode(self, kind: Kind, topic: str, records: Sequence[Record], now_us: int) -> Decoded:
        """Decode records of one partition of one topic, given in offset order.

        Event times are compared with `now_us`, or with the broker's time if the record has one. Raises nothing for any
        record: one that causes an unforeseen error is refused as `internal`. Raises MemoryError for more than 2 GiB.
        """
        if not records:
            return Decoded(_NONE, ())
        try:
            return self._decode(kind, topic, records, now_us)
        except MemoryError:
            raise
        except Exception as fault:  # noqa: BLE001 - one record must not stop the others
            if len(records) == 1:
                unforeseen = problem(type(fault).__name__, (), f"unforeseen {type(fault).__name__} in the decoder")
                return Decoded(_NONE, (refuse(records[0], "internal", "decode", [unforeseen]),))
            half = len(records) // 2
            return _joined([self.decode(kind, topic, part, now_us) for part in (records[:half], records[half:])])

    def _decode(self, kind: Kind, topic: str, records: Sequence[Record], now_us: int) -> Decoded:
        texts, headers = list(map(_VALUE, records)), list(map(_HEADERS, records))
        values = pa.array(texts, pa.binary())
        if isinstance(values, pa.ChunkedArray):
            raise MemoryError("more than 2 GiB of values in one call; decode fewer records at a time")  # noqa: TRY004
        checksums = checksums_of(texts)
        plain = self._events_in(texts, values, headers)
        structs, refused, odd = self._read(kind, records, plain, now_us)

        record_times, event_times, wrong = self._times(records, headers, structs, now_us)
        names = self._names[kind]
        combinations = names.numbers(structs)
        if names.without_contract:
            wrong |= np.isin(combinations, names.without_contract)
        if kind != "exposure" and any(names.named_fields):
            for row, fields in odd.items():
                odd[row] = _keep_texts(structs[row], fields, names.named_fields[combinations[row]])
                self._keep_spellings(kind, records[row], structs[row], names.quoted_fields[combinations[row]])
        rows = EventRows(records, headers, values, checksums, structs, combinations, event_times, record_times)
        refusals: tuple[Refusal, ...] = ()
        if wrong.any():
            refusals = tuple(
                refused.get(row) or self._refusal(kind, records[row], now_us) for row in np.flatnonzero(wrong).tolist()
            )
            rows = rows.where(~wrong)
        events = event_batch(kind, topic, rows, names, self._readers[kind])
        others = {records[row].offset: fields for row, fields in odd.items()}
        for refusal in refusals:
            others.pop(refusal.record.offset, None)
        if names.without_flag and (alone := np.isin(rows.combinations, names.without_flag)).any():
            return Decoded(events.filter(pa.array(~alone)), refusals, others, events.filter(pa.array(alone)))
        return Decoded(events, refusals, others)

    def _keep_spellings(self, kind: Kind, record: Record, event: Struct, names: Sequence[str]) -> None:
        """Add these fields to an outcome's attributes if they are text. Few flags need it, so it parses again."""
        if kind == "outcome" and names and record.value:
            envelope = open_envelope(kind, record.value, record.headers, self.book) or Opened(record.value)
            given = from_json(envelope.text)
            if texts := {name: given[name] for name in names if isinstance(given.get(name), str) and given[name]}:
                event.attributes = {**(event.attributes or {}), **texts}

    def _events_in(
        self, texts: list[bytes | None], values: pa.BinaryArray, headers: Sequence[Headers]
    ) -> list[bytes | None]:
        """Return the values without schema IDs, and None for records that must be read alone.

        Everything else in `open_envelope` is rare enough to be done record by record.
        """
        most = self._judge.max_value_bytes
        if (pc.max(pc.binary_length(values)).as_py() or 0) > most:
            texts = [None if text and len(text) > most else text for text in texts]
        if pc.any(pc.less(pc.binary_slice(values, 0, 1), _NO_MAGIC_BYTE)).as_py():
            texts = [text and (unframed(text) or text) for text in texts]
        if any(headers):  # a CloudEvent that only headers mark may look like a plain event
            texts = [None if each and in_headers(each) else text for each, text in zip(headers, texts, strict=True)]
        return texts

    def _read(
        self, kind: Kind, records: Sequence[Record], texts: Sequence[bytes | None], now_us: int
    ) -> tuple[list[Struct], dict[int, Refusal], dict[int, tuple[OddField, ...]]]:
        """Return the event in each record, the refusals by row, and the odd fields of events in other forms by row.

        A refused record has a blank event. A record without a text is read alone.
        """
        reader = self._readers[kind]
        spellings = self._spellings[kind]
        known = reader.blank
        refused: dict[int, Refusal] = {}
        odd: dict[int, tuple[OddField, ...]] = {}
        structs: list[Struct] = []
        rest = iter(texts)
        while len(structs) < len(records):
            try:
                # An exception leaves in the list what was read before it, and in the iterator what comes after it.
                structs.extend(map(reader.decode, rest))
            except Exception:  # noqa: BLE001 - several types, which all mean: read this record alone
                row = len(structs)
                text = texts[row]
                spelled = text and spellings.read(text)
                read, fields = spelled or self._read_alone(kind, records[row], now_us)
                if type(read) is Refusal:
                    refused[row], read = read, reader.blank
                elif fields is not None:
                    odd[row] = fields
                structs.append(read)
        if reader.blank is not known:  # it learned names, for which the structs before that have no fields
            return self._read(kind, records, texts, now_us)
        return structs, refused, odd

    def _read_alone(
        self, kind: Kind, record: Record, now_us: int
    ) -> tuple[Struct | Refusal, tuple[OddField, ...] | None]:
        """Read a record in an envelope, or one that only the model can judge; learn its names and its spelling.

        Return the event or the refusal, and the odd fields of an event in another form.
        """
        try:
            if (read := self._read_envelope(kind, record)) is not None:
                return read
        except Exception:  # noqa: BLE001, S110 - any type, which means: let the model judge
            pass
        verdict = self._judge.judge(kind, record, now_us)
        if isinstance(verdict, Refusal):
            return verdict, None

        reader = self._readers[kind]
        reader.learn(verdict.as_sent)
        given = from_json(verdict.envelope.text)
        self._spellings[kind].learn(None if SPEC_VERSION in given else given)  # it would read envelopes as events
        return _filled(reader.struct_of(verdict.event), verdict.envelope), verdict.odd

    def _read_envelope(self, kind: Kind, record: Record) -> _Read | None:
        """Read an envelope whose event has known names and a known spelling; return None or raise for other records."""
        value = record.value
        if value is None or len(value) > self._judge.max_value_bytes:
            return None
        if not in_headers(record.headers) and (insight := self._insights[kind].read(value)) is not None:
            return insight

        envelope = open_envelope(kind, value, record.headers, self.book)
        read = None if envelope is None else self._read_opened(kind, envelope)
        if read is None:
            return None
        event, odd = read
        if odd is not None:
            self._insights[kind].learn(value, (event, odd))
        elif value.startswith(BOM_UTF8):
            odd = ()
        return event, odd

    def _read_opened(self, kind: Kind, envelope: Opened) -> _Read | None:
        """Read the event in an envelope, if it has known names and a known spelling."""
        try:
            return _filled(self._readers[kind].decode(envelope.text), envelope), None
        except ValueError:
            spelled = self._spellings[kind].read(envelope.text)
        return spelled and (_filled(spelled[0], envelope), spelled[1])

    def _refusal(self, kind: Kind, record: Record, now_us: int) -> Refusal:
        verdict = self._judge.judge(kind, record, now_us)
        if not isinstance(verdict, Refusal):
            raise TypeError("a valid record was not accepted")
        return verdict

    def _times(
        self, records: Sequence[Record], headers: Sequence[Headers], structs: Sequence[Struct], now_us: int
    ) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
        """Return record times and event times in µs, and the rows whose event time is not accepted."""
        count = len(records)
        milliseconds = np.fromiter(map(_TIMESTAMP, records), np.int64, count)
        event_times = np.clip(milliseconds, 0, LATEST // 1000 + 1) * 1000
        record_times = np.minimum(event_times, LATEST // 1000 * 1000)  # as `contracts.times.record_time` does
        given = _stated_times([struct.timestamp for struct in structs])
        is_given = given != _NO_TIME
        if not is_given.all():
            for row, each in enumerate(headers):
                if each and (copied := copied_time(each)) is not None:
                    event_times[row] = copied
        event_times[is_given] = given[is_given]
        wrong = event_times < EARLIEST
        # In a usual batch, no event is ahead of either clock; only otherwise it matters which clock counts.
        if (event_times > np.minimum(record_times, now_us) + self._judge.max_future_us).any():
            appended = np.fromiter(map(_TIMESTAMP_TYPE, records), np.int64, count) == APPENDED
            clocks = np.where(appended & (record_times >= EARLIEST), record_times, now_us)
            wrong |= (event_times > clocks + self._judge.max_future_us) | (event_times > LATEST)
        return record_times, event_times, wrong


def _stated_times(stamps: Sequence[str | int | None]) -> npt.NDArray[np.int64]:
    """Return times that are texts or µs as µs: `_NO_TIME` for an absent one, and 0 for a text that is no time."""
    try:
        texts = pa.array(stamps, pa.string())
        times = np.full(len(stamps), _NO_TIME)
    except pa.ArrowTypeError:
        texts = pa.array([None if type(stamp) is int else stamp for stamp in stamps], pa.string())
        times = np.array([stamp if type(stamp) is int else _NO_TIME for stamp in stamps], np.int64)

    is_text = np.array(texts.is_valid(), np.bool_)
    times[is_text], _ = parse_times(texts.drop_null())
    for row in np.flatnonzero(is_text & (times < EARLIEST)).tolist():
        text = cast("str", stamps[row])
        times[row] = _NO_TIME if text in UNSET else unix_time(text) or 0
    return times


def _keep_texts(event: Struct, odd: Sequence[OddField], named: frozenset[str]) -> tuple[OddField, ...]:
    """Add the texts of the named fields to an event's attributes; return the fields that are still ignored."""
    ignored = []
    for field in odd:
        if field.name in named and isinstance(field, OddText):
            event.attributes = {**(event.attributes or {}), field.name: field.text}
        else:
            ignored.append(field)
    return tuple(ignored)


def _filled(event: Struct, envelope: Opened) -> Struct:
    """Return the event with ID and time of its envelope, if it has none itself."""
    event.event_id = event.event_id or envelope.event_id
    if event.timestamp is None or event.timestamp in UNSET:
        # Only an event's own time may be unset or Unix time. 0 is too early, and so is refused.
        is_allowed = envelope.time is None or (":" in envelope.time and envelope.time not in UNSET)
        event.timestamp = envelope.time if is_allowed else 0
    return event


def _joined(parts: Sequence[Decoded]) -> Decoded:
    return Decoded(
        _as_one([part.events for part in parts]),
        tuple(chain.from_iterable(part.refused for part in parts)),
        {offset: fields for part in parts for offset, fields in part.odd.items()},
        _as_one([part.unit_events for part in parts]),
    )


def _as_one(batches: Sequence[pa.RecordBatch]) -> pa.RecordBatch:
    table = pa.Table.from_batches(batches).unify_dictionaries().combine_chunks()
    return next(iter(table.to_batches()), _NONE)
