"""Looks for severe issues while a worker cannot read: its buffers are full, or it waits for the lake.

It follows the end of the guardrails topic outside of the consumer group, and keeps nothing. The worker reads the same
records later.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import pyarrow as pa

from contracts.durations import MINUTE, Instant
from contracts.errors import KafkaError
from contracts.flags import ContractBook
from contracts.times import record_time
from pipeline.validate.decoder import BatchDecoder
from runtime.background_job import BackgroundJob
from runtime.clock import Clock
from runtime.kafka.topic_reader import TopicReader, TopicTail
from runtime.settings import Settings

log = logging.getLogger(__name__)

STALL_TIMEOUT: Final = 5_000_000
"""After this many µs without a fetch, a worker counts as stalled.

A healthy worker gets a fetch result every two seconds, even if its topics are idle.
"""

_INTERVAL: Final = 2_000_000
_LOOK_BACK: Final = 2_000  # records per partition
_MAX_AGE: Final = 10 * MINUTE  # older guardrail events are left to the worker's normal reading


@dataclass(slots=True)
class GuardrailWatch:
    """Passes new guardrail events to `notice`. Reads all partitions, because their owners may be down too."""

    settings: Settings
    connect: Callable[[], TopicReader]
    notice: Callable[[pa.RecordBatch, int], object]
    clock: Clock
    _job: BackgroundJob = field(default_factory=partial(BackgroundJob, "look for severe issues"))
    _tail: TopicTail | None = None
    _stalled_since: Instant = 0

    def start_due(self, book: ContractBook, read_at: Instant) -> None:
        """Start a background read if the worker is stalled. `read_at` is the monotonic time of its last read."""
        mono = self.clock.mono()
        if mono - read_at >= STALL_TIMEOUT and any(contract.rollback_rules for contract in book):
            self._job.start(partial(self._read, book, read_at), mono)

    def _read(self, book: ContractBook, stalled_since: Instant) -> None:
        topic = self.settings.guardrails_topic
        now = self.clock.now()
        decoder = BatchDecoder(book, self.settings.max_value_bytes, self.settings.max_future)
        try:
            if self._tail is None or stalled_since != self._stalled_since:
                self._tail = TopicTail(self.connect(), topic, _LOOK_BACK)
                self._stalled_since = stalled_since
            for partition, records in self._tail.read():
                recent = [record for record in records if record_time(record.timestamp) > now - _MAX_AGE]
                if recent and len(events := decoder.decode("guardrail", topic, recent, now).events):
                    self.notice(events, partition)
        except KafkaError as error:  # the worker reports outages of Kafka
            log.debug("cannot watch %s: %s", topic, error)
        self._job.due_at = self.clock.mono() + _INTERVAL
