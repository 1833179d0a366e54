"""Decides when a worker looks for changed data. The worker that evaluates the rules does so, for all flags."""

import asyncio
import time
from collections.abc import Iterator
from typing import Final

from contracts.durations import MINUTE, Duration
from contracts.flags import Contract, ContractBook
from pipeline.guard.signal_publisher import SignalPublisher
from pipeline.guard.type_watch import TypeWatch
from runtime.background_job import BackgroundJob
from runtime.clock import Clock
from signals.evaluation.data_changes import DataChangeEvaluator
from signals.failures import Failures
from signals.signal import SignalScope
from sinks.storage import Storage

_TASK: Final = "look for changed data"

_CPU_SHARE: Final = 0.005
_MAX_PAUSE: Final = 5 * MINUTE
"""The pause after a search limits it to this share of a core, unless it would be longer than this."""


class ChangeWatch:
    """Gives the warnings about changed data to the publisher."""

    def __init__(
        self, storage: Storage, clock: Clock, publisher: SignalPublisher, types: TypeWatch, interval: Duration
    ) -> None:
        """`interval` is that of checkpoints, since only those bring new events."""
        self._clock = clock
        self._publisher = publisher
        self._types = types
        self._interval = interval
        self._storage = storage
        self._evaluator: DataChangeEvaluator | None = None
        self._contracts: list[Contract] = []
        self._job = BackgroundJob(_TASK, due_at=clock.mono() + interval)

    def set_contracts(self, book: ContractBook) -> None:
        self._contracts = [*book]

    def start_due(self, *, is_evaluator: bool) -> None:
        if is_evaluator:
            self._job.start(self._evaluate, self._clock.mono())
        else:
            self._evaluator = None

    async def finish(self, *, is_evaluator: bool) -> None:
        """Wait for a running search, then search for the last time."""
        await self._job.finish()
        if is_evaluator:
            with Failures().attempt(_TASK):
                await asyncio.to_thread(self._evaluate)

    def lost_names(self) -> Iterator[tuple[tuple[str, str, str], str]]:
        """Yield the flag key, event and field of each name that is lost now, with its form, for the alert."""
        evaluator = self._evaluator
        suspects = self._types.suspects(self._clock.now())
        for flag_key, changes in evaluator.current.items() if evaluator else ():
            for change in changes:
                if change.is_lost_name and SignalScope(flag_key, change.rule, None, None) not in suspects:
                    yield (flag_key, change.source.title, change.field), "absent" if change.field else "replaced"

    def _evaluate(self) -> None:
        cpu_at_start = time.thread_time_ns()
        evaluator = self._evaluator = self._evaluator or DataChangeEvaluator(self._storage, self._publisher.store)
        try:
            now = self._clock.now()
            self._publisher.publish(evaluator.evaluate(self._contracts, now, self._types.suspects(now)))
        finally:
            rest = round((time.thread_time_ns() - cpu_at_start) / 1_000 / _CPU_SHARE)
            self._job.due_at = self._clock.mono() + max(self._interval, min(rest, _MAX_PAUSE))
