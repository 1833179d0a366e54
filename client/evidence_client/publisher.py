"""The publisher interface, the ledger that counts delivered and lost events, and an in-memory publisher.

At any instant, `recorded == acknowledged + queued + sum(dropped)`. Calls that should not publish an event are counted
as `skipped`, by reason. The ledger reports losses at most once a second; the request path only adds to a count.
"""

import json
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol

from evidence_client.events import Kind, Message

log = logging.getLogger("evidence_client")

DropReason = Literal[
    "invalid",  # breaks the evidence contract, or the call was wrong; the log line names the field
    "too_large",  # larger than brokers accept
    "queue_full",  # the queue filled up, because the brokers are down or slower than the service
    "timed_out",  # the service has set message.timeout.ms, and that time has passed; it may still have been written
    "delivery_failed",  # a broker refused it, or there is no such topic
    "unsent",  # not acknowledged when the publisher was closed; it may still have been written
    "closed",  # recorded after close()
    "internal",  # a bug in this package
]

SkipReason = Literal[
    "no_assignment",  # no flag assigned a variation
    "not_executed",  # the run reported neither a response nor a route
    "outside_run",  # a response or route was reported outside of the run's block
    "overlapping",  # two `with` blocks used one run at the same time, so their routes cannot be told apart
    "hedged",  # a hedged call was cancelled before any answer
    "odd_value",  # a value was left out of an event, which was still published
]

# These skips are normal, for example if a flag assigns only one unit in ten, so they are logged at INFO.
EXPECTED_SKIPS: Final[frozenset[SkipReason]] = frozenset({"no_assignment"})
REPORT_S: Final = 1.0  # the minimum interval between two reports of losses
UNBOUNDED = 1 << 62


@dataclass(frozen=True)
class Loss:
    """Events that were dropped for one reason since the last report."""

    reason: DropReason
    count: int
    why: str
    """The cause of the latest loss. It names fields and types, but contains no values."""


@dataclass(frozen=True)
class Counts:
    """A snapshot of how many events were recorded, acknowledged, queued, dropped and skipped."""

    recorded: int
    acknowledged: int
    queued: int
    queued_bytes: int
    dropped: Mapping[DropReason, int]
    skipped: Mapping[SkipReason, int]


class DeliveryLedger:
    """Counts of one publisher. Safe to use from threads, signal handlers and finalisers: its lock is re-entrant."""

    def __init__(self, on_loss: Callable[[Loss], object] | None, max_messages: int, max_bytes: int) -> None:
        """`on_loss` is called with each loss; at most `max_messages` events and `max_bytes` bytes can be queued."""
        self._on_loss = on_loss
        self._limits = (max_messages, max_bytes)
        self.reset()

    def reset(self) -> None:
        """Reset all counts and the lock, in a forked child."""
        self._lock = threading.RLock()
        self._recorded = self._acknowledged = self._queued = self._queued_bytes = 0
        self._dropped: Counter[DropReason] = Counter()
        self._skipped: Counter[SkipReason] = Counter()
        self._unreported: dict[DropReason | SkipReason, tuple[int, str]] = {}
        self._reported_at = -REPORT_S
        self.capacity = 1.0  # the factor on the limits; above 1 while the queue may use a reserve

    @property
    def fill(self) -> float:
        """How full the queue is: 1 at the nearer of its limits."""
        max_messages, max_bytes = self._limits
        return max(self._queued / max_messages, self._queued_bytes / max_bytes)

    def admit(self, size: int) -> bool:
        """Record an event of this size as queued, unless the queue is full; return whether it was queued."""
        max_messages, max_bytes = self._limits
        with self._lock:
            if self._queued >= max_messages * self.capacity or self._queued_bytes + size > max_bytes * self.capacity:
                return False
            self._recorded += 1
            self._queued += 1
            self._queued_bytes += size
            return True

    def acknowledge(self, size: int) -> None:
        """Count a queued event of that size as acknowledged."""
        with self._lock:
            self._queued -= 1
            self._queued_bytes -= size
            self._acknowledged += 1

    def fail(self, size: int, reason: DropReason, why: str) -> None:
        """Count a queued event of that size as dropped."""
        with self._lock:
            self._queued -= 1
            self._queued_bytes -= size
            self._dropped[reason] += 1
            self._note(reason, why)

    def drop(self, reason: DropReason, why: str) -> bool:
        """Count an event that is dropped without being queued.

        Return True if no other loss or skip is waiting to be reported.
        """
        with self._lock:
            self._recorded += 1
            self._dropped[reason] += 1
            return self._note(reason, why)

    def skip(self, reason: SkipReason, why: str) -> bool:
        """Count a call that should not publish an event.

        Return True if it must be logged, and no other loss or skip is waiting to be reported.
        """
        with self._lock:
            self._skipped[reason] += 1
            # Hedged calls are normal and frequent, so they are not logged.
            return reason != "hedged" and self._note(reason, why)

    def counts(self) -> Counts:
        """Return all counts at this instant."""
        with self._lock:
            return Counts(
                self._recorded,
                self._acknowledged,
                self._queued,
                self._queued_bytes,
                dict(self._dropped),
                dict(self._skipped),
            )

    def report(self, *, at_once: bool = False) -> None:
        """Log what was lost or skipped since the last report, and call the callback for losses. Raises nothing.

        Does nothing within a second of the last report, unless `at_once` is true, as when a publisher closes; then the
        next loss is reported at once, too.
        """
        now = time.monotonic()
        with self._lock:
            if at_once:
                self._reported_at = -REPORT_S
            elif not self._unreported or now < self._reported_at + REPORT_S:
                return
            else:
                self._reported_at = now
            unreported = self._unreported
            self._unreported = {}
            losses = [Loss(reason, *unreported[reason]) for reason in self._dropped if reason in unreported]
            skipped = [(reason, *unreported[reason]) for reason in self._skipped if reason in unreported]
        for reason, count, why in skipped:
            level = logging.INFO if reason in EXPECTED_SKIPS else logging.WARNING
            log.log(level, "%d not recorded: %s (%s)", count, reason, why)
        for loss in losses:
            log.error("%d events lost: %s (%s)", loss.count, loss.reason, loss.why)
            try:
                if self._on_loss is not None:
                    self._on_loss(loss)
            except BaseException:  # also SystemExit, which would end the thread that sends
                log.exception("the on_loss callback raised an exception")

    def _note(self, reason: DropReason | SkipReason, why: str) -> bool:
        is_first = not self._unreported
        self._unreported[reason] = (self._unreported.get(reason, (0, ""))[0] + 1, why)
        return is_first


class Publisher(Protocol):
    """Publishes events. Only `flush` and `close` block, and no method raises."""

    def publish(self, message: Message) -> bool:
        """Queue the event, or drop it and count why; return whether it was queued."""

    def drop(self, reason: DropReason, why: str) -> None:
        """Count an event that could not be built."""

    def skip(self, reason: SkipReason, why: str) -> None:
        """Count a call that should not publish an event."""

    def counts(self) -> Counts:
        """Return how many events were acknowledged, queued, dropped and skipped so far."""

    def flush(self, timeout: float) -> int:
        """Wait up to `timeout` seconds for the queue to empty; return the number of events that are still queued."""

    def close(self, timeout: float) -> int:
        """Flush, drop the events that are left as `unsent`, and return their number; a second call returns the same.

        Events that are published afterwards are dropped as `closed`.
        """


class MemoryPublisher(Publisher):
    """Stores events in memory and acknowledges them at once: for the tests of a service.

    `exposures`, `outcomes` and `guardrails` are the events that a worker would read, as JSON objects.
    """

    def __init__(self, on_loss: Callable[[Loss], object] | None = None, max_messages: int = UNBOUNDED) -> None:
        """After `max_messages` events, further events are dropped as `queue_full`, as in an outage."""
        self.messages: list[Message] = []
        self._lock = threading.RLock()
        self._ledger = DeliveryLedger(on_loss, UNBOUNDED, UNBOUNDED)
        self._max_messages = max_messages
        self._closed = False

    @property
    def exposures(self) -> list[dict[str, Any]]:
        """The published exposures, oldest first."""
        return self._bodies("exposure")

    @property
    def outcomes(self) -> list[dict[str, Any]]:
        """The published outcomes, oldest first."""
        return self._bodies("outcome")

    @property
    def guardrails(self) -> list[dict[str, Any]]:
        """The published guardrail events, oldest first."""
        return self._bodies("guardrail")

    def publish(self, message: Message) -> bool:
        """Store the event."""
        with self._lock:
            if self._closed:
                self._ledger.drop("closed", "recorded after close()")
            elif len(self.messages) >= self._max_messages:
                self._ledger.drop("queue_full", f"{len(self.messages)} events are kept already")
            else:
                self._ledger.admit(message.size)
                self._ledger.acknowledge(message.size)
                self.messages.append(message)
                return True
        self._ledger.report(at_once=True)
        return False

    def drop(self, reason: DropReason, why: str) -> None:
        self._ledger.drop(reason, why)
        self._ledger.report(at_once=True)

    def skip(self, reason: SkipReason, why: str) -> None:
        self._ledger.skip(reason, why)
        self._ledger.report(at_once=True)

    def counts(self) -> Counts:
        return self._ledger.counts()

    def flush(self, timeout: float = 10.0) -> int:  # noqa: ARG002  # nothing to wait for
        """Return 0, because events are never queued."""
        return 0

    def close(self, timeout: float = 10.0) -> int:  # noqa: ARG002  # nothing to wait for
        """Drop all further events; return 0."""
        self._closed = True
        return 0

    def _bodies(self, kind: Kind) -> list[dict[str, Any]]:
        return [json.loads(message.value) for message in self.messages if message.kind == kind]
