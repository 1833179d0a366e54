"""Reads the topics of a partition again, and stores events, refusals and dead letters for the audit.

Records are decoded by the worker's decoder, under the contracts that were in force at their offsets.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, groupby
from typing import Final, NamedTuple

import pyarrow as pa

from contracts.dead_letters import DLQ_SUFFIX, FALLBACK_PARTITION, ORIGIN_HEADER, DeadLetter, strip_dlq_headers
from contracts.errors import OffsetsLost
from contracts.flags import ROUTE_DIMENSIONS, Contract, ContractBook
from contracts.records import Record
from contracts.times import MAX_TIME
from contracts.wire.columns import EVENT, KINDS, Kind, plain_schema
from contracts.wire.partitioners import murmur2_partition
from operations.audit.offsets import ReroutedRecords
from operations.audit.report import TOPIC_CHECKS, AuditReport
from operations.audit.scope import AuditScope
from operations.audit.scratch import ScratchTables
from pipeline.validate.decoder import BatchDecoder
from pipeline.validate.event_batch import rows_beyond_limit
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from sinks.committing.manifest import Manifest, PartitionLog, TopicState

_ANY_SIZE: Final = 2**62  # bytes; the audit ignores the size limit, which depends on the worker's settings
_CHECKS_OF_RECORDS: Final = [check for check in TOPIC_CHECKS if check != "dead letters"]


@dataclass(frozen=True, slots=True)
class AuditedTopics:
    """Reads partitions from their first offset, or from `starts` (by topic and partition) where those are later."""

    reader: TopicReader
    starts: Mapping[tuple[str, int], int] = field(default_factory=dict)

    def store(  # noqa: PLR0913, PLR0917 - what to read, and where to put it
        self,
        manifest: Manifest,
        scope: AuditScope,
        contracts: Mapping[str, Contract],
        tables: ScratchTables,
        copies: ReroutedRecords,
        progress: Callable[[int], None],
        report: AuditReport,
    ) -> dict[str, int] | None:
        """Read a partition's records and dead letters again; return the first offset that was read, by topic.

        Returns None if the records cannot be read; the report says why. Fills the tables `records` and `unit_records`
        with the events, `read` with a row for each record, `letters` and `starts`.
        """
        partition = manifest.partition
        starts = {}
        try:
            for kind in KINDS:
                topic = manifest.topics[kind]
                wanted = scope.first_offsets.get(topic.name, topic.first_offset)
                start = starts[topic.name] = max(wanted, self._first_offset_to_read(topic, partition))
                if start > wanted:
                    progress(start - wanted)
                    why = f"{topic.name} [{partition}] was read from offset {start} on, not from {wanted}"
                    report.mark_incomplete(f"{why}: units with earlier records are left out", *_CHECKS_OF_RECORDS)
                reader = RecordReader(kind, manifest, contracts)
                for records in self._read(topic.name, partition, start, topic.next_offset):
                    _store_records(topic.name, records, reader.read(records), tables)
                    copies.add_copies(records)
                    progress(len(records))
                has_letters = self._store_letters(manifest.log(topic.name), tables, report)
                tables.add("starts", [(topic.name, start, has_letters)])
        except OffsetsLost as error:
            report.mark_incomplete(str(error), *TOPIC_CHECKS)
            return None
        return starts

    def _first_offset_to_read(self, topic: TopicState, partition: int) -> int:
        """Return the first offset to read. Raises OffsetsLost if the topic was deleted or created again."""
        topic_id = self.reader.topic_id(topic.name)
        if topic_id is None:
            raise OffsetsLost(f"topic {topic.name} does not exist")
        if not topic.is_topic(topic_id):
            raise OffsetsLost(f"topic {topic.name} was created again, with other records")
        available = self.reader.spans(topic.name).get(partition, OffsetSpan(0, 0))
        first = max(topic.first_offset, available.first, self.starts.get((topic.name, partition), 0))
        return min(first, topic.next_offset)

    def _store_letters(self, log: PartitionLog, tables: ScratchTables, report: AuditReport) -> bool:
        """Read the dead letters of a partition; return whether their topic still holds all of them."""
        _, topic, partition = log
        dlq_topic = topic + DLQ_SUFFIX
        if self.reader.topic_id(dlq_topic) is None:
            report.mark_incomplete(f"topic {dlq_topic} does not exist", "dead letters")
            return False
        spans = self.reader.spans(dlq_topic)
        available = {number: spans[number] for number in (partition, FALLBACK_PARTITION) if number in spans}
        for records in chain.from_iterable(self._read(dlq_topic, number, *span) for number, span in available.items()):
            letter_rows = []
            for record in records:
                letter = DeadLetter.from_record(record.key, record.value, record.headers)
                if letter is not None and (letter.generation, letter.topic, letter.partition) == log:
                    digest = None if letter.cut else _digest(record)  # a cut letter lacks bytes
                    letter_rows.append((topic, letter.offset, letter.reason, digest))
            tables.add("letters", letter_rows)

        truncated = {number: span.first for number, span in available.items() if span.first > 0}
        for number, first in truncated.items():
            reason = f"{dlq_topic} [{number}] begins at offset {first}: earlier dead letters were deleted"
            report.mark_incomplete(reason, "dead letters")
        return not truncated

    def _read(self, topic: str, partition: int, first: int, end: int) -> Iterator[Sequence[Record]]:
        """Yield the records of a partition from offset `first` up to `end`, in batches."""
        if first < end:
            for _, _, records in self.reader.read({(topic, partition): OffsetSpan(first, end)}):
                yield records


def _store_records(topic: str, records: Sequence[Record], decoded: RereadRecords, tables: ScratchTables) -> None:
    """Add the events of a batch to `records` and `unit_records`, and a row for each of its records to `read`."""
    tables.add_table("records", decoded.events)
    tables.add_table("unit_records", decoded.unit_events)
    read_rows = []
    for record in records:
        refusal_reason = decoded.refused.get(record.offset)
        has_other_form = record.offset in decoded.other_forms
        read_rows.append((topic, record.offset, refusal_reason, _digest(record), has_other_form))
    tables.add("read", read_rows)


def _digest(record: Record) -> int:
    """Return a hash that is equal for a record and its dead letters. It is valid only within this process."""
    return hash((record.key, record.value, *strip_dlq_headers(record.headers)))


class RereadRecords(NamedTuple):
    """The result of decoding records again."""

    events: pa.Table
    refused: dict[int, str]
    """The reason to refuse a record, by offset."""
    other_forms: set[int]
    """Offsets of events that only some versions refuse: without a flag or a route, or with an unusual form or value."""
    unit_events: pa.Table
    """The events without a flag."""


class RecordReader:
    """Decodes a partition's records of one kind. `contracts` has the contracts of its manifest, by version."""

    def __init__(self, kind: Kind, manifest: Manifest, contracts: Mapping[str, Contract]) -> None:
        self._kind = kind
        self._topic = manifest.topics[kind]
        self._partition = manifest.partition
        self._contracts = contracts
        # The first offset, last offset and version of each contract that was in use in this topic.
        self._contract_spans = sorted(
            (*use.offsets[self._topic.name], version)
            for version, use in manifest.contracts.items()
            if self._topic.name in use.offsets and version in contracts
        )
        self._contract_change_offsets = sorted(
            {offset for first, last, _ in self._contract_spans for offset in (first, last + 1)}
        )
        self._decoders: dict[tuple[str, ...], BatchDecoder] = {}

    def read(self, records: Sequence[Record]) -> RereadRecords:
        """Decode each record under the contracts of its offset. Events of other partitions count as refused."""
        batches = []
        for _, group in groupby(records, lambda record: bisect_right(self._contract_change_offsets, record.offset)):
            same_contracts = [*group]
            decoder = self._decoder(same_contracts[0].offset)
            batches.append(decoder.decode(self._kind, self._topic.name, same_contracts, MAX_TIME, self._partition))

        refused = {refusal.record.offset: str(refusal.reason) for batch in batches for refusal in batch.refused}
        events = pa.Table.from_batches([batch.events for batch in batches], EVENT).cast(plain_schema(EVENT))
        unit_events = pa.Table.from_batches([batch.unit_events for batch in batches], EVENT).cast(plain_schema(EVENT))

        # Find the events that only some versions refuse; see `RereadRecords.other_forms`.
        other_forms = set(unit_events["offset"].to_pylist())
        for batch in batches:
            other_forms.update(batch.odd_fields)
            for rows in (batch.events, batch.unit_events):
                other_forms.update(rows["offset"].take(rows_beyond_limit(rows)).to_pylist())
        if self._kind == "exposure":
            for dimension in ROUTE_DIMENSIONS:
                other_forms.update(events["offset"].filter(events[dimension].is_null()).to_pylist())
        else:  # the first version refused a trace ID or request ID in outcomes and guardrails
            for key in b'"traceId"', b'"userRequestId"':
                other_forms.update(record.offset for record in records if key in (record.value or b""))

        # A worker refuses an event that is not in its unit's partition, and copies it there.
        if self._topic.partitions > 1 and len(events):
            is_here = murmur2_partition(events["unit_id"].combine_chunks(), self._topic.partitions) == self._partition
            copies = {record.offset for record in records if any(name == ORIGIN_HEADER for name, _ in record.headers)}
            for offset in events["offset"].filter(pa.array(~is_here)).to_pylist():
                is_new_copy = offset in copies and offset >= self._topic.backlog_end  # it is not rerouted again
                refused[offset] = "misplaced" if is_new_copy else "rerouted"
            events = events.filter(pa.array(is_here))
        return RereadRecords(events, refused, other_forms, unit_events)

    def _decoder(self, offset: int) -> BatchDecoder:
        """Return a decoder with the contracts that were in force at the offset."""
        versions = tuple(version for first, last, version in self._contract_spans if first <= offset <= last)
        if versions not in self._decoders:
            book = _merge_contracts(self._contracts[version] for version in versions)
            self._decoders[versions] = BatchDecoder(book, _ANY_SIZE, MAX_TIME, is_lenient=True)
        return self._decoders[versions]


def _merge_contracts(contracts: Iterable[Contract]) -> ContractBook:
    """Return a `ContractBook` with one contract per flag.

    If a flag file was changed and then changed back, several of its versions can apply at the same offset. The last
    version is then used, with the variations of all these versions.
    """
    flags: dict[str, Contract] = {}
    for contract in contracts:
        before = flags.get(contract.flag_key, contract)
        flags[contract.flag_key] = replace(contract, variations={**before.variations, **contract.variations})
    # If several flags have the same experiment key, only the last flag keeps it.
    owners = {contract.experiment_key: contract.flag_key for contract in flags.values()}
    return ContractBook(
        contract if owners[contract.experiment_key] == contract.flag_key else replace(contract, experiment_key=None)
        for contract in flags.values()
    )
