"""One run of `evidence dlq replay`: connects the letters, the decisions, the ledger and the producer."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from typing import Final
from uuid import uuid4

import numpy as np

from contracts.dead_letters import DeadLetter
from contracts.durations import Instant
from contracts.wire.columns import KINDS
from contracts.wire.positions import PositionSet
from operations.dead_letters.corrections import OldValues, RecordCorrection
from operations.dead_letters.decisions import RESOLVED_CODES, TOO_LATE_FOR_FACTS, ReplayDecision, ReplayJudge
from operations.dead_letters.reading import letter_kinds
from operations.dead_letters.replay import find_replayed, replay_letters
from operations.dead_letters.sent_back import SentBackLetters
from operations.dead_letters.summary import ReplaySummary
from runtime.clock import Clock
from runtime.kafka.producer import RetryingProducer
from runtime.kafka.topic_reader import TopicReader
from runtime.kafka.topics import offsets_since
from runtime.settings import Settings
from sinks.committing.lineage import lineages, newest_manifests
from sinks.committing.manifest import PartitionLog
from sinks.maintenance.forgetting import UnitRemover
from sinks.replay_ledger import ReplayLedger
from sinks.storage import open_storage
from sinks.waivers import waived_positions

_MAX_OLD_VALUES: Final = 10_000  # per field; each record may have its own timestamp
_OTHER_VALUES: Final = '"(others)"'


class ReplaySession:
    """Publishes the records of some dead letters again."""

    def __init__(
        self,
        settings: Settings,
        reader: TopicReader,
        letters: Callable[[], Iterable[DeadLetter]],
        correction: RecordCorrection,
    ) -> None:
        """`letters` reads the selected dead letters.

        `correction` has the changes to make, and the current flag files.
        """
        self.old_values: OldValues = {}
        """The values that the last preview or replay has overwritten."""
        self._settings = settings
        self._reader = reader
        self._letters = letters
        self._correction = correction
        self._storage = open_storage(settings.lake)
        self._kinds = letter_kinds(settings)
        generation = max((manifest.generation for manifest in newest_manifests(self._storage)), default=1)
        self._sent_back = SentBackLetters(
            reader, settings.topics, partial(offsets_since, settings, settings.topics), generation
        )
        self._ends = {
            topic: {number: span.end for number, span in reader.spans(topic).items()} for topic in settings.topics
        }

    def preview(self) -> ReplaySummary:
        """Return what `send` would do."""
        return self._replay(self._new_judge(), outbox=None, on_late=lambda: None)

    def send(self, on_late: Callable[[], None] = lambda: None) -> ReplaySummary:
        """Publish the records that are valid now. After an error, run it again: it sends only what is missing.

        `on_late` is called before each batch with records that are too late for facts.
        """
        judge = self._new_judge()
        with closing(RetryingProducer(self._settings.librdkafka())) as outbox:
            summary = self._replay(judge, outbox, on_late)
        if judge.replaced:
            self._remove_originals(judge.replaced)
        return summary

    def _replay(
        self, judge: ReplayJudge, outbox: RetryingProducer | None, on_late: Callable[[], None]
    ) -> ReplaySummary:
        """Correct, judge and send the letters, and fill `old_values`. Without an `outbox`, this is a dry run."""
        ledger = ReplayLedger(self._storage, uuid4().hex)
        sent = ledger.read_sent(partial(find_replayed, self._reader), settle=outbox is not None)
        waived = waived_positions(self._storage)  # their service may have published them again
        self.old_values = defaultdict(Counter)
        originals: list[DeadLetter] = []  # of the current batch

        def corrected_letters() -> Iterator[DeadLetter]:
            for letter in self._letters():
                corrected = self._correction.apply(letter, self._kinds[letter.topic])
                lacks_old_field = self._correction.renames and corrected is letter
                if not lacks_old_field and letter.position not in ledger.dismissed and letter.position not in waived:
                    originals.append(letter)
                    yield corrected

        def decide(letters: Sequence[DeadLetter], sent: PositionSet, now: Instant) -> list[ReplayDecision]:
            decisions = judge.decide(letters, sent, now)
            if by_hand := self._sent_back.among(_unsettled(letters, decisions), judge.refused):
                if outbox is not None:
                    ledger.note_sent_back(by_hand, now)
                sent.add_blocks(by_hand.blocks())
                decisions = judge.decide(letters, sent, now)
            if any(decision.problem == TOO_LATE_FOR_FACTS for decision in decisions):
                on_late()
            if self._correction.fields:
                self._count_old_values(originals, decisions)
            originals.clear()
            return decisions

        topics = dict(zip(KINDS, self._settings.topics, strict=True))
        return replay_letters(
            corrected_letters(),
            decide,
            ledger,
            sent,
            outbox=outbox,
            ends=self._ends,
            changed=self._correction.as_json(),
            clock=Clock().now,
            successor=lambda topic: topics[self._kinds[topic]],
        )

    def _new_judge(self) -> ReplayJudge:
        partitions = len(self._ends[self._settings.exposures_topic])
        return ReplayJudge(self._settings, self._correction.book, partitions, self._correction)

    def _count_old_values(self, letters: Sequence[DeadLetter], decisions: Sequence[ReplayDecision]) -> None:
        for letter, decision in zip(letters, decisions, strict=True):
            if decision.code != "send":
                continue
            for name, value in self._correction.old_values(letter, self._kinds[letter.topic]).items():
                counts = self.old_values[name]
                is_listed = value in counts or len(counts) < _MAX_OLD_VALUES
                counts[value if is_listed else _OTHER_VALUES] += 1

    def _remove_originals(self, positions: PositionSet) -> None:
        """Remove the unjoined rows of records that were replayed with a correction, so that no event counts twice."""
        offsets = defaultdict[PartitionLog, list[int]](list)
        for generation, topic, partition, offset in positions:
            offsets[PartitionLog(generation, topic, partition)].append(offset)
        remover = UnitRemover(
            self._storage,
            units=(),
            unjoined={log: np.unique(log_offsets) for log, log_offsets in offsets.items()},
            rule="corrected",
            clock=Clock().now,
            new_id=lambda: uuid4().hex[:12],
        )
        for lineage in lineages(self._storage):
            remover.forget(lineage.partition)


def _unsettled(letters: Sequence[DeadLetter], decisions: Sequence[ReplayDecision]) -> list[DeadLetter]:
    """Return the letters that would be sent now, or that still need a fix."""
    settled = RESOLVED_CODES - {"send"}
    return [letter for letter, decision in zip(letters, decisions, strict=True) if decision.code not in settled]
