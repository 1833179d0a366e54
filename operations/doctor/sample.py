"""Reads a sample of the three topics, as a worker reads them, and sorts its events by flag."""

import math
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from operator import attrgetter
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.dead_letters import CORRECTED_HEADER, ORIGIN_HEADER, REPLAYED_HEADER, RecordRefusal
from contracts.durations import DAY, HOUR, Instant
from contracts.errors import KafkaError
from contracts.events import UNASSIGNED_EVENT
from contracts.flags import Contract, ContractBook, Metric
from contracts.records import Record
from contracts.wire.columns import EVENT, KINDS, Kind
from contracts.wire.forms import OddField
from contracts.wire.positions import parse_position
from operations.forget.records import ForgottenRecords
from pipeline.join.preview import preview_join
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.validator import extract_fields, extract_names
from runtime.kafka.topic_checks import TopicProblem
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from runtime.settings import Settings
from sinks.committing.lineage import newest_manifests
from sinks.formats.anonymous_units import is_anonymous
from sinks.formats.arrays import Integers, id_lookup, to_microseconds
from sinks.replay_ledger import settled_positions
from sinks.storage import Storage
from unit_metrics.experiments.retention_needs import RetentionShortfall
from unit_metrics.kernel.arrays import hash_rows, hash_texts
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.call_outcomes import CallOutcomes
from unit_metrics.kernel.calls import read_checksums
from unit_metrics.kernel.duplicates import Copies, hash_copies
from unit_metrics.kernel.request_ids import IdForm, RequestDoubts, find_reused

MAX_TOPIC_RECORDS: Final = 500_000  # the most records read per topic; they take about 250 MB of memory
ANY_FUTURE_US: Final = 100 * 366 * DAY
"""Events up to a century ahead are accepted, so that the check of the clocks sees them."""

MIN_SILENT_UNITS: Final = 300
"""If none of this many units has an event or a field, that is not chance, even if usually only 2% have it."""

_LEADING_DIVISOR: Final = 20
"""`SampledTopic.complete_since` is computed from the first twentieth of each partition's sampled records."""

_COPY_HEADERS: Final = {ORIGIN_HEADER, REPLAYED_HEADER, CORRECTED_HEADER}
_RAW_COLUMNS: Final = ["value", "key", "headers"]  # columns that would take most of the memory
_SCALAR_COLUMNS: Final = (
    "flag_key",
    "unit_id",
    "variation",
    "fallback_used",
    "failed",
    "cancelled",
    "model_route",
    "trace_id",
    "user_request_id",
    "segments",
    "event_id",
    "checksum",
)
_MAP_COLUMNS: Final = ("values", "attributes")


class SampledEvent(NamedTuple):
    """A valid event."""

    position: str  # topic/partition/offset
    partition: int
    key: bytes | None
    record_time: Instant  # the time of the Kafka record, by the producer's or the broker's clock
    odd_fields: tuple[OddField, ...]  # fields that are ignored or missing, with the reason
    time: Instant  # the event's own time
    name: str  # the outcome's or guardrail's name, by which metrics select it
    flag: str
    unit: str
    variation: str
    fallback: bool | None  # exposures only, as are the next three
    failed: bool | None
    cancelled: bool | None
    model: str | None
    trace: str | None
    request_id: str | None
    segments: Sequence[str] | None
    event_id: str | None
    checksum: int | None
    values: Mapping[str, float]
    attributes: Mapping[str, str]
    copy: int = 0  # a hash that the event's copies share
    is_duplicate: bool = False  # `pipeline.join.preview` defines this field and the next two
    is_mismatched: bool = False
    crosses: bool = False


class SampledRefusal(NamedTuple):
    """A record that workers refuse, with its flag key, unit ID, variation and route, if these are readable."""

    position: str
    reason: str
    problem: str
    record_time: int  # the raw timestamp of the Kafka record, which should be in ms
    flag: str  # empty if the record names no flag
    unit: str | None
    variation: str | None
    route: str | None
    timestamp: object  # the raw value of the event's field


class SampledRequest(NamedTuple):
    """A row of `Requests`."""

    last_attempt: SampledEvent
    is_answered: bool
    fallback: bool
    is_guessed: bool
    is_named: bool
    """Whether a `userRequestId` other than its own event ID says what the request consists of."""


@dataclass(slots=True)
class SampledTopic:
    """The sampled records of one topic, without the copies that workers and replays made."""

    kind: Kind
    name: str
    partitions: int = 0  # 0 if it does not exist
    error: str | None = None  # why it could not be read
    stopped: bool = False  # whether reading stopped before the end
    events: list[SampledEvent] = field(default_factory=list)
    refused: list[SampledRefusal] = field(default_factory=list)
    unit_events: list[SampledEvent] = field(default_factory=list)
    """Events that name only their unit; their flag and variation are empty."""
    columns: list[pa.RecordBatch] = field(default_factory=list)
    """`events` as the join reads them; see `contracts.wire.columns`."""
    unit_columns: list[pa.RecordBatch] = field(default_factory=list)
    """`unit_events` as the join reads them."""
    complete_since: float = -math.inf
    """The time (µs) from which the sample has all records; -inf if the topic was read from its first record.

    Record times may be out of order. So the estimate takes the first 5% of the sampled records of every partition, and
    uses the latest time among all of them.
    """
    cut_partitions: set[int] = field(default_factory=set)
    """The partitions whose earlier records `--records` has left out, or retention has deleted."""

    @property
    def is_read_whole(self) -> bool:
        """Whether the sample has all records of the topic, from the first to the last."""
        return self.is_read_to_end and self.complete_since < 0

    @property
    def is_read_to_end(self) -> bool:
        """Whether the topic was read to its end."""
        return not self.stopped and self.error is None

    def has_all_since(self, time: float) -> bool:
        """Return whether the sample has every record that was sent from this time (µs) on."""
        return self.is_read_to_end and self.complete_since <= time

    @property
    def accepted(self) -> list[SampledEvent]:
        """All valid events, with or without a flag."""
        return self.events + self.unit_events

    @property
    def records(self) -> int:
        return len(self.events) + len(self.refused) + len(self.unit_events)


@dataclass(frozen=True)
class TopicsSample:
    """The samples of the three topics, the current contracts, and the time of reading (µs)."""

    exposures: SampledTopic
    outcomes: SampledTopic
    guardrails: SampledTopic
    book: ContractBook
    now: Instant
    lossy_settings: Sequence[TopicProblem] = ()
    """The topics' settings that lose events or may do so."""
    short_retention: Sequence[RetentionShortfall] | None = ()
    """The retention periods that are too short for a test; None if the lake cannot be read."""
    resolved: frozenset[str] = frozenset()
    """The positions of the rejected records that were replayed, dismissed or waived."""

    @property
    def topics(self) -> tuple[SampledTopic, SampledTopic, SampledTopic]:
        """The topics, in the order of the settings."""
        return self.exposures, self.outcomes, self.guardrails

    def topic_of(self, metric: Metric) -> SampledTopic:
        return self.outcomes if metric.reads == "outcome" else self.guardrails

    def command_to_read(self, since: Instant) -> str:
        """Return the command that reads all records from a time on."""
        return f"evidence doctor --since {max(self.now - since, 0) // HOUR + 1}h"

    @cached_property
    def without_flag(self) -> Mapping[str, Sequence[SampledEvent]]:
        """The events that name no flag by kind, in order of time and without duplicates.

        Requests without a variation are left out, like feedback on those without a user: they are for no flag.
        """
        return {
            topic.kind: [
                event
                for event in _by_flag(topic.unit_events)[""]
                if event.name != UNASSIGNED_EVENT and not is_anonymous(event.unit)
            ]
            for topic in self.topics
        }

    @cached_property
    def flags(self) -> Sequence[FlagSample]:
        """The events grouped by flag, without duplicates."""
        batches = [batch for topic in self.topics for batch in topic.columns]
        rows = pa.Table.from_batches(batches, None if batches else EVENT).unify_dictionaries()
        is_original = [not event.is_duplicate for topic in self.topics for event in topic.events]
        rows = rows.filter(pa.array(is_original, pa.bool_()))
        exposures, outcomes, guardrails = (_by_flag(topic.events) for topic in self.topics)
        return [
            FlagSample(
                self,
                contract,
                exposures[key],
                outcomes[key],
                guardrails[key],
                rows.filter(pc.equal(rows["flag_key"], key)),
            )
            for key, contract in self.book.flags.items()
        ]


@dataclass(frozen=True)
class FlagSample:
    """The sampled events of one flag, sorted by event time."""

    topics: TopicsSample
    contract: Contract
    exposures: Sequence[SampledEvent]
    outcomes: Sequence[SampledEvent]
    guardrails: Sequence[SampledEvent]
    rows: pa.Table
    """All these events as the join reads them, in the order of the topics."""

    @cached_property
    def first_exposures(self) -> Mapping[str, SampledEvent]:
        """The first exposure of each unit."""
        return {event.unit: event for event in reversed(self.exposures)}

    @cached_property
    def requests(self) -> Sequence[SampledRequest]:
        """The requests, in order of time."""
        requests = self._calls.requests(needs_outcomes=False)
        requests = requests.at(requests.start.argsort(kind="stable"))
        last_attempts = (self._exposures_by_row[row] for row in requests.last_attempt)
        columns = (requests.is_answered, requests.fallback, requests.is_guessed, requests.has_parts)
        return [*map(SampledRequest, last_attempts, *(column.tolist() for column in columns), strict=True)]

    @cached_property
    def doubted_requests(self) -> Sequence[SampledEvent]:
        """An exposure of each request that may be several requests, in order of time; see `RequestDoubts`."""
        calls = self._calls
        rows, attempts = calls.attempts()
        outcomes = CallOutcomes.select(calls, np.flatnonzero(calls.is_needed & ~calls.is_exposure))
        forms = find_reused(attempts.unit, attempts.request_key) * np.uint8(IdForm.REUSED)  # others only split requests
        doubts = RequestDoubts.of(attempts, outcomes, hash_texts(self.rows["trace_id"])[rows], forms)
        return sorted((self._exposures_by_row[row] for row in rows[doubts.is_doubted]), key=attrgetter("time"))

    @cached_property
    def _calls(self) -> CallEvents:
        return CallEvents.of(self.contract, self.rows)

    @cached_property
    def _exposures_by_row(self) -> Sequence[SampledEvent]:
        key = self.contract.flag_key
        return [event for event in self.topics.exposures.events if event.flag == key and not event.is_duplicate]

    def followed_in(self, topic: SampledTopic) -> list[SampledEvent]:
        """Return the first exposures of the units whose later events in a topic are all in the sample.

        The samples of two topics cover different times. After a nightly job has published 5,000 invoices, the newest
        2,000 outcomes follow no unit, and so cannot show that a unit lacks an outcome.
        """
        return [event for event in self.first_exposures.values() if topic.has_all_since(event.record_time)]

    def misses_events_in(self, topic: SampledTopic) -> bool:
        """Return whether some exposed units may have later events in a topic that are outside the sample."""
        return len(self.followed_in(topic)) < len(self.first_exposures)

    def proves_absence(self, metric: Metric) -> bool:
        """Return whether the sample would have a metric's events, if the flag's units had any.

        It must follow all units that the flag ever had, or many units to the end of their metric window.
        """
        topic = self.topics.topic_of(metric)
        if self.topics.exposures.is_read_whole and not self.misses_events_in(topic):
            return True
        ended = sum(event.time + metric.window_us <= self.topics.now for event in self.followed_in(topic))
        return ended >= MIN_SILENT_UNITS

    def command_to_follow(self) -> str:
        """Return the command that reads all events of the sampled units, and at least a whole fact window."""
        sent_times = (event.record_time for event in self.exposures)
        return self.topics.command_to_read(min([self.topics.now - self.contract.window_us, *sent_times]))

    def ids_of(self, metric: Metric) -> set[str]:
        """Return the IDs that a metric's events can join: the exposed units, or the values of its `unit` attribute."""
        if metric.unit is None:
            return set(self.first_exposures)
        exposures = self.rows.filter(pc.equal(self.rows["kind"], "exposure"))
        return set(id_lookup(exposures["attributes"], metric.unit).drop_null().to_pylist())

    def with_flag(self, metric: Metric) -> Sequence[SampledEvent]:
        """Return the flag's events of the kind that a metric reads."""
        return self.outcomes if metric.reads == "outcome" else self.guardrails

    def without_flag(self, metric: Metric) -> Sequence[SampledEvent]:
        """Return the flagless events of the kind that a metric reads."""
        return self.topics.without_flag[metric.reads]

    @property
    def allocation(self) -> Mapping[str, float]:
        """The planned share of each variation that gets units; empty if the flag file has none."""
        allocated = (self.contract.experiment and self.contract.experiment.allocation) or {}
        return {name: share for name, share in allocated.items() if share}


def _by_flag(events: Iterable[SampledEvent]) -> defaultdict[str, list[SampledEvent]]:
    """Group events by flag key, in order of event time, without duplicates."""
    flags = defaultdict[str, list[SampledEvent]](list)
    for event in sorted(events, key=attrgetter("time")):
        if not event.is_duplicate:
            flags[event.flag].append(event)
    return flags


@dataclass(frozen=True, slots=True)
class SampleLimits:
    """How much to read: the newest records of each partition, or all since a time."""

    newest: int
    since: Instant | None = None
    starts: Mapping[tuple[str, int], int] = field(default_factory=dict)  # the offset of `since`, by topic and partition
    seconds: float = 30.0
    forgotten: ForgottenRecords = field(default_factory=ForgottenRecords)
    """These records are left out, since findings quote their examples."""


def take_sample(
    reader: TopicReader, settings: Settings, book: ContractBook, limits: SampleLimits, now: Instant
) -> TopicsSample:
    """Read a sample of the three input topics; `now` is the current time.

    A missing or unreadable topic raises no error. The sample records the problem instead.
    """
    began = time.monotonic()
    topics = [SampledTopic(kind, name) for kind, name in zip(KINDS, settings.topics, strict=True)]
    # Fetch the end offsets of the exposures topic last. Otherwise the sample could include a new outcome but miss its
    # exposure.
    spans = {topic.name: _spans_to_read(reader, topic, limits) for topic in reversed(topics)}
    decoder = BatchDecoder(book, settings.max_value_bytes, ANY_FUTURE_US)
    for number, topic in enumerate(topics, 1):
        # Each topic gets a third of the time, and what the earlier topics have left.
        deadline = began + limits.seconds * number / len(topics)
        try:
            _read_topic(reader, topic, spans[topic.name], decoder, limits.forgotten, now, deadline)
        except KafkaError as error:
            topic.error = str(error)
    _mark_join_results(topics, book)
    exposures, outcomes, guardrails = topics
    return TopicsSample(exposures, outcomes, guardrails, book, now)


def resolved_refusals(sample: TopicsSample, storage: Storage) -> frozenset[str]:
    """Return the positions of the sample's rejected records that were replayed, dismissed or waived."""
    in_ledger = settled_positions(storage)
    generation = max((manifest.generation for manifest in newest_manifests(storage)), default=1)
    rejected = (refusal.position for topic in sample.topics for refusal in topic.refused)
    positions = {text: parse_position(f"{text}@{generation}") for text in rejected}
    return frozenset(text for text, position in positions.items() if position and position in in_ledger)


def _mark_join_results(topics: Sequence[SampledTopic], book: ContractBook) -> None:
    """Mark the events that the join would treat as duplicates, mismatches or crossovers."""
    if any(topic.events for topic in topics):
        rows = pa.Table.from_batches([batch for topic in topics for batch in topic.columns])
        joined = preview_join(rows, book)
        # One iterator over all topics: each topic below consumes as many results as it has events.
        results = zip(joined.is_duplicate.tolist(), joined.is_mismatched.tolist(), joined.crosses.tolist(), strict=True)
        for topic in topics:
            topic.events = [
                event._replace(is_duplicate=is_duplicate, is_mismatched=is_mismatched, crosses=crosses)
                for event, (is_duplicate, is_mismatched, crosses) in zip(topic.events, results, strict=False)
            ]

    for topic in topics:
        if topic.unit_events:
            rows = pa.Table.from_batches(topic.unit_columns).unify_dictionaries()
            copies = Copies.without_versions(
                _hash_events(rows), to_microseconds(rows["event_time"]), read_checksums(rows)
            )
            duplicates = copies.find_duplicates().tolist()
            pairs = zip(topic.unit_events, duplicates, strict=True)
            topic.unit_events = [event._replace(is_duplicate=is_duplicate) for event, is_duplicate in pairs]


def _hash_events(rows: pa.Table | pa.RecordBatch) -> Integers:
    """Return a hash that the copies of an event share."""
    return hash_rows(hash_texts(rows["flag_key"]), hash_texts(rows["unit_id"]), hash_copies(rows))


def _spans_to_read(
    reader: TopicReader, topic: SampledTopic, limits: SampleLimits
) -> Mapping[tuple[str, int], OffsetSpan]:
    """Return the offsets to sample in each partition. Also note in the topic what they leave out, or its error."""
    try:
        available = reader.spans(topic.name)
    except KafkaError as error:
        topic.error = str(error)
        return {}
    topic.partitions = len(available)
    spans = {}
    for partition, (first, end) in available.items():
        start = end - limits.newest if limits.since is None else limits.starts.get((topic.name, partition), end)
        spans[topic.name, partition] = OffsetSpan(max(first, start), end)
        if limits.since is not None and start > first:
            topic.complete_since = limits.since
        elif max(first, start) > 0:
            topic.cut_partitions.add(partition)
    return spans


def _read_topic(  # noqa: PLR0913, PLR0917 - from where, what and until when
    reader: TopicReader,
    topic: SampledTopic,
    spans: Mapping[tuple[str, int], OffsetSpan],
    decoder: BatchDecoder,
    forgotten: ForgottenRecords,
    now: Instant,
    deadline: float,
) -> None:
    """Decode the records in `spans` into the topic's events and refusals, until the deadline or the size limit.

    Also sets `topic.complete_since`, the time from which the sample is complete.
    """
    record_times: dict[int, list[int]] = {partition: [] for partition in topic.cut_partitions}
    for _, partition, records in reader.read(spans):
        if partition in record_times:
            record_times[partition] += [record.timestamp * 1_000 for record in records]
        # Leave out the copies that workers and replays have published, since only producers are checked.
        originals = {
            record.offset: record
            for record in records
            if not any(name in _COPY_HEADERS for name, _ in record.headers) and not forgotten.owns(record)
        }
        decoded = decoder.decode(topic.kind, topic.name, [*originals.values()], now, partition)
        topic.events += _sampled_events(topic, partition, originals, decoded.odd_fields, decoded.events)
        topic.unit_events += _sampled_events(topic, partition, originals, decoded.odd_fields, decoded.unit_events)
        topic.refused += [_sampled_refusal(topic, partition, refusal, decoder.book) for refusal in decoded.refused]
        topic.columns.append(decoded.events.drop_columns(_RAW_COLUMNS))
        topic.unit_columns.append(decoded.unit_events.drop_columns(_RAW_COLUMNS))
        if time.monotonic() > deadline or topic.records >= MAX_TOPIC_RECORDS:
            topic.stopped = True
            break
    # Record times may be out of order, so take the latest time among the first 5% of each partition.
    beginnings = (max(times[: len(times) // _LEADING_DIVISOR + 1]) for times in record_times.values() if times)
    topic.complete_since = max([topic.complete_since, *beginnings])


def _sampled_events(
    topic: SampledTopic,
    partition: int,
    records: Mapping[int, Record],
    odd_fields: Mapping[int, tuple[OddField, ...]],
    rows: pa.RecordBatch,
) -> Iterator[SampledEvent]:
    """Yield a `SampledEvent` for each decoded row.

    `records` has the Kafka records, and `odd_fields` has each event's ignored or missing fields, both by offset.
    """
    name_column = "guardrail" if topic.kind == "guardrail" else "event"
    columns = [
        rows["offset"],
        rows["event_time"].cast("int64"),
        *(rows[column] for column in (name_column, *_SCALAR_COLUMNS, *_MAP_COLUMNS)),
        pa.array(_hash_events(rows)),
    ]
    cells_by_row = zip(*(column.to_pylist() for column in columns), strict=True)
    for offset, *cells, value_pairs, attribute_pairs, copy in cells_by_row:
        position = f"{topic.name}/{partition}/{offset}"
        record = records[offset]
        record_fields = position, partition, record.key, record.timestamp * 1_000, odd_fields.get(offset, ())
        values = dict(value_pairs or ())
        attributes = dict(attribute_pairs or ())
        # `cells` are in the order of the fields from `time` to `checksum`.
        event_fields: tuple[Any, ...] = *cells, values, attributes, copy
        yield SampledEvent(*record_fields, *event_fields)


def _sampled_refusal(topic: SampledTopic, partition: int, refusal: RecordRefusal, book: ContractBook) -> SampledRefusal:
    """Describe a refused record by its reason, and by the fields that can still be read from it."""
    record = refusal.record
    fields = extract_fields(record, book)
    texts = {name: text for name, text in fields.items() if isinstance(text, str)}
    experiment = book.experiments.get(texts.get("experimentKey", ""))
    return SampledRefusal(
        position=f"{topic.name}/{partition}/{record.offset}",
        reason=refusal.reason,
        problem=refusal.message,
        record_time=record.timestamp,
        flag=texts.get("flagKey", experiment.flag_key if experiment else ""),
        unit=extract_names(record, book).unit,
        variation=texts.get("variation"),
        route=texts.get("modelRoute"),
        timestamp=fields.get("timestamp"),
    )
