"""Connects the parts of a worker that serve rollback rules."""

from collections.abc import Callable, Collection, Mapping
from functools import partial

from contracts.durations import Instant
from contracts.flags import ContractBook
from contracts.records import TopicOffsets
from pipeline.guard.change_watch import ChangeWatch
from pipeline.guard.guardrail_watch import GuardrailWatch
from pipeline.guard.outage_watch import OutageWatch
from pipeline.guard.rule_scheduler import RuleScheduler
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.guard.type_watch import TypeWatch
from pipeline.partitions.reader import PartitionReader
from runtime.clock import Clock
from runtime.kafka.standby_producer import StandbyProducer
from runtime.kafka.topic_reader import KafkaReader
from runtime.settings import Settings
from signals.rule_progress import RuleProgress
from signals.signal import Signal
from signals.store import SignalStore
from sinks.storage import Storage


class Guard:
    """Raises rollback signals: from the events that a worker reads, and from those in the lake."""

    def __init__(  # noqa: PLR0913 - what the worker provides, one argument each
        self,
        settings: Settings,
        storage: Storage,
        clock: Clock,
        *,
        lake_id: str,
        on_signal: Callable[[Signal], None],
        relay_backlog: Callable[[], int],
        topics: Callable[[], Mapping[str, TopicOffsets]],
        standby: StandbyProducer,
        is_batch: bool,
    ) -> None:
        """Connect the parts. A batch run looks for no outage, and evaluates the rules as for a backfill."""
        self._clock = clock
        self._is_batch = is_batch
        self.signals = SignalPublisher(settings, SignalStore(storage), clock, on_signal, standby, lake_id=lake_id)
        self.types = TypeWatch(self.signals)
        self._changes = ChangeWatch(storage, clock, self.signals, self.types, settings.checkpoint_interval)
        self.rules = RuleScheduler(
            settings, storage, clock, self.signals, is_backfill=is_batch, relay_backlog=relay_backlog, topics=topics
        )
        self.outages = OutageWatch(self.signals.store.known, self.rules.expedite)
        connect = partial(KafkaReader, settings)
        self._guardrails = GuardrailWatch(settings, connect, self.signals.detect_severe_issues, clock)

    def set_contracts(self, book: ContractBook) -> None:
        self.rules.set_contracts(book)
        self.signals.set_contracts(book)
        self.types.set_contracts(book)
        self._changes.set_contracts(book)
        self.outages.sample.set_contracts(() if self._is_batch else book)

    def start_urgent(self, book: ContractBook, read_at: Instant) -> None:
        """Signal severe issues, also while reading is stalled. `read_at` is 0 unless the worker reads partitions."""
        self.signals.start_due()
        if read_at and not self._is_batch:
            self._guardrails.start_due(book, read_at)

    def start_due(self, partitions: Collection[PartitionReader], *, is_leader: bool) -> None:
        """Look for outages, and start the evaluations that are due."""
        self.outages.check(partitions, self._clock.now())
        self.rules.start_due(is_evaluator=is_leader)
        self._changes.start_due(is_evaluator=is_leader and not self._is_batch)

    def lost_fields(self) -> list[tuple[tuple[str, str, str], str]]:
        """Return the flag key, event and name of each field that has lost its values, with its new form."""
        return [*self.types.unreadable_fields(), *self._changes.lost_names()]

    def rule_progress(self) -> list[RuleProgress]:
        """Return the progress of the rules that guard flags."""
        return [] if self._is_batch else self.rules.progress()

    async def finish(self, *, is_evaluator: bool) -> None:
        """Evaluate the rules for the last time if this worker should, and publish all pending signals."""
        await self.rules.finish(is_evaluator=is_evaluator)
        await self.types.report(self._clock.now())
        await self._changes.finish(is_evaluator=is_evaluator)
        await self.signals.finish()
