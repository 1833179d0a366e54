"""Reads the topics of a partition again, and stores events, refusals and dead letters for the audit.

Records are decoded by the worker's decoder, under the contracts that were in force at their offsets.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import Final

import pyarrow as pa

from contracts.columns import EVENT, KINDS, Kind, utf8
from contracts.dead_letters import DLQ_SUFFIX, ORIGIN_HEADER, DeadLetter, without_ours
from contracts.errors import OffsetsLost
from contracts.flags import DIMENSIONS, Contract, ContractBook
from contracts.placement import murmur2_partition
from contracts.records import Record
from contracts.times import LATEST
from operations.audit.offsets import ReroutedRecords
from operations.audit.report import CHECKS_OF_TOPICS, Report
from operations.audit.scratch import Scratch
from pipeline.decode.decoder import Decoder
from pipeline.runtime.kafka.topic_reader import OffsetSpan, TopicReader
from sinks.committing.manifest import Log, Manifest, TopicState

_ANY_SIZE: Final = 2**62  # bytes; what is too large or too early depends on the worker's settings and clock
_CHECKS_OF_RECORDS: Final = [check for check in CHECKS_OF_TOPICS if check != "dead letters"]


@dataclass(frozen=True, slots=True)
class Topics:
    """Reads partitions from their first offset, or from `starts` (by topic and partition) where those are later."""

    reader: TopicReader
    starts: Mapping[tuple[str, int], int] = field(default_factory=dict)

    def store(  # noqa: PLR0913, PLR0917 - what to read, and where to put it
        self,
        manifest: Manifest,
        contracts: Mapping[str, Contract],
        rows: Scratch,
        copies: ReroutedRecords,
        progress: Callable[[int], None],
        report: Report,
    ) -> dict[str, int] | None:
        """Read what a partition has read, and its dead letters; return the first offset that was read, by topic.

        Returns None if the records cannot be read; the report says why. Fills the tables `records` and `unit_records`
        with the events, `read` with a row for each record, `letters` and `starts`.
        """
        partition, starts = manifest.partition, {}
        try:
            for kind in KINDS:
                topic = manifest.topics[kind]
                start = starts[topic.name] = self._start(topic, partition)
                if start > topic.first_offset:
                    progress(start - topic.first_offset)
                    why = f"{topic.name} [{partition}] was read from offset {start} on, not from {topic.first_offset}"
                    report.undone(f"{why}: units with earlier records are left out", *_CHECKS_OF_RECORDS)
                reader = RecordReader(kind, manifest, contracts)
                for records in self._read(topic.name, partition, start, topic.next_offset):
                    events, refused, other_forms, unit_events = reader.read(records)
                    rows.add_table("records", events)
                    rows.add_table("unit_records", unit_events)
                    read = [
                        (topic.name, at.offset, refused.get(at.offset), _digest(at), at.offset in other_forms)
                        for at in records
                    ]
                    rows.add("read", read)
                    copies.find(records)
                    progress(len(records))
                has_letters = self._store_letters(manifest.log(topic.name), rows, report)
                rows.add("starts", [(topic.name, start, has_letters)])
        except OffsetsLost as error:
            report.undone(str(error), *CHECKS_OF_TOPICS)
            return None
        return starts

    def _start(self, topic: TopicState, partition: int) -> int:
        """Return the first offset to read, of those that the partition has. Raises OffsetsLost for another topic."""
        found = self.reader.topic_id(topic.name)
        if found is None:
            raise OffsetsLost(f"topic {topic.name} does not exist")
        if not topic.is_topic(found):
            raise OffsetsLost(f"topic {topic.name} was created again, with other records")
        held = self.reader.spans(topic.name).get(partition, OffsetSpan(0, 0))
        first = max(topic.first_offset, held.first, self.starts.get((topic.name, partition), 0))
        return min(first, topic.next_offset)

    def _store_letters(self, log: Log, rows: Scratch, report: Report) -> bool:
        """Read the dead letters of a partition; return whether their topic still holds all of them."""
        _, topic, partition = log
        name = topic + DLQ_SUFFIX
        if self.reader.topic_id(name) is None:
            report.undone(f"topic {name} does not exist", "dead letters")
            return False
        held = self.reader.spans(name).get(partition, OffsetSpan(0, 0))
        for records in self._read(name, partition, *held):
            letters = [(DeadLetter.from_record(each.key, each.value, each.headers), _digest(each)) for each in records]
            found = [
                (topic, letter.offset, letter.reason, None if letter.cut else digest)
                for letter, digest in letters
                if letter is not None
                and letter.generation == log.generation
                and (letter.topic, letter.partition) == (topic, partition)
            ]
            rows.add("letters", found)
        if held.first > 0:
            report.undone(f"{name} [{partition}] begins at offset {held.first}: earlier ones are gone", "dead letters")
        return held.first == 0

    def _read(self, topic: str, partition: int, first: int, end: int) -> Iterator[Sequence[Record]]:
        if first < end:
            for _, _, records in self.reader.read({(topic, partition): OffsetSpan(first, end)}):
                yield records


def _digest(record: Record) -> int:
    """Return a number that a record shares with its dead letters, and in this process with nothing else."""
    return hash((record.key, record.value, *without_ours(record.headers)))


class RecordReader:
    """Reads the records of one kind that a partition has read; `contracts` are those of its manifest, by version."""

    def __init__(self, kind: Kind, manifest: Manifest, contracts: Mapping[str, Contract]) -> None:
        self._kind = kind
        self._topic = manifest.topics[kind]
        self._partition = manifest.partition
        self._contracts = contracts
        self._spans = sorted(
            (*use.offsets[self._topic.name], version)
            for version, use in manifest.contracts.items()
            if self._topic.name in use.offsets and version in contracts
        )
        self._changes = sorted({offset for first, last, _ in self._spans for offset in (first, last + 1)})
        self._decoders: dict[tuple[str, ...], Decoder] = {}

    def read(self, records: Sequence[Record]) -> tuple[pa.Table, dict[int, str], set[int], pa.Table]:
        """Return the events that the records hold, and by offset the reasons to refuse the others.

        Also return the offsets of events that earlier versions refused: those that name their unit alone, do not say
        what ran, or have other forms than services should send; and the first of these as a table.
        """
        decoded = []
        for _, part in groupby(records, lambda record: bisect_right(self._changes, record.offset)):
            some = [*part]
            decoded.append(self._decoder(some[0].offset).decode(self._kind, self._topic.name, some, LATEST))
        refused = {refusal.record.offset: str(refusal.reason) for each in decoded for refusal in each.refused}
        events, unit_events = (
            pa.Table.from_batches(batches, EVENT).cast(utf8(EVENT))
            for batches in ([each.events for each in decoded], [each.unit_events for each in decoded])
        )
        other_forms = {*unit_events["offset"].to_pylist()}.union(*(each.odd for each in decoded))
        for dimension in DIMENSIONS if self._kind == "exposure" else ():
            other_forms.update(events["offset"].filter(events[dimension].is_null()).to_pylist())
        if self._topic.partitions > 1 and len(events):
            is_here = murmur2_partition(events["unit_id"].combine_chunks(), self._topic.partitions) == self._partition
            copies = {record.offset for record in records if any(name == ORIGIN_HEADER for name, _ in record.headers)}
            for offset in events["offset"].filter(pa.array(~is_here)).to_pylist():
                refused[offset] = "misplaced" if offset in copies and offset >= self._topic.backlog_end else "rerouted"
            events = events.filter(pa.array(is_here))
        return events, refused, other_forms, unit_events

    def _decoder(self, offset: int) -> Decoder:
        """Return a decoder with the contracts that were in force at the offset."""
        versions = tuple(version for first, last, version in self._spans if first <= offset <= last)
        if versions not in self._decoders:
            book = _book(self._contracts[version] for version in versions)
            self._decoders[versions] = Decoder(book, _ANY_SIZE, LATEST)
        return self._decoders[versions]


def _book(contracts: Iterable[Contract]) -> ContractBook:
    """Return the contracts as one book.

    A flag has several where its file was changed back and forth: then the last has the variations of all.
    """
    flags: dict[str, Contract] = {}
    for contract in contracts:
        before = flags.get(contract.flag_key, contract)
        flags[contract.flag_key] = replace(contract, variations={**before.variations, **contract.variations})
    owners = {contract.experiment_key: contract.flag_key for contract in flags.values()}
    return ContractBook(
        contract if owners[contract.experiment_key] == contract.flag_key else replace(contract, experiment_key=None)
        for contract in flags.values()
    )
