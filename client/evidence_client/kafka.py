"""The publisher for Kafka: a bounded queue and one thread, which starts with the first event of a process.

So the request path never waits, and a server may fork after it has created the publisher.
"""

import atexit
import gc
import logging
import os
import re
import sys
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka import Message as Record

from evidence_client.events import Kind, Message
from evidence_client.forks import awaited_before_fork, reset_after_fork
from evidence_client.hosts import call_blocking, notify_of_shutdown, warn_of_termination
from evidence_client.publisher import Counts, DeliveryLedger, DropReason, Loss, Publisher, SkipReason

log = logging.getLogger("evidence_client")
librdkafka_log = logging.getLogger("evidence_client.librdkafka")

TOPICS: Final[Mapping[Kind, str]] = {"exposure": "exposures", "outcome": "outcomes", "guardrail": "guardrails"}

LOG_S: Final = 10.0  # the minimum interval between librdkafka's log lines; it logs constantly while brokers are down
WAIT_INTERVAL_S: Final = 0.01  # the interval for checking whether the queue is empty
# A fork waits for the first acknowledgement from a broker, but only until this long after the first event.
START_S: Final = 2.0
END_S: Final = 1.0  # how long closing may take beyond its timeout

BROKERS: Final = ("bootstrap.servers", "metadata.broker.list")
BROKER: Final = re.compile(r"(\w+://)?(\[[0-9A-Fa-f:.%]+\]|[^\s:/\[\]]+)(:[0-9]{1,5})?")  # librdkafka accepts anything
TOPIC: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")
DEFAULTS: Final[Mapping[str, Any]] = {
    "allow.auto.create.topics": False,  # brokers would create a misspelt topic, with one partition
    "compression.type": "lz4",
    "linger.ms": 20,
    "message.timeout.ms": 0,  # events wait for as long as an outage lasts; the size of the queue is the only limit
}
FIXED: Final[Mapping[str, Any]] = {
    "enable.idempotence": True,
    "partitioner": "murmur2_random",
    # With more requests in flight, librdkafka 2.16 can report a batch as delivered although a new partition leader
    # refused it.
    "max.in.flight": 1,
    "queue.buffering.max.messages": 2_147_483_647,  # `DeliveryLedger` enforces the queue's limits
    "queue.buffering.max.kbytes": 2_147_483_647,
}
PARTITIONER_ADVICE: Final = "workers expect a unit's records in the partition that Java's murmur2 chooses; leave it out"
REFUSED: Final[Mapping[str, tuple[str, ...]]] = {
    "enable.idempotence": ("without it events are published twice, or out of order; leave it out", "true"),
    "partitioner": (PARTITIONER_ADVICE, "murmur2_random", "murmur2"),
    **dict.fromkeys(
        ("max.in.flight", "max.in.flight.requests.per.connection"),
        ("with more than one request in flight, lost events may count as acknowledged; leave it out", "1"),
    ),
    "default.topic.config": ("put its properties at the top level of the configuration",),
    "topic.partitioner": (PARTITIONER_ADVICE,),
    "transactional.id": ("the client has no transactions; leave it out",),
    "queue.buffering.max.messages": ("give max_messages to the publisher instead",),
    "queue.buffering.max.kbytes": ("give max_bytes to the publisher instead",),
    "delivery.report.only.error": ("every acknowledgement is counted; leave it out",),
    "on_delivery": ("every acknowledgement is counted; use counts() and on_loss",),
    "logger": ("the client logs as evidence_client; leave it out",),
}
"""The librdkafka properties that users may not change, since partitioning, ordering or delivery counts need them.

Each tuple has the explanation for the error message, followed by the values that are allowed.
"""


POLL_S: Final = 0.01  # how long the sender sleeps before it checks for new events and acknowledgements
IDLE_S: Final = 0.05  # the same if no acknowledgement is expected
BATCH: Final = 100  # events produced between two polls: 0.3 ms in which other threads may have to wait
REFUSED_LOGIN_S: Final = 120.0  # how long events wait while logins are refused; a cluster may only throttle them
LOGIN_GAP_S: Final = 60.0  # refusals that are further apart are unrelated; librdkafka tries every ten seconds
STUCK_S: Final = 15.0  # how long later events may overtake the oldest; librdkafka reconnects to a broker within 10 s
RESERVE: Final = 0.25  # by this share the queue may exceed its limits while a partition is stuck
PURGE_S: Final = 0.5  # the timeout for the delivery reports of purged events, which usually take 10 ms

REASONS: Final[Mapping[int, DropReason]] = {
    KafkaError._MSG_TIMED_OUT: "timed_out",  # noqa: SLF001  # librdkafka's names for its own errors
    KafkaError.MSG_SIZE_TOO_LARGE: "too_large",
}
FATAL: Final = KafkaError._FATAL  # noqa: SLF001  # how `produce` reports it, and not with `KafkaError.fatal`
LOGIN_REFUSED: Final = KafkaError._AUTHENTICATION  # noqa: SLF001
BROKERS_DOWN: Final = KafkaError._ALL_BROKERS_DOWN  # noqa: SLF001
PURGED: Final = (KafkaError._PURGE_QUEUE, KafkaError._PURGE_INFLIGHT)  # noqa: SLF001


@dataclass
class Purge:
    """An entry of the queue that tells the sender to drop all unacknowledged events, and to report all losses."""

    ends_sender: bool
    is_done: bool = False


class KafkaPublisher(Publisher):
    """Publishes to Kafka and never blocks the caller; see `Publisher` for the contract of each method.

    `counts()` is exact at any instant, also during an outage.
    """

    _first_at: float | None  # when this process queued its first event

    def __init__(  # noqa: PLR0913  # all arguments except the configuration are optional
        self,
        configuration: Mapping[str, Any],
        *,
        topics: Mapping[Kind, str] = TOPICS,
        max_messages: int = 100_000,
        max_bytes: int = 64 << 20,
        on_loss: Callable[[Loss], object] | None = None,
        exit_timeout: float = 5.0,
    ) -> None:
        """Check the configuration, which is librdkafka's, without connecting.

        While `max_messages` events or `max_bytes` bytes wait for acknowledgement, further events are dropped. `on_loss`
        is called from the publisher's thread (after `close`, from the caller's thread), at most once per second for
        each reason. When the process shuts down, it waits up to `exit_timeout` seconds for queued events. Raises
        ValueError for a configuration that cannot work.
        """
        self._configuration = _validate_configuration(configuration)
        if not all(isinstance(limit, int) and limit > 0 for limit in (max_messages, max_bytes)):
            raise ValueError("max_messages and max_bytes should be whole numbers above 0")
        if on_loss is not None and not callable(on_loss):
            raise ValueError("on_loss should be a function of one argument, a Loss")
        if not isinstance(exit_timeout, (int, float)) or not 0 <= exit_timeout < threading.TIMEOUT_MAX:
            raise ValueError("exit_timeout should be a number of seconds, 0 or more")
        self._topics = _validate_topics(topics)
        self._ledger = DeliveryLedger(on_loss, max_messages, max_bytes)
        self._exit_timeout = exit_timeout
        self._closed = False
        self._reset()
        awaited_before_fork.add(self)
        reset_after_fork.add(self)
        notify_of_shutdown(self)
        atexit.register(self.close, exit_timeout)

    def publish(self, message: Message) -> bool:
        with self._lock:  # so that no event is queued after the sender's last entry
            if not self._closed and self._ledger.admit(message.size):
                self._first_at = self._first_at or time.monotonic()
                self._queue.append(message)
                self._start()
                return True
        if self._closed:
            self.drop("closed", "recorded after close()")
        else:
            self.drop(
                "queue_full", "the queue has reached max_messages or max_bytes, because the brokers are down or slow"
            )
        return False

    def drop(self, reason: DropReason, why: str) -> None:
        if self._ledger.drop(reason, why) or self._closed:
            self._report_soon()

    def skip(self, reason: SkipReason, why: str) -> None:
        if self._ledger.skip(reason, why) or self._closed:
            self._report_soon()

    def counts(self) -> Counts:
        return self._ledger.counts()

    def flush(self, timeout: float = 10.0) -> int:
        _wait_until(lambda: not self.counts().queued, timeout)
        return self.counts().queued

    def close(self, timeout: float = 10.0) -> int:
        """Flush, drop the events that are left as `unsent`, and return their number; a second call returns the same.

        A dropped event may still have reached Kafka. Closing takes at most a second longer than the timeout.
        """
        _end_dropped_streams()
        with self._lock:
            is_first_close = not self._closed
            self._closed = True
            thread = self._thread
        if thread is not None and thread is not threading.current_thread():  # on_loss may call close() itself
            if is_first_close:
                self.flush(timeout)
                self._queue.append(Purge(ends_sender=True))
            thread.join(END_S if is_first_close else timeout + END_S)
            if is_first_close:
                self._report_stuck_events()
        elif is_first_close:
            self._queue.append(Purge(ends_sender=True))
            if thread is None:
                self._drop_queued()
        atexit.unregister(self.close)
        counts = self.counts()
        return counts.queued + counts.dropped.get("unsent", 0)

    def on_shutdown(self) -> None:
        """Flush, and drop the events that are left as `unsent`. Unlike after `close`, later events are still sent."""
        try:
            _end_dropped_streams()
            self.flush(0 if self._closed else self._exit_timeout)
        finally:  # a server's signal handler may raise SystemExit during the wait
            self._purge_now()

    def before_fork(self) -> None:
        """Wait for the first acknowledgement.

        As librdkafka's threads start and connect, they take locks of OpenSSL and of the resolver. A child that inherits
        such a lock while it is held can never send.
        """
        if self._first_at:
            _wait_until(lambda: self.counts().acknowledged > 0, self._first_at + START_S - time.monotonic())

    def after_fork(self) -> None:
        """Start with an empty queue in a forked child; the parent sends its own events."""
        self._ledger.reset()
        self._reset()

    def _reset(self) -> None:
        self._lock = threading.RLock()  # re-entrant: a signal handler or a finaliser may publish
        self._queue: deque[Message | Purge] = deque()
        self._thread: threading.Thread | None = None
        self._first_at = None

    def _report_soon(self) -> None:
        """Start the sender thread, which reports lost and skipped events.

        After `close`, report them in the calling thread.
        """
        if self._closed:
            self._ledger.report()
            return
        with self._lock:
            self._start()

    def _purge_now(self) -> None:
        if self._closed or self._thread is None:
            return
        purge = Purge(ends_sender=False)
        self._queue.append(purge)
        _wait_until(lambda: purge.is_done, END_S)
        if not purge.is_done:
            self._report_stuck_events()

    def _report_stuck_events(self) -> None:
        """Log the events that the sender has not purged in time, for example because `on_loss` hangs."""
        if queued := self.counts().queued:
            log.error("%d events lost: unsent (the thread that sends them is blocked)", queued)

    def _start(self) -> None:
        if self._thread is not None:
            return
        sender = SenderLoop(self._queue, self._topics, self._ledger, self._configuration)
        # Assigned first, because under gevent other requests run while the thread starts.
        self._thread = threading.Thread(target=sender.run, name="evidence-client", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # no more threads, or the interpreter is exiting; the next event tries again
            self._thread = None
            log.exception("the thread that sends events does not start")
        else:
            notify_of_shutdown(self)  # the service may have imported its server after creating the publisher
            # Child processes of `multiprocessing` do not run atexit handlers, so they need a finalizer.
            if (multiprocessing := sys.modules.get("multiprocessing.util")) is not None:
                multiprocessing.Finalize(None, self.close, (self._exit_timeout,), exitpriority=0)
                warn_of_termination()

    def _drop_queued(self) -> None:
        """Drop the queued events if no thread could ever be started."""
        while isinstance(message := self._queue.popleft(), Message):
            self._ledger.fail(message.size, "unsent", "no thread could be started to send it")
        self._ledger.report(at_once=True)


class SenderLoop:
    """The thread that sends queued events, and counts in the ledger whether each was acknowledged or dropped.

    Under gevent this thread is a greenlet, and any wait in C code would stop the whole service. So it waits only in
    `time.sleep`, which gevent replaces even if it patches after this module was imported, as with `gunicorn --preload`.

    Only this thread refers to the producer. A forked child must neither use its parent's producer nor destroy it, which
    would wait for threads that do not exist.
    """

    def __init__(
        self,
        queue: deque[Message | Purge],
        topics: Mapping[Kind, str],
        ledger: DeliveryLedger,
        configuration: Mapping[str, Any],
    ) -> None:
        """Store the arguments; `run` creates the producer for the first event."""
        self._queue = queue
        self._topics = topics
        self._ledger = ledger
        self._configuration = configuration
        self._producer: Producer | None = None
        self._pid = os.getpid()
        self._round = 0  # counts the calls of `_run_once`
        self._in_flight: OrderedDict[int, int] = OrderedDict()  # by round: how many events have no delivery report yet
        self._stalled_at: float | None = None  # since when later events overtake the oldest
        self._acknowledged_round = 0  # the last round with an acknowledged event; it has overtaken earlier rounds
        self._purged: list[tuple[int, Message]] = []  # events that the producer has given back, with their times
        self._has_answers = False  # whether a broker has accepted or refused any event of this producer
        self._refused_logins: tuple[float, float] | None = None  # the first and the last time of a series
        self._refusal: KafkaError | None = None  # set when logins have been refused for too long

    def run(self) -> None:
        """Send queued events until a `Purge` ends the sender."""
        is_running = True
        while is_running:
            try:
                is_running = self._run_once()
            except Exception:
                log.exception("unexpected error in the thread that sends events; it continues")
        self._producer = None  # its error callback refers to this object, so only a later collection would free it

    def _run_once(self) -> bool:
        """Send some events, handle acknowledgements, report losses; return whether to continue."""
        if self._queue:
            self._sleep(0)  # lets other greenlets run between batches
        else:
            self._sleep(POLL_S if self._in_flight else IDLE_S)

        self._round += 1
        for _ in range(min(BATCH, len(self._queue))):
            entry = self._queue.popleft()
            if isinstance(entry, Purge):
                self._drop(self._take_back(), "unsent", "no broker had acknowledged it at shutdown")
                self._ledger.report(at_once=True)
                entry.is_done = True
                return not entry.ends_sender
            self._send(entry)

        if self._producer is not None:
            try:
                self._producer.poll(0)
            except KafkaException as failure:  # a fatal producer error, which any call of `poll` may raise
                self._replace_producer(failure.args[0])
        if refusal := self._refusal:
            self._drop(self._take_back(), "delivery_failed", refusal.str())
            self._refusal = None
        while self._purged:  # their reports came after `_take_back` had stopped waiting
            self._queue.appendleft(self._purged.pop()[1])
        self._make_room()
        self._ledger.report()
        return True

    def _make_room(self) -> None:
        """Keep the events of a stuck partition from blocking all topics, once later events have long overtaken them.

        The queue then accepts new events into a reserve. When half of that is used, it drops its oldest events down to
        its limits, but only those that were overtaken: the others wait for a slow broker, and will get through.
        """
        stalled_at = self._stalled_at
        is_stuck = stalled_at is not None and time.monotonic() - stalled_at >= STUCK_S
        self._ledger.capacity = 1 + RESERVE * is_stuck
        if not is_stuck or self._ledger.fill < 1 + RESERVE / 2:
            return

        overtaken = sum(count for its_round, count in self._in_flight.items() if its_round < self._acknowledged_round)
        if not overtaken:
            return

        unsent = deque(self._take_back())
        while unsent and overtaken and self._ledger.fill > 1:
            self._drop([unsent.popleft()], "queue_full", "a partition has stopped accepting events; check its leader")
            overtaken -= 1
        self._stalled_at = stalled_at if overtaken else None  # the reports of the purge have cleared it
        self._queue.extendleft(reversed(unsent))

    def _sleep(self, seconds: float) -> None:
        """Sleep; forever in a forked child, which inherits the greenlets of its parent."""
        time.sleep(seconds)
        while os.getpid() != self._pid:
            time.sleep(3600)

    def _send(self, message: Message) -> None:
        try:
            self._produce(message)
        except BufferError:
            self._ledger.fail(message.size, "queue_full", "librdkafka's queue is full")
        except KafkaException as refusal:
            error = refusal.args[0]
            self._ledger.fail(message.size, REASONS.get(error.code(), "delivery_failed"), error.str())
        except Exception as fault:
            log.exception("an event could not be produced")
            self._ledger.fail(message.size, "internal", type(fault).__name__)

    def _produce(self, message: Message) -> None:
        if self._producer is None:
            self._producer = call_blocking(self._make_producer)  # it waits up to 10 s for an OAuth token
        try:
            self._hand_over(self._producer, message)
        except KafkaException as refusal:
            if refusal.args[0].code() != FATAL:
                raise
            self._hand_over(self._replace_producer(refusal.args[0]), message)

    def _make_producer(self) -> Producer:
        self._has_answers = False
        return Producer({**self._configuration, "error_cb": self._on_error}, logger=librdkafka_log)

    def _replace_producer(self, error: KafkaError) -> Producer:
        """Replace a producer that will never send again, and return the new producer, which gets the unsent events.

        If the brokers have refused the producer itself, as for a user who may write nothing, its events are dropped.
        """
        log.error("the producer has failed and is replaced: %s", error.str())
        unsent = self._take_back()
        if self._has_answers:
            self._queue.extendleft(reversed(unsent))
        else:
            self._drop(unsent, "delivery_failed", error.str())
        self._producer = call_blocking(self._make_producer)
        return self._producer

    def _hand_over(self, producer: Producer, message: Message) -> None:
        on_delivery = partial(self._on_delivery, self._round)
        producer.produce(self._topics[message.kind], key=message.key, value=message.value, on_delivery=on_delivery)
        self._in_flight[self._round] = self._in_flight.get(self._round, 0) + 1

    def _on_delivery(self, its_round: int, error: KafkaError | None, record: Record) -> None:
        is_oldest = its_round == next(iter(self._in_flight))
        if not is_oldest and error is None:
            self._stalled_at = self._stalled_at or time.monotonic()
        self._in_flight[its_round] -= 1
        if not self._in_flight[its_round]:
            del self._in_flight[its_round]
            if is_oldest:
                self._stalled_at = None

        key, value = record.key() or b"", record.value() or b""
        size = len(key) + len(value)
        if error is not None and error.code() in PURGED:
            kind = next(kind for kind in TOPICS if self._topics[kind] == record.topic())
            self._purged.append((record.timestamp()[1], Message(kind, key, value)))
            return

        self._has_answers = True
        if error is None:
            self._refused_logins = None
            self._acknowledged_round = max(self._acknowledged_round, its_round)
            self._ledger.acknowledge(size)
        else:
            reason = REASONS.get(error.code(), "delivery_failed")
            self._ledger.fail(size, reason, f"{record.topic()}: {error.str()}")

    def _on_error(self, error: KafkaError) -> None:
        if error.code() == BROKERS_DOWN:
            self._stalled_at = None
        if error.code() == LOGIN_REFUSED:
            now = time.monotonic()
            first, last = self._refused_logins or (now, now)
            first = first if now - last < LOGIN_GAP_S else now
            self._refused_logins = first, now
            if now - first >= REFUSED_LOGIN_S:
                self._refusal = error
        if callback := self._configuration.get("error_cb"):
            callback(error)

    def _drop(self, messages: list[Message], reason: DropReason, why: str) -> None:
        for message in messages:
            self._ledger.fail(message.size, reason, why)

    def _take_back(self) -> list[Message]:
        """Empty the producer's queue, and return the events that no broker has acknowledged, oldest first."""
        if self._producer is not None:
            self._producer.purge()
            with suppress(KafkaException):  # `poll` raises a fatal error again, even if `produce` has raised it
                self._producer.poll(0)
            self._producer.flush(PURGE_S)
        purged, self._purged = self._purged, []
        return [message for _, message in sorted(purged, key=itemgetter(0))]


class _RateLimitFilter(logging.Filter):
    """Passes at most one line in `LOG_S` seconds."""

    passed_at = -LOG_S

    def filter(self, record: logging.LogRecord) -> bool:
        if record.created < self.passed_at + LOG_S:
            return False
        self.passed_at = record.created
        return True


librdkafka_log.addFilter(_RateLimitFilter())


def _wait_until(is_done: Callable[[], bool], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while not is_done() and time.monotonic() < deadline:
        time.sleep(WAIT_INTERVAL_S)


def _end_dropped_streams() -> None:
    """End the runs in generators that a server has dropped without closing them, as Starlette does."""
    gc.collect()


def _validate_topics(topics: Mapping[Kind, str]) -> dict[Kind, str]:
    """Return the topics. Raises ValueError if the topic for a kind of event is missing or has an invalid name."""
    names = dict(topics) if isinstance(topics, Mapping) else {}
    for kind in TOPICS:
        name = names.get(kind)
        if not isinstance(name, str) or not TOPIC.fullmatch(name):
            raise ValueError(
                f"topics should name a topic for {kind}: 1 to 249 letters, digits, dots, hyphens, underscores"
            )
    return names


def _validate_configuration(configuration: Mapping[str, Any]) -> dict[str, Any]:
    """Return the whole configuration; raises ValueError for values that break keys or counts, or that are invalid."""
    if not isinstance(configuration, Mapping):
        kind = type(configuration).__name__
        raise ValueError(f"configuration should map properties to values, not be a {kind}")  # noqa: TRY004  # all configuration errors are ValueErrors
    for name, (why, *allowed) in REFUSED.items():
        if name in configuration and str(configuration[name]).lower() not in allowed:
            raise ValueError(f"{name} cannot be {configuration[name]!r}: {why}")
    brokers = str(configuration.get("bootstrap.servers") or configuration.get("metadata.broker.list") or "")
    if not all(BROKER.fullmatch(broker.strip()) for broker in brokers.split(",")):
        raise ValueError(f"bootstrap.servers should name brokers as host:port,host:port, not be {brokers!r}")
    merged = {**DEFAULTS, **configuration, **FIXED}
    without_brokers = {name: value for name, value in merged.items() if name not in {*BROKERS, "oauth_cb"}}
    silent = logging.getLogger("evidence_client.check")
    silent.disabled = True
    try:
        # Creating a producer validates the configuration. This producer neither connects nor fetches a token.
        Producer(without_brokers, logger=silent)
    except KafkaException as error:
        raise ValueError(f"librdkafka rejects the configuration: {' '.join(error.args[0].str().split())}") from None
    except (TypeError, ValueError) as error:
        raise ValueError(f"librdkafka rejects the configuration: {error}") from None
    return merged
