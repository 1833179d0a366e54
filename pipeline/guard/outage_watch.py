"""Brings checkpoints and the evaluation of rules forward while a worker suspects an outage.

Workers need no coordination for this. Each worker sees the outage in its own units, and all workers check right after a
rule window ends. So a suspicion costs at most one checkpoint per partition every 20 seconds, until the signal is
raised. Closes make way for these checkpoints.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from contracts.durations import MINUTE, Duration, Instant
from pipeline.partitions.reader import PartitionReader
from signals.evaluation.suspicion import RequestSample
from signals.evaluation.windows import last_window_end
from signals.signal import Signal, SignalScope

log = logging.getLogger(__name__)

_CHECKPOINT_DELAY: Final[Duration] = 2_000_000
"""The delay before an early checkpoint.

It gives the rule evaluator time to fetch the topics' end offsets, and gives workers time to read up to these offsets.
"""

_PRIORITY_TIME: Final = 2 * MINUTE
_PRIORITY_PERIOD: Final = 10 * MINUTE
"""Closes make way for at most two minutes in ten, so that a suspicion that never becomes a signal holds no facts."""


@dataclass(slots=True)
class OutageWatch:
    """Checks the sample of requests for an outage, once per rule window. Times are wall-clock µs."""

    known_signals: Callable[[], Iterable[Signal]]
    on_suspicion: Callable[[int, Collection[str]], None]
    """Called with the end of the sliding window to evaluate early, and the flags that may have an outage."""
    sample: RequestSample = field(default_factory=RequestSample)
    has_priority: bool = False
    """Whether closes must make way for the checkpoints of a suspected outage. Any thread may read it."""
    _priority_since: Instant = 0
    _window_end: Instant = 0
    _checkpoint_at: Instant | None = None
    _suspects: Collection[SignalScope] = ()

    def check(self, partitions: Collection[PartitionReader], now: Instant) -> None:
        """Make the partitions' checkpoints urgent if an outage is suspected. Call it a few times per second."""
        if self._checkpoint_at is not None and now >= self._checkpoint_at:
            self._checkpoint_at = None
            for partition in partitions:
                partition.unsaved.is_urgent |= partition.unsaved.since is not None

        self.has_priority &= self.sample.has_rules
        if last_window_end(now) == self._window_end or not self.sample.has_rules:
            return
        self._window_end = last_window_end(now)
        for partition in partitions:
            partition.decode()

        self._update_suspects(now)
        if self._suspects and now >= self._priority_since + _PRIORITY_PERIOD:
            self._priority_since = now
        self.has_priority = bool(self._suspects) and now < self._priority_since + _PRIORITY_TIME
        if self._suspects:
            self._checkpoint_at = now + _CHECKPOINT_DELAY
            self.on_suspicion(self._window_end, {scope.flag_key for scope in self._suspects})

    def _update_suspects(self, now: Instant) -> None:
        try:
            suspects = self.sample.find_suspects(now, self.known_signals())
        except Exception:  # rules never stop the pipeline
            log.exception("cannot look for outages; rules are evaluated at their usual interval")
            suspects = []

        for flag, rule, variation, *_ in set(suspects).difference(self._suspects):
            log.info("%s of %s may break the rule %s; checkpointing early", variation, flag, rule)
        self._suspects = suspects
