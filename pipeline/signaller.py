"""The rollback signals of a worker: when rules are judged, and how signals reach their topic.

A signal, and later its end, is first created in the lake, then published, then marked as published. Any worker
publishes it again if the mark is missing after a while: then its writer has died, or no broker accepted it.

Publishing, window rules and segment rules each run in a thread of their own, so that slow work never delays fast work.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import pyarrow as pa

from contracts.durations import DAY, MINUTE
from contracts.errors import EvidenceError
from contracts.flags import Contract, ContractBook
from pipeline.clock import Clock
from pipeline.read.topics import topic_offsets
from pipeline.settings import Settings
from pipeline.write.producer import OutgoingRecord, deliver
from signals.evaluation.comparisons import ComparisonEvaluator
from signals.evaluation.hourly import SegmentEvaluator
from signals.evaluation.windows import Evaluator
from signals.rule_progress import RuleProgress, Rules, kinds_of_rules, write_progress
from signals.rules.segment_harm import HISTORY, SegmentHarm
from signals.rules.severe_issue import severe_issues
from signals.signal import Scope, Signal
from signals.statistics.windows import STEP, Observations
from signals.store import SignalStore
from sinks.query.snapshot import active_flags
from sinks.storage import Storage

log = logging.getLogger(__name__)

INTERVAL: Final = STEP
"""Between looks at the rules, in µs."""

_LONGEST_INTERVAL: Final = MINUTE
"""Window rules are evaluated at least this often, whatever they cost."""

_LONGEST_ROUND: Final = 90 * MINUTE
"""The pauses between the segment rules of all flags add up to at most this, whatever they cost."""

_WINDOW_SHARE: Final = 0.015
_SEGMENT_SHARE: Final = 0.015  # DuckDB's own threads add nearly as much again
"""The share of a core that each kind of rule aims at, by pausing after each turn."""

_ACK_TIMEOUT_S: Final = 10.0
"""How long to wait for brokers to accept signals."""

_ANY_PARTITION: Final = -1


@dataclass(slots=True)
class _Lane:
    """Work that runs in a thread, one turn at a time."""

    task: asyncio.Task[None] | None = None
    due_at: int = 0
    """Monotonic µs."""

    def start(self, work: Callable[[], None], mono: int) -> None:
        """Start a turn if it is due and the last one has ended."""
        if mono >= self.due_at and (self.task is None or self.task.done()):
            self.task = asyncio.ensure_future(asyncio.to_thread(work))


class Signaller:
    """Raises the signals that one worker finds, and publishes them."""

    def __init__(  # noqa: PLR0913 - what the worker provides, one argument each
        self,
        settings: Settings,
        storage: Storage,
        clock: Clock,
        on_change: Callable[[Signal], None] = lambda _: None,
        *,
        is_backfill: bool = False,
        relay_backlog: Callable[[], int] = lambda: 0,
    ) -> None:
        """`on_change` is called with each signal in the lake, when it changes, and again later."""
        self._settings = settings
        self._clock = clock
        self._on_change = on_change
        self._storage = storage
        self._store = SignalStore(storage)
        self._evaluator = Evaluator(
            storage,
            self._store,
            topics=lambda: topic_offsets(settings),
            clock=clock.now,
            out_of_orderness=settings.out_of_orderness,
            is_backfill=is_backfill,
            relay_backlog=relay_backlog,
        )
        self._comparisons = ComparisonEvaluator(storage, self._store)
        self._segments = SegmentEvaluator(
            storage,
            self._store,
            units=self._read_units,
            active=partial(active_flags, storage),
        )
        self._waiting = deque[Contract]()
        """Flags whose segment rules are due."""
        self._contracts: Sequence[Contract] = ()
        self._is_needed = False
        """Whether there are rules to judge, or signals that may have ended."""
        self._reported: dict[Scope, int] = {}
        """When a severe issue was last reported, in µs."""
        self._noticed = deque[Signal]()  # severe issues, not raised yet
        self._raised = deque[Signal]()  # and not sent yet
        self._unsent: dict[tuple[str, int | None], Signal] = {}
        """Signals that were not published at the last look. Their workers normally publish them before the next one."""
        self._publishing = _Lane()
        self._window_rules = _Lane()
        self._comparison_rules = _Lane()
        self._segment_rules = _Lane()
        self._has_judged = False
        """Until then, judging reads the events of hours, which it does once."""
        self._checks_unsent = False
        """Whether the next publishing also looks for what other workers have left unpublished."""
        self._judging_since: dict[str, int] = {}
        """By flag: since when this worker is responsible for its rules, in µs."""
        self._recorded_at = 0

    def use(self, book: ContractBook) -> None:
        """Judge the rules of these flags from now on."""
        self._contracts = [contract for contract in book if contract.rollback_rules]
        self._is_needed = True

    def notice(self, events: pa.RecordBatch, partition: int) -> bool:
        """Return whether events report a severe issue that may need a signal; if so, the next publishing raises it.

        The signal does not wait for their checkpoint, which may be behind those of other partitions, or a long close.
        """
        issues = [*filter(self._is_unknown, severe_issues(self._contracts, [events], partition))]
        self._noticed.extend(issues)
        return bool(issues)

    def report(self, events: Iterable[pa.RecordBatch], partition: int) -> None:
        """Raise the severe issues among events that are about to be committed. Raises StorageUnavailable.

        If the worker dies before the commit, the next one reads the events again, and finds the signals raised.
        """
        self._raise([*severe_issues(self._contracts, events, partition)])

    def _raise(self, issues: Sequence[Signal]) -> None:
        if any(map(self._is_unknown, issues)):
            self._store.all()  # another worker may have ended the last signal
        self._note(signal for signal in issues if self._store.add(signal))
        for signal in issues:
            self._reported[signal.scope] = max(signal.time, self._reported.get(signal.scope, 0))

    def _is_unknown(self, issue: Signal) -> bool:
        """Return whether an issue may be the first of its harm: a restart takes over a minute to recognise."""
        return issue.time - self._reported.get(issue.scope, 0) > MINUTE

    def start_due(self, *, judges: bool) -> None:
        """Publish and judge what is due, in threads; `judges` is whether this worker judges the rules."""
        mono = self._clock.mono()
        if self._noticed or self._raised or self._checks_unsent:
            self._publishing.start(partial(self._tried, self._publish), mono)
        if not judges:
            self._judging_since.clear()
        elif self._is_needed:
            for contract in self._contracts:
                self._judging_since.setdefault(contract.flag_key, self._clock.now())
            self._window_rules.start(self._judge_windows, mono)
            if self._evaluator.read_through is not None:
                self._comparison_rules.start(self._judge_comparisons, mono)
                self._segment_rules.start(self._judge_segments, mono)

    async def finish(self, *, judges: bool) -> None:
        """Wait for running work, then judge and publish for the last time."""
        for lane in (self._window_rules, self._comparison_rules, self._segment_rules, self._publishing):
            if lane.task is not None:
                await lane.task
        if judges and self._is_needed:
            await asyncio.to_thread(self._judge_all)
        await asyncio.to_thread(self._tried, self._publish)

    def lags(self) -> dict[tuple[str, Rules], int]:
        """Return how far the rules that this worker judges are behind the clock, by flag and kind, in µs."""
        now = self._clock.now()
        return {
            (each.flag, each.rules): now - (each.evaluated_through or self._judging_since[each.flag])
            for each in self._progress()
            if each.flag in self._judging_since
        }

    def _progress(self) -> list[RuleProgress]:
        compared = self._comparisons.evaluated
        recent = {flag: min(time, compared.get(flag, time)) for flag, time in self._evaluator.evaluated.items()}
        evaluated = {"window": recent, "segment": self._segments.evaluated}
        return [
            RuleProgress(contract.flag_key, rules, evaluated[rules].get(contract.flag_key))
            for contract in self._contracts
            for rules in kinds_of_rules(contract)
        ]

    def _record_progress(self) -> None:
        if self._evaluator.read_through is not None:
            self._recorded_at = max(self._clock.now(), self._recorded_at + 1)  # it names the record
            write_progress(self._storage, self._progress(), self._recorded_at)

    def _judge_windows(self) -> None:
        began = self._clock.mono()
        spent = time.thread_time_ns()
        self._tried(lambda: self._note(self._evaluator.evaluate(self._contracts)))
        self._checks_unsent = True
        if self._clock.now() - self._recorded_at >= MINUTE or not self._contracts:
            self._tried(self._record_progress)

        pause = _pause_since(spent, _WINDOW_SHARE) if self._has_judged else 0
        self._window_rules.due_at = began + min(max(INTERVAL, pause), _LONGEST_INTERVAL)
        self._has_judged = True

    def _judge_comparisons(self) -> None:
        """Compare with control, unless the worker is reading a backlog that is too old to act on."""
        until = self._evaluator.read_through
        if until is not None and until > self._clock.now() - DAY:
            self._tried(lambda: self._note(self._comparisons.evaluate(self._contracts, until)))
        self._comparison_rules.due_at = self._clock.mono() + _LONGEST_INTERVAL

    def _judge_segments(self) -> None:
        """Judge the segment rules of the next flag. One that fails is due again after all others."""
        spent = time.thread_time_ns()
        if not self._waiting:
            self._tried(self._queue_segments)
        if self._waiting and (contract := self._waiting.popleft()) in self._contracts:
            self._tried(lambda: self._note(self._segments.evaluate(contract, self._evaluator.read_through or 0)))
        pause = min(_pause_since(spent, _SEGMENT_SHARE), _LONGEST_ROUND // max(len(self._contracts), 1))
        least_pause = 0 if self._waiting else INTERVAL
        self._segment_rules.due_at = self._clock.mono() + max(pause, least_pause)

    def _read_units(self, detector: SegmentHarm) -> Observations:
        since = (self._evaluator.read_through or 0) - HISTORY - detector.metric.window_us
        return detector.units(self._settings.lake, None, max(since, 0))

    def _queue_segments(self) -> None:
        until = self._evaluator.read_through
        if until is not None and (due := self._segments.due(self._contracts, until)):
            self._waiting.extend(self._segments.without_idle(due, until))

    def _judge_all(self) -> None:
        """Judge everything that is due, without pauses."""
        self._judge_windows()
        self._judge_comparisons()
        self._waiting.clear()
        self._tried(self._queue_segments)
        while self._waiting:
            self._judge_segments()
        self._tried(self._record_progress)

    @staticmethod
    def _tried(work: Callable[[], None]) -> None:
        """Log errors, and leave the work to a later turn: rules never stop the pipeline."""
        try:
            work()
        except (EvidenceError, FileNotFoundError) as error:
            log.warning("rollback rules are judged again later: %s", error)
        except Exception:
            log.exception("rollback rules are judged again later")

    def _note(self, signals: Iterable[Signal]) -> None:
        for signal in signals:
            if signal.ended is None:
                log.warning("rollback signal %s of %s, %s: %s", signal.id, signal.flag_key, signal.rule, signal.summary)
            else:
                log.info("rollback signal %s of %s, %s has ended", signal.id, signal.flag_key, signal.rule)
            self._on_change(signal)
            self._raised.append(signal)

    def _publish(self) -> None:
        """Publish what this worker has raised or ended, and what others have left unpublished since the last look."""
        self._raise([self._noticed.popleft() for _ in range(len(self._noticed))])  # or else their checkpoint does
        signals = [self._raised.popleft() for _ in range(len(self._raised))]
        ended = {signal.id for signal in signals if signal.ended is not None}
        if self._checks_unsent or ended:
            self._checks_unsent = False
            known = self._store.all()
            for signal in known:  # the worker that raised one may have died before the next scrape
                self._on_change(signal)
            self._is_needed = bool(self._contracts) or any(signal.ended is None for signal in known)
            before, self._unsent = self._unsent, {(each.id, each.ended): each for each in self._store.unsent()}
            due = [each for key, each in self._unsent.items() if key in before or each.id in ended]
            signals = [*due, *(each for each in signals if each not in due)]  # a signal comes before its end
        if not signals:
            return
        now, topic = self._clock.now() // 1_000, self._settings.signals_topic
        records = [
            OutgoingRecord(topic, _ANY_PARTITION, each.flag_key.encode(), each.to_bytes(), (), now) for each in signals
        ]
        accepted, problem = deliver(self._settings.librdkafka(), records, _ACK_TIMEOUT_S)
        for signal, record in zip(signals, records, strict=True):
            if record in accepted:
                self._store.mark_sent(signal)
        if problem:
            log.error("rollback signals are sent again later: %s: %s; run: evidence topics check", topic, problem)


def _pause_since(thread_time_ns: int, share: float) -> int:
    """Return the pause in µs that brings this thread's CPU time since then down to a share of a core."""
    return round((time.thread_time_ns() - thread_time_ns) / 1_000 / share)
