"""One run of `evidence correct`: connects the stored outcomes, the decisions, the ledger and the producer."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import Final
from uuid import uuid4

import msgspec
import pyarrow as pa

from contracts.dead_letters import CORRECTED_HEADER
from contracts.errors import SettingsError, TopicsUnfit
from contracts.events import UNASSIGNED_EVENT, UnassignedRequest
from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from contracts.flags import ContractBook
from contracts.records import Record
from contracts.text.lookalikes import closest_name
from contracts.wire.markers import CALLS_FIELD, CORRECTED_MARKER, VERSION_MARKER
from contracts.wire.partitioners import murmur2_partition
from contracts.wire.positions import Position, PositionSet, format_position
from contracts.wire.spellings import call_field
from operations.correcting.calls import CallContext, ReadCalls
from operations.correcting.changes import OutcomeFields
from operations.correcting.decisions import CorrectionDecision, CorrectionJudge
from operations.correcting.selection import OutcomeSelection
from operations.correcting.stored import StoredOutcome, StoredOutcomes, next_version, read_outcomes
from operations.correcting.summary import CorrectionSummary
from operations.publishing import SyntheticMessage
from pipeline.join.stored_values import to_records
from pipeline.partitions.suppression import SuppressionRules
from pipeline.validate.decoder import BatchDecoder
from runtime.clock import Clock
from runtime.kafka.topic_reader import OffsetSpan, TopicReader
from runtime.settings import Settings
from sinks.committing.lineage import read_lake_id
from sinks.correction_ledger import CorrectionBatch, CorrectionCommand, CorrectionLedger, NumberChange, TopicEnds
from sinks.formats.arrays import map_entries
from sinks.maintenance.tombstones import TombstoneStore
from sinks.storage import open_storage

Publish = Callable[[Sequence[SyntheticMessage]], object]
"""Returns once the brokers have acknowledged all messages, or raises KafkaUnavailable."""

_BATCH_OUTCOMES: Final = 10_000  # each batch takes two writes to the ledger
_CHECKED_OUTCOMES: Final = 1_000
_LISTED_MODELS: Final = 20

_REQUEST_BOOLEANS: Final = frozenset(
    info.alias or name for name, info in UnassignedRequest.model_fields.items() if info.annotation == bool | None
)

_encode: Final = msgspec.json.Encoder(order="sorted").encode
"""Gives a correction the same bytes in each run, so that it counts once even without an ID."""


class CorrectionSession:
    """Publishes the corrections of the selected outcomes."""

    def __init__(  # noqa: PLR0913 - what to correct, and where
        self,
        settings: Settings,
        reader: TopicReader,
        book: ContractBook,
        selection: OutcomeSelection,
        changes: tuple[NumberChange, ...],
        *,
        read_calls: ReadCalls,
        why: str = "",
        is_undo: bool = False,
    ) -> None:
        """`book` has the current flag files. Raises LakeError if there is no lake."""
        self._settings = settings
        self._reader = reader
        self._selection = selection
        self._read_calls = read_calls
        self._calls: Mapping[Position, CallContext] = {}
        self._command = CorrectionCommand(uuid4().hex, Clock().now(), why, selection.as_json(), changes, is_undo)
        self._topic = settings.outcomes_topic
        self._decoder = BatchDecoder(book, settings.max_value_bytes, settings.max_future)

        storage = open_storage(settings.lake)
        self._ledger = CorrectionLedger(storage)
        self._suppression = SuppressionRules(TombstoneStore(storage, read_lake_id(storage)))

    def run(
        self, publish: Publish | None, progress: Callable[[int, int], None] = lambda _done, _all: None
    ) -> CorrectionSummary:
        """Publish the corrections; without `publish`, only count them. After an error, run it again.

        Raises SettingsError for a misspelt field or model.
        """
        ends = self._read_ends()
        # Read the ledger first. If another command then corrects some of the outcomes, this one cannot write to it.
        batches = self._ledger.read(ends, settle=publish is not None)
        self._find_calls(batches)
        outcomes = read_outcomes(self._settings.lake, self._selection)
        self._check_fields(outcomes, batches)
        self._check_model(outcomes)
        for manifest in outcomes.manifests:
            self._suppression.follow(manifest)

        stored_until = self._read_stored_offsets(outcomes, ends.topic_id)
        judge = CorrectionJudge(
            self._command.changes,
            batches,
            cache(lambda batch: batch.ends.is_before(stored_until)),
            is_undo=self._command.is_undo,
        )
        summary = CorrectionSummary([*dict.fromkeys(change.written_field for change in self._command.changes)])
        done = 0
        for batch in outcomes.batches(_BATCH_OUTCOMES):
            progress(done, len(outcomes))
            corrected, records = self._prepare(batch, judge, summary, partitions=len(ends.offsets))
            if records and publish is not None:
                self._ledger.begin(self._command, corrected)
                publish(records)
                self._ledger.finish(self._read_ends())
            done += len(batch)

        if not self._command.is_undo:
            for position, fields in self._find_unread(outcomes, stored_until, ends):
                summary.add(position, fields, judge.decide_unread(fields))
        return summary

    def _prepare(
        self, outcomes: Sequence[StoredOutcome], judge: CorrectionJudge, summary: CorrectionSummary, partitions: int
    ) -> tuple[PositionSet, list[SyntheticMessage]]:
        """Add a batch to the summary. Return the records that are corrected, and their corrections.

        The worker's own decoder checks each correction, so none becomes a dead letter, or restores a deleted outcome.
        """
        now = Clock().now()
        counted = [outcome.records[-1] for outcome in outcomes]
        decisions = [judge.decide(outcome, self._context_of(outcome)) for outcome in outcomes]
        values = {
            index: _encode_correction(decision.fields, next_version(counted[index].version))
            for index, decision in enumerate(decisions)
            if decision.fields is not None
        }
        # The index serves as the record's offset, so that the results can be matched to the outcomes.
        records = [Record(index, now // 1_000, 0, None, value, ()) for index, value in values.items()]
        decoded = self._decoder.decode("outcome", self._topic, records, now)
        for refusal in decoded.refused:
            problem = f"{refusal.reason}: {refusal.message}"
            decisions[refusal.record.offset] = CorrectionDecision("refused", problem=problem)

        deleted = set[int]()
        for events in (decoded.events, decoded.unit_events):
            is_deleted = self._suppression.are_forgotten(events) | self._suppression.are_expired(events, now)
            deleted.update(events["offset"].to_numpy()[is_deleted].tolist())

        corrected = PositionSet()
        outgoing = []
        units = [record.fields["unitId"] for record in counted]
        for index, partition in enumerate(murmur2_partition(units, partitions).tolist()):
            if index in deleted:
                continue
            position, fields = counted[index].position, counted[index].fields
            summary.add(position, fields, decisions[index])
            if decisions[index].code == "send":
                corrected.add(position)
                headers = ((CORRECTED_HEADER, format_position(position).encode()),)
                key = units[index].encode()
                outgoing.append(SyntheticMessage("outcome", key, values[index], now // 1_000, partition, headers))
        return corrected, outgoing

    def _find_calls(self, batches: Sequence[CorrectionBatch]) -> None:
        """Read the models of calls, if this command needs them, or a command that its undo may have to repeat."""
        commands = [self._command, *(batch.command for batch in batches if self._command.is_undo)]
        if not any(change.model for command in commands for change in command.changes):
            return
        calls = self._read_calls(self._selection.since, self._selection.until)
        self._calls = calls.contexts
        if self._command.changes[0].model and not self._selection.events:
            self._selection = replace(self._selection, events=sorted({DEFAULT_CALL_EVENT, *calls.events}))

    def _context_of(self, outcome: StoredOutcome) -> CallContext | None:
        contexts = (self._calls.get(record.position) for record in outcome.records)
        return next(filter(None, contexts), None) if self._calls else None

    def _check_model(self, outcomes: StoredOutcomes) -> None:
        """Raise SettingsError if no selected outcome has a call of the command's model."""
        model = self._command.changes[0].model
        if model is None or not len(outcomes):
            return
        known = set[str | None]()
        for batch in outcomes.batches(_CHECKED_OUTCOMES):
            for outcome in batch:
                if context := self._context_of(outcome):
                    listed = outcome.records[-1].fields.get(CALLS_FIELD)
                    known.update(map(context.name_model, msgspec.json.decode(listed)) if listed else [context.model])
            if model in known:
                return
        names = ", ".join(name[:80] for name in sorted(filter(None, known))[:_LISTED_MODELS]) or "none"
        raise SettingsError(f"no selected call has the model {model[:80]!r}; their names in model_calls are: {names}")

    def _check_fields(self, outcomes: StoredOutcomes, batches: Sequence[CorrectionBatch]) -> None:
        """Raise SettingsError for a field that no selected outcome, metric or earlier correction has."""
        if not len(outcomes):
            return
        stored_names, _, _ = map_entries(outcomes.records["values"])
        known = {*stored_names.unique().to_pylist()}
        known |= {metric.field for contract in self._decoder.book for metric in contract.plain_metrics if metric.field}
        known |= {change.field for batch in batches for change in batch.command.changes}
        for change in self._command.changes:
            if change.field not in known and not call_field(change.field):
                similar = closest_name(change.field, known)
                hint = f"did you mean {similar}?" if similar else "check its name, and --event"
                raise SettingsError(f"no selected outcome has the field {change.field[:80]!r}; {hint}")

    def _find_unread(
        self, outcomes: StoredOutcomes, stored_until: TopicEnds, ends: TopicEnds
    ) -> Iterator[tuple[Position, OutcomeFields]]:
        """Yield the selected outcomes that are only in Kafka. A partition has none once its watermark is past them."""
        passed = {each.partition for each in outcomes.manifests if (each.watermark or 0) >= self._selection.until}
        spans = {
            (self._topic, partition): OffsetSpan(
                max(first, stored_until.offsets.get(partition, 0)), ends.offsets[partition]
            )
            for partition, (first, _) in self._reader.spans(self._topic).items()
            if partition not in passed
        }
        generation = max((manifest.generation for manifest in outcomes.manifests), default=1)
        for _, partition, records in self._reader.read(spans):
            for events in self._select_records(records):
                for offset, fields in zip(events["offset"].to_pylist(), to_records(events), strict=True):
                    yield (generation, self._topic, partition, offset), fields

    def _select_records(self, records: Sequence[Record]) -> Iterator[pa.Table]:
        """Yield the selected outcomes among some records, without the corrections of this command."""
        originals = [record for record in records if CORRECTED_HEADER not in dict(record.headers)]
        decoded = self._decoder.decode("outcome", self._topic, originals, Clock().now())
        for events in (decoded.events, decoded.unit_events):
            if len(events):
                table = pa.table(events)
                yield table.filter(self._selection.matches(table) & ~self._suppression.are_forgotten(events))

    def _read_ends(self) -> TopicEnds:
        topic_id = self._reader.topic_id(self._topic)
        if topic_id is None:
            raise TopicsUnfit(f"the topic {self._topic} does not exist; run: evidence topics create")
        spans = self._reader.spans(self._topic)
        return TopicEnds(topic_id, {partition: span.end for partition, span in spans.items()})

    def _read_stored_offsets(self, outcomes: StoredOutcomes, topic_id: str) -> TopicEnds:
        """Return up to where the lake has the topic. Raises TopicsUnfit if the lake follows another topic."""
        topics = {manifest.partition: manifest.topics["outcome"] for manifest in outcomes.manifests}
        if any(topic.name != self._topic or not topic.is_topic(topic_id) for topic in topics.values()):
            raise TopicsUnfit(f"the lake does not read {self._topic} on these brokers; use the settings of its workers")
        return TopicEnds(topic_id, {partition: topic.next_offset for partition, topic in topics.items()})


def _encode_correction(fields: OutcomeFields, version: float) -> bytes:
    """Return the record. A request without a variation gets its booleans back, which the lake stores as numbers."""
    if fields["event"] == UNASSIGNED_EVENT:
        fields = fields | {name: fields[name] > 0 for name in _REQUEST_BOOLEANS.intersection(fields)}
    return _encode(fields | {VERSION_MARKER: version, CORRECTED_MARKER: 1})
