"""One run of `evidence dlq replay`: connects the letters, the decisions, the ledger and the producer."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import closing
from functools import partial
from uuid import uuid4

import numpy as np

from contracts.columns import KINDS
from contracts.dead_letters import DeadLetter
from operations.dead_letters.corrections import RecordCorrection
from operations.dead_letters.decisions import ReplayDecision, ReplayJudge
from operations.dead_letters.reading import letter_kinds
from operations.dead_letters.replay import ReplayLedger, ReplaySummary, find_replayed, replay_letters
from pipeline.runtime.clock import Clock
from pipeline.runtime.kafka.producer import RetryingProducer
from pipeline.runtime.kafka.topic_reader import TopicReader
from pipeline.runtime.settings import Settings
from sinks.committing.lineage import lineages
from sinks.committing.manifest import PartitionLog
from sinks.maintenance.forgetting import UnitRemover
from sinks.storage import open_storage

OldValues = dict[str, Counter[str]]
"""For each field that a correction sets: how many records have each old value, as JSON."""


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
        self._settings = settings
        self._reader = reader
        self._letters = letters
        self._correction = correction
        self._storage = open_storage(settings.lake)
        self._kinds = letter_kinds(settings)
        self._ends = {
            topic: {number: span.end for number, span in reader.spans(topic).items()} for topic in settings.topics
        }

    def preview(self) -> tuple[ReplaySummary, OldValues]:
        """Return what `send` would do, and which values it would overwrite."""
        judge = self._new_judge()
        old_values: OldValues = defaultdict(Counter)

        def decide(letters: Sequence[DeadLetter], sent: AbstractSet[str], now: int) -> list[ReplayDecision]:
            """Decide on the corrected letters, and count the values that the correction would overwrite."""
            decisions = judge.decide([*map(self._correct, letters)], sent, now)
            for letter, decision in zip(letters, decisions, strict=True):
                if decision.code == "send":
                    for name, value in self._correction.old_values(letter, self._kinds[letter.topic]).items():
                        old_values[name][value] += 1
            return decisions

        ledger = ReplayLedger(self._storage, replay="")  # it is only read
        sent = ledger.read_sent(partial(find_replayed, self._reader), settle=False)
        summary = replay_letters(
            self._letters_to_replay(ledger), decide, ledger, sent, outbox=None, ends={}, clock=Clock().now
        )
        return summary, old_values

    def send(self) -> ReplaySummary:
        """Publish the records that are valid now. After an error, run it again: it sends only what is missing."""
        judge = self._new_judge()
        ledger = ReplayLedger(self._storage, uuid4().hex)
        sent = ledger.read_sent(partial(find_replayed, self._reader), settle=True)
        with closing(RetryingProducer(self._settings.librdkafka())) as outbox:
            summary = replay_letters(
                map(self._correct, self._letters_to_replay(ledger)),
                judge.decide,
                ledger,
                sent,
                outbox=outbox,
                ends=self._ends,
                changed=self._correction.as_json(),
                clock=Clock().now,
                successor=lambda topic: self._settings.topics[KINDS.index(self._kinds[topic])],
            )
        if judge.replaced:
            self._remove_originals(judge.replaced)
        return summary

    def _new_judge(self) -> ReplayJudge:
        partitions = len(self._ends[self._settings.exposures_topic])
        return ReplayJudge(self._settings, self._correction.book, partitions, self._correction)

    def _letters_to_replay(self, ledger: ReplayLedger) -> Iterator[DeadLetter]:
        """Yield the selected letters that are not dismissed, and to which the correction applies."""
        for letter in self._letters():
            if letter.origin not in ledger.dismissed and self._correction.applies_to(letter, self._kinds[letter.topic]):
                yield letter

    def _correct(self, letter: DeadLetter) -> DeadLetter:
        return self._correction.apply(letter, self._kinds[letter.topic])

    def _remove_originals(self, letters: Iterable[DeadLetter]) -> None:
        """Remove the unjoined rows of records that were replayed with a correction, so that no event counts twice."""
        offsets = defaultdict[PartitionLog, list[int]](list)
        for letter in letters:
            offsets[PartitionLog(letter.generation, letter.topic, letter.partition)].append(letter.offset)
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
