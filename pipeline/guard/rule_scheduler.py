"""Decides when a worker evaluates rollback rules.

Three threads keep slow work from delaying fast work. The first follows the lake, and watches its newest minutes for
outages. It starts the second, which evaluates all window rules. The third evaluates the comparisons with control.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from contracts.durations import DAY, MINUTE, Duration, Instant
from contracts.flags import Contract, ContractBook
from contracts.records import TopicOffsets
from pipeline.guard.signal_publisher import SignalPublisher
from runtime.background_job import BackgroundJob
from runtime.clock import Clock
from runtime.kafka.topics import topic_offsets
from runtime.settings import Settings
from signals.evaluation.comparisons import ComparisonEvaluator
from signals.evaluation.recent import HISTORY_STEP_ROWS
from signals.evaluation.windows import WindowEvaluator
from signals.failures import Failures
from signals.rule_progress import (
    RuleGroup,
    RuleProgress,
    combine_progress,
    kinds_of_rules,
    read_progress,
    write_progress,
)
from signals.statistics.windows import STEP
from sinks.storage import Storage
from unit_metrics.kernel.arrays import NEVER

INTERVAL: Final[Duration] = STEP
"""The time between evaluations of the rules."""

_MAX_INTERVAL: Final = MINUTE
"""Window rules are evaluated at least this often and once per checkpoint interval, whatever they cost."""

_WINDOW_CPU_SHARE: Final = 0.015
"""The target CPU usage of window rules, as a share of one core. The pause after each evaluation enforces it."""

_POLL_INTERVAL: Final = 1_500_000
_MAX_CHECKPOINT_WAIT: Final[Duration] = 12_000_000
"""How often and how long to look for the early checkpoints of a suspected outage."""

_FOLLOW_LAKE: Final = "find new events for rollback rules"
_EVALUATE_WINDOWS: Final = "evaluate rollback rules"


class RuleScheduler:
    """Evaluates the rules that read the lake, and gives their signals to the publisher."""

    def __init__(  # noqa: PLR0913 - what the worker provides, one argument each
        self,
        settings: Settings,
        storage: Storage,
        clock: Clock,
        publisher: SignalPublisher,
        *,
        is_backfill: bool = False,
        relay_backlog: Callable[[], int] = lambda: 0,
        topics: Callable[[], Mapping[str, TopicOffsets]] | None = None,
    ) -> None:
        self._clock = clock
        self._publisher = publisher
        self._storage = storage
        self._store = publisher.store
        self._evaluator = WindowEvaluator(
            storage,
            self._store,
            topics=topics or (lambda: topic_offsets(settings)),
            clock=clock.now,
            out_of_orderness=settings.out_of_orderness,
            is_backfill=is_backfill,
            relay_backlog=relay_backlog,
        )
        self._comparisons = ComparisonEvaluator(storage, self._store, settings.lake)
        self._contracts: Sequence[Contract] = ()
        self._is_needed = False
        """Whether there are rules to evaluate, or signals that may have ended."""
        self._newest_minutes = BackgroundJob(_FOLLOW_LAKE)
        self._window_rules = BackgroundJob(_EVALUATE_WINDOWS, due_at=NEVER)
        self._windows_rest_until = 0  # monotonic
        self._comparison_rules = BackgroundJob("evaluate the comparisons with control")
        self._offset_reads = BackgroundJob("read the offsets of the topics")
        self._responsible_since: dict[str, Instant] = {}
        """By flag: since when this worker is responsible for its rules."""
        self._failures = Failures()
        self._max_interval = min(settings.checkpoint_interval, _MAX_INTERVAL)
        self._inherited: Mapping[tuple[str, RuleGroup], int | None] | None = None
        """How far the previous worker has evaluated the rules; None until that is read."""
        self._recorded_at = 0
        self._urgent_window = 0
        self._urgent_until = 0  # monotonic

    def set_contracts(self, book: ContractBook) -> None:
        """Evaluate the rules of these flags from now on."""
        self._contracts = [contract for contract in book if contract.rollback_rules]
        self._is_needed = True

    def expedite(self, window_end: Instant, flags: Collection[str]) -> None:
        """Evaluate the sliding window that ends at `window_end` as soon as its events are in the lake.

        The rules of `flags` are evaluated first.
        """
        if not self._responsible_since:
            return
        mono = self._clock.mono()
        self._offset_reads.start(self._evaluator.record_offsets, mono)

        self._contracts = sorted(self._contracts, key=lambda contract: contract.flag_key not in flags)
        self._urgent_window = window_end
        self._urgent_until = mono + _MAX_CHECKPOINT_WAIT
        self._newest_minutes.due_at = mono + 2 * _POLL_INTERVAL

    def start_due(self, *, is_evaluator: bool) -> None:
        """Start the evaluations that are due, in threads, if this worker is responsible for the rules."""
        mono = self._clock.mono()
        if not is_evaluator:
            self._responsible_since.clear()
            self._inherited = None
        elif self._is_needed:
            for contract in self._contracts:
                self._responsible_since.setdefault(contract.flag_key, self._clock.now())
            self._newest_minutes.start(self._watch_newest, mono)
            self._window_rules.start(self._evaluate_windows, mono)
            if self._evaluator.read_through is not None:
                self._comparison_rules.start(self._evaluate_comparisons, mono)

    async def finish(self, *, is_evaluator: bool) -> None:
        """Wait for running work, then evaluate the rules for the last time."""
        for job in (self._newest_minutes, self._window_rules, self._comparison_rules):
            await job.finish()
        if is_evaluator and self._is_needed:
            await asyncio.to_thread(self._evaluate_all)

    def lags(self) -> dict[tuple[str, RuleGroup], Duration]:
        """Return how far the rules that this worker judges are behind the clock, by flag and kind."""
        now = self._clock.now()
        return {
            (progress.flag, progress.rules): now
            - (progress.evaluated_through or self._responsible_since[progress.flag])
            for progress in self.progress()
            if progress.flag in self._responsible_since
        }

    def progress(self) -> list[RuleProgress]:
        """Return how far the rules are evaluated, by this worker or else by the previous one."""
        inherited = self._inherited or {}
        records = []
        for own in combine_progress(self._progress_of_evaluators()):
            newest = max(own.evaluated_through, inherited.get((own.flag, own.rules)), key=lambda time: time or 0)
            problem = own.problem or self._publisher.problem(own.flag)
            records.append(RuleProgress(own.flag, own.rules, newest, problem, own.loading_at))
        return records

    def _progress_of_evaluators(self) -> Iterator[RuleProgress]:
        contracts = self._contracts
        evaluator = self._evaluator
        shared_problem = self._failures.problem(_FOLLOW_LAKE) or self._failures.problem(_EVALUATE_WINDOWS)
        for contract in contracts:
            flag_key = contract.flag_key
            if "window" in kinds_of_rules(contract):
                problem = shared_problem or evaluator.problems.get(flag_key, "")
                loading_at = evaluator.loading.get(flag_key)
                yield RuleProgress(flag_key, "window", evaluator.evaluated.get(flag_key), problem, loading_at)
        responsible_since = min(self._responsible_since.copy().values(), default=0)
        yield from self._comparisons.progress(contracts, evaluator.read_through, responsible_since)

    def _is_record_due(self) -> bool:
        """Return whether progress must be recorded now, because the next look at the lake would be too late."""
        return self._clock.now() - self._recorded_at >= self._max_interval - INTERVAL * 3 // 4

    def _record_progress(self) -> None:
        with self._failures.attempt("read the progress of rollback rules"):
            if self._inherited is None:
                records = read_progress(self._storage)
                self._inherited = {(record.flag, record.rules): record.evaluated_through for record in records}

        progress = self.progress()
        if self._evaluator.read_through is not None or any(record.problem for record in progress):
            # The time must be unique, because it becomes the name of the progress file.
            self._recorded_at = max(self._clock.now(), self._recorded_at + 1)
            with self._failures.attempt("save the progress of rollback rules"):
                write_progress(self._storage, progress, self._recorded_at)

    def _watch_newest(self) -> None:
        """Look at the lake, and start the window rules unless they must rest. Poll while a window is urgent."""
        evaluator = self._evaluator
        started_at = self._clock.mono()
        urgent_window = self._urgent_window
        is_urgent = started_at < self._urgent_until and evaluator.complete_through < urgent_window
        awaited = urgent_window if is_urgent else 0
        with self._failures.attempt(_FOLLOW_LAKE):
            self._publisher.publish(evaluator.watch_newest(self._contracts, awaited))

        is_waiting = is_urgent and evaluator.complete_through < urgent_window
        if not is_waiting and (is_urgent or started_at >= self._windows_rest_until or self._is_record_due()):
            self._window_rules.due_at = started_at
        is_polling = is_waiting or urgent_window != self._urgent_window
        self._newest_minutes.due_at = started_at + (_POLL_INTERVAL if is_polling else INTERVAL)

    def _evaluate_windows(self) -> None:
        self._window_rules.due_at = NEVER  # until `_watch_newest` has looked at the lake again
        started_at = self._clock.mono()
        cpu_at_start = time.thread_time_ns()
        has_evaluated = self._evaluator.read_through is not None and not self._evaluator.loading
        with self._failures.attempt(_EVALUATE_WINDOWS):
            self._publisher.publish(self._evaluator.evaluate_windows(self._contracts))
            if self._evaluator.loading:
                self._window_rules.due_at = started_at + _POLL_INTERVAL
        has_open_signals = any(signal.ended is None for signal in self._store.known())
        self._is_needed = has_open_signals or bool(self._contracts)
        if self._is_record_due() or not self._contracts:
            self._record_progress()

        # The first evaluation needs no rest, although it reads hours of events.
        rest = _pause_since(cpu_at_start, _WINDOW_CPU_SHARE) if has_evaluated else 0
        self._windows_rest_until = started_at + min(rest, self._max_interval) - INTERVAL // 2

    def _evaluate_comparisons(self, history_rows: int = HISTORY_STEP_ROWS) -> None:
        """Evaluate the rules that compare with control, unless the worker is reading a backlog too old to act on."""
        until = self._evaluator.read_through
        if until is not None and until > self._clock.now() - DAY:
            self._publisher.publish(self._comparisons.evaluate(self._contracts, until, history_rows))
        pause = _POLL_INTERVAL if self._comparisons.loading else _MAX_INTERVAL
        self._comparison_rules.due_at = self._clock.mono() + pause

    def _evaluate_all(self) -> None:
        """Evaluate all rules that are due, without pauses."""
        with self._failures.attempt(_EVALUATE_WINDOWS):
            self._publisher.publish(self._evaluator.evaluate(self._contracts))
        self._evaluate_comparisons(history_rows=NEVER)
        self._record_progress()


def _pause_since(thread_time_ns: int, share: float) -> Duration:
    """Return the pause that limits this thread's CPU usage since `thread_time_ns` to `share` of a core."""
    return round((time.thread_time_ns() - thread_time_ns) / 1_000 / share)
