"""The state of a worker at one instant, whether it is ready, and if not, why and what to do.

A worker is *ready* while all its partitions make progress. It is *alive* while it answers: a restart does not repair a
disk or a broker. Times are in µs: points in time by the wall clock, durations by the monotonic clock.
"""

import asyncio
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

from contracts.durations import Duration, Instant
from contracts.text.formatting import count_of
from runtime.kafka.topic_checks import END_TRANSACTION, MAX_FETCH_SILENCE, TopicProblem
from signals.rule_progress import RuleGroup, RuleProgress
from sinks.worker_reports import RelayReport

if TYPE_CHECKING:  # commands import this module, too
    from pipeline.partitions.owned import OwnedPartition

MAX_TAKEOVER_TIME: Final[Duration] = 30_000_000
"""The longest acceptable takeover. A takeover normally needs a second, or a few seconds with a bucket."""

_OVERDUE_INTERVALS: Final = 5
_MIN_OVERDUE: Final = 10_000_000  # µs; closing windows and slow disks take seconds, however short the interval is


@dataclass(frozen=True, slots=True)
class WorkerState:
    """A view of the worker's state for metrics and health checks. It is valid only until the next `await`."""

    now: Instant
    mono: Instant
    checkpoint_interval: Duration
    partitions: Sequence[OwnedPartition]
    assigned: bool
    """Whether Kafka has sent this worker an assignment, which may be empty."""
    taking_over_for: Duration
    """How long it has been taking over partitions that Kafka assigned; 0 if it is not."""
    full: bool
    """Whether the worker has paused reading until a checkpoint frees memory."""
    unacknowledged_for: Duration
    """How long the oldest dead letter or rerouted record has waited for a broker to accept it."""
    unacknowledged_why: str
    """Why no broker has accepted the waiting dead letters or rerouted records; empty if none are waiting."""
    topic_partitions: int
    """Partitions of each topic."""
    outdated_flag_files: int
    """Flag files of this worker that are not used, because another worker has a newer one."""
    invalid_flag_files: Sequence[str]
    """Paths of flag files of this worker that are not used, because something is wrong in them."""
    disk: tuple[int, int] | None
    """Free and total bytes of the lake's disk; None if unknown."""
    flags_without_file: Sequence[str] = ()
    rule_lags: Mapping[tuple[str, RuleGroup], int] = field(default_factory=dict)
    """How far rollback rules are behind the clock, by flag and kind; empty unless this worker evaluates them."""
    rule_progress: Sequence[RuleProgress] | None = None
    """None unless this worker evaluates the rules."""
    relay: RelayReport | None = None
    late_links: Sequence[tuple[str, str]] = ()
    """The name and the flag key of each late link, of the relay and the rules."""
    lossy_settings: Sequence[TopicProblem] = ()
    """The topics' settings that lose events or may do so."""
    lost_fields: Sequence[tuple[tuple[str, str, str], str]] = ()
    """The flag key, event and name of each field that has lost its values, and its new form."""
    connection_problem: str = ""
    """Why new connections to Kafka fail, with the fix; empty if that is not known."""


class DiskSpace:
    """Free space on the lake's disk, measured in a thread: a disk that hangs must not stop the event loop."""

    def __init__(self, lake: Path | None) -> None:
        """Measure nothing yet; a lake in a bucket has no disk (None)."""
        self._lake = lake
        self._measuring: asyncio.Future[None] | None = None
        self._bytes: tuple[int, int] | None = None

    def poll(self) -> tuple[int, int] | None:
        """Start a new measurement, and return the last known free and total bytes, if any."""
        if self._lake is not None and (self._measuring is None or self._measuring.done()):
            self._measuring = asyncio.ensure_future(self._measure(self._lake))
        return self._bytes

    async def _measure(self, lake: Path) -> None:
        try:
            usage = await asyncio.to_thread(shutil.disk_usage, lake)
            self._bytes = usage.free, usage.total
        except OSError:  # the next checkpoint reports it
            self._bytes = None


@dataclass(frozen=True, slots=True)
class NotReady:
    """Why a worker is not ready. `partition` is None if the reason concerns all of them."""

    kind: Literal[
        "unassigned",  # Kafka has not assigned partitions yet, or the lake does not let it take them over
        "not_durable",  # records that were read do not reach the lake
        "unheard",  # fetches of a topic bring no answer, or an open transaction holds its records back
    ]
    partition: int | None
    message: str


def overdue_after(checkpoint_interval: Duration) -> Duration:
    """Return how long records may wait for their checkpoint."""
    return max(_OVERDUE_INTERVALS * checkpoint_interval, _MIN_OVERDUE)


def why_not_ready(worker: WorkerState, overdue: int | None = None) -> Iterator[NotReady]:
    """Yield why the worker is not ready; nothing if it is. `overdue` replaces the limit of `overdue_after`."""
    overdue = overdue or overdue_after(worker.checkpoint_interval)
    if worker.taking_over_for > MAX_TAKEOVER_TIME:
        seconds = worker.taking_over_for // 1_000_000
        message = f"still taking over partitions after {seconds} s; check that the lake's disk or bucket answers"
        yield NotReady("unassigned", None, message)
    elif not worker.assigned:
        fix = worker.connection_problem or "check that the brokers are up"
        yield NotReady("unassigned", None, f"Kafka has assigned no partitions yet; {fix}")
    for owned in worker.partitions:
        number = owned.partition.number
        waiting = owned.waiting_for(worker.mono)
        if waiting > overdue:
            cause = (
                owned.checkpoint_error or worker.unacknowledged_why or "its checkpoint is slow; see the worker's log"
            )
            message = f"partition {number}: nothing was written to the lake for {waiting // 1_000_000} s: {cause}"
            yield NotReady("not_durable", number, message)
        for topic, fetches in owned.fetches.items():
            silence = worker.mono - fetches.fetched_at
            if silence > MAX_FETCH_SILENCE and not worker.full:
                fix = worker.connection_problem or "check that the partition's leader is up"
                message = (
                    f"partition {number}: Kafka has sent no answer for {topic} for {silence // 1_000_000} s; {fix}"
                )
                yield NotReady("unheard", number, message)
            elif fetches.held and (held_for := worker.mono - fetches.held_since) > MAX_FETCH_SILENCE:
                message = (
                    f"partition {number}: an open transaction has held back {count_of(fetches.held, 'record')} of "
                    f"{topic} for {held_for // 1_000_000} s; {END_TRANSACTION}"
                )
                yield NotReady("unheard", number, message)
