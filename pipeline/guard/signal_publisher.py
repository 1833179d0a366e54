"""Publishes rollback signals to their topic, at least once, and raises the signals for severe issues.

A signal, and later its end, is first created in the lake, then published, then marked as published. Any worker
publishes it again if the mark is missing after a while: then its writer has died, or no broker accepted it.

A signal that the lake refuses is published all the same, and saved under the same ID once the lake is back. A severe
issue does not even wait for a slow lake. So one thread uses the lake, and another only Kafka.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa

from contracts.durations import MINUTE, Duration, Instant
from contracts.flags import Contract, ContractBook
from runtime.background_job import BackgroundJob
from runtime.clock import Clock
from runtime.kafka.producer import OutgoingRecord, deliver
from runtime.kafka.standby_producer import SIGNAL_TIMEOUT_S, StandbyProducer
from runtime.settings import Settings
from signals.failures import Failures
from signals.rules.severe_issue import severe_issues
from signals.signal import Signal, SignalScope
from signals.store import SignalStore

log = logging.getLogger(__name__)

LAKE_TIMEOUT: Final[Duration] = 3_000_000
"""How long to wait for the lake to record a severe issue before publishing its signal anyway."""

_CHECK_INTERVAL: Final = 20_000_000  # µs between checks of other workers' signals
_RETRY_INTERVAL: Final = 5_000_000
_ANY_PARTITION: Final = -1

_SAVE: Final = "save rollback signals"

_MessageKey = tuple[str, int | None]
"""The ID of a rollback signal, and the time at which it ended (None while it is open)."""


class _PendingIssue(NamedTuple):
    signal: Signal
    noticed_at: Instant
    """When this worker noticed the issue, by the monotonic clock."""


class SignalPublisher:
    """Publishes the signals of one worker. Any thread may give it events and signals."""

    def __init__(  # noqa: PLR0913 - what the worker provides, one argument each
        self,
        settings: Settings,
        store: SignalStore,
        clock: Clock,
        on_change: Callable[[Signal], None] = lambda _: None,
        standby: StandbyProducer | None = None,
        *,
        lake_id: str | None = None,
    ) -> None:
        """`on_change` is called whenever a signal changes, and with every known signal at each periodic check."""
        self.store = store
        self._settings = settings
        self._clock = clock
        self._on_change = on_change
        self._standby = standby
        self._origin = {"lake_id": lake_id, "exposures_topic": settings.exposures_topic} if lake_id else {}
        self._contracts: Sequence[Contract] = ()
        self._lake_job = BackgroundJob(_SAVE)
        self._kafka_job = BackgroundJob("publish rollback signals")
        self._failures = Failures()
        self._send_problem = ""
        self.failing_since: Instant | None = None
        """Since when signals cannot be sent, by the monotonic clock."""
        self._checked_at = 0
        self._needs_sync = False
        """Whether a signal was delivered or has ended since the last sync with the lake."""
        self._abandoned: set[_MessageKey] = set()
        """The messages that were unpublished at the last check.

        The worker that created them normally sends them before the next check.
        """

        self._lock = threading.RLock()  # guards the attributes below; never held during a request
        self._reported: dict[SignalScope, Instant] = {}
        """When a severe issue was last reported."""
        self._unrecorded: dict[str, _PendingIssue] = {}  # by ID, oldest first
        self._ended: dict[str, Signal] = {}  # the signals that this worker has ended, by ID
        self._queue: dict[_MessageKey, Signal] = {}
        self._delivered: set[_MessageKey] = set()

    def set_contracts(self, book: ContractBook) -> None:
        """Look for the severe issues of these flags from now on."""
        self._contracts = [contract for contract in book if contract.rollback_rules]

    def detect_severe_issues(self, events: pa.RecordBatch, partition: int) -> bool:
        """Return whether events report a severe issue that may need a signal; if so, it is raised in the background.

        The signal does not wait for the events' checkpoint, which may be queued behind other checkpoints or a long
        close.
        """
        is_urgent = False
        for signal in severe_issues(self._contracts, [events], partition, self._failures):
            with self._lock:
                # Handle repeats of the same severe issue at most once a minute. A repeat needs a new signal only if the
                # last signal has ended, after a quiet period or a restart. Both take longer than a minute.
                if signal.time - self._reported.get(signal.scope, 0) > MINUTE:
                    self._reported[signal.scope] = signal.time
                    self._unrecorded[signal.id] = _PendingIssue(signal, self._clock.mono())
                    is_urgent = True
        return is_urgent

    def record_severe_issues(self, events: Iterable[pa.RecordBatch], partition: int) -> None:
        """Raise the severe issues among events that are about to be committed.

        If the worker dies before the commit, the next one reads the events again, and finds the signals raised.
        """
        if issues := [*severe_issues(self._contracts, events, partition, self._failures)]:
            self._record_issues()  # record pending issues first, because they are older
            self.publish(filter(self.store.record, issues))

    def problem(self, flag_key: str) -> str:
        """Return the cause and the fix if a signal of a flag cannot be published; otherwise an empty string."""
        with self._lock:
            is_waiting = any(signal.flag_key == flag_key for signal in self._queue.values())
            return self._send_problem if is_waiting else ""

    def publish(self, signals: Iterable[Signal]) -> None:
        """Publish new or ended rollback signals in the background."""
        for signal in signals:
            self._on_change(signal)
            if signal.ended is not None:
                # A finding or a question outlasts its signal, and a backfill logs only that signal's end.
                level = logging.WARNING if signal.kind == "severe_issue" else logging.INFO
                name = f"{signal.id} of {signal.flag_key}, {signal.rule}"
                log.log(level, "rollback signal %s has ended: %s", name, signal.summary)
                with self._lock:
                    # The next sync with the lake queues the message that the signal has ended. If the signal itself is
                    # still unsent, the sync queues it first.
                    self._ended[signal.id] = signal
                self._needs_sync = True
            elif self._enqueue(signal):
                log.warning("rollback signal %s of %s, %s: %s", signal.id, signal.flag_key, signal.rule, signal.summary)

    def start_due(self) -> None:
        """Record and send pending signals, in threads. Call it a few times per second."""
        mono = self._clock.mono()
        is_check_due = mono - self._checked_at >= _CHECK_INTERVAL
        if self._unrecorded or self._needs_sync or is_check_due:
            self._lake_job.start(partial(self._sync_with_lake, is_check=is_check_due), mono)
        self._publish_overdue(mono - LAKE_TIMEOUT)
        if self._queue:
            self._kafka_job.start(self._send, mono)

    async def finish(self) -> None:
        """Record and send pending signals for the last time."""
        await self._lake_job.finish()
        await self._kafka_job.finish()
        await asyncio.to_thread(self._sync_with_lake, is_check=True)
        self._publish_overdue(self._clock.mono())
        if self._queue:
            await asyncio.to_thread(self._send)
            await asyncio.to_thread(self._sync_with_lake, is_check=False)

    def _publish_overdue(self, noticed_by: int) -> None:
        """Publish the severe issues that the lake has not recorded in time, unless a known signal covers them."""
        with self._lock:
            for signal, noticed_at in [*self._unrecorded.values()]:
                if noticed_at <= noticed_by and self.store.keep_in_memory(signal):
                    self.publish([signal])

    def _sync_with_lake(self, *, is_check: bool) -> None:
        self._needs_sync = False
        with self._failures.attempt(_SAVE):
            if self._unrecorded:
                self._record_issues()
            for duplicate in self.store.save_unsaved():
                self._withdraw(duplicate)
            self._reconcile(is_check=is_check)

        if self._failures.problem(_SAVE):
            with self._lock:
                for signal in self._ended.values():
                    self._enqueue(signal)
            self._needs_sync = True
            self._lake_job.due_at = self._clock.mono() + _RETRY_INTERVAL

    def _record_issues(self) -> None:
        with self._failures.attempt("read rollback signals"):
            self.store.all()  # another worker may have ended a signal
        with self._lock:
            issues = [issue.signal for issue in self._unrecorded.values()]

        for signal in issues:
            if self.store.record(signal):
                self.publish([signal])
            with self._lock:
                self._unrecorded.pop(signal.id, None)

    def _withdraw(self, duplicate: Signal) -> None:
        """End a published signal, because the lake has another worker's signal about the same harm."""
        withdrawn = duplicate.model_copy(update={"ended": duplicate.ended or duplicate.time})
        self._on_change(withdrawn)
        self._enqueue(withdrawn)

    def _reconcile(self, *, is_check: bool) -> None:
        """Mark delivered signals as sent, and queue the signals that this worker has ended.

        At a periodic check, also queue the signals that other workers have abandoned.
        """
        unsent = {_message_key(signal): signal for signal in self.store.unsent()}
        for message, signal in unsent.items():
            if message in self._delivered:
                self.store.mark_sent(signal)
            elif signal.id in self._ended or (is_check and message in self._abandoned):
                self._enqueue(signal)

        if is_check:
            self._checked_at = self._clock.mono()
            self._abandoned = set(unsent)
            # Report all signals to this worker's Prometheus metrics, because the worker that raised a signal may have
            # died before it was scraped.
            for signal in self.store.known():
                self._on_change(signal)

    def _enqueue(self, signal: Signal) -> bool:
        """Queue a signal unless this worker has done so before; return whether it is new."""
        message = _message_key(signal)
        with self._lock:
            if message in self._queue or message in self._delivered:
                return False
            self._queue[message] = self.store.with_incident_id(signal).model_copy(update=self._origin)
            return True

    def _send(self) -> None:
        with self._lock:
            signals = [*self._queue.values()]
        began = self._clock.mono()
        now = self._clock.now() // 1_000
        topic = self._settings.signals_topic
        records = [
            OutgoingRecord(topic, _ANY_PARTITION, signal.flag_key.encode(), signal.to_bytes(), (), now)
            for signal in signals
        ]
        try:
            by_standby = self._standby.deliver(records) if self._standby else None
            accepted, problem = by_standby or deliver(self._settings.librdkafka(), records, SIGNAL_TIMEOUT_S)
        except Exception as error:  # noqa: BLE001 - signals never stop the pipeline
            accepted = []
            problem = str(error)

        with self._lock:
            for signal, record in zip(signals, records, strict=True):
                if record in accepted:
                    del self._queue[_message_key(signal)]
                    self._delivered |= {_message_key(signal), (signal.id, None)}  # never send a start after its end
                    self._needs_sync = True
        self._send_problem = (
            problem and f"cannot send rollback signals to {topic}: {problem}; run: evidence topics check"
        )
        self.failing_since = (self.failing_since or began) if problem else None
        if problem:
            log.error("cannot send rollback signals to %s, retrying: %s; run: evidence topics check", topic, problem)
            self._kafka_job.due_at = self._clock.mono() + _RETRY_INTERVAL


def _message_key(signal: Signal) -> _MessageKey:
    return signal.id, signal.ended
