"""Evaluates the rules with a sliding window on the events of all workers in the lake, and raises and ends signals.

The worker that owns partition 0 evaluates the rules. A second evaluation, by another worker or after a crash, is
harmless: the result depends only on the events, and a signal is created only once. A window is evaluated when all its
events are in the lake, or earlier if an outage is suspected.
"""

import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any, Final

from contracts.durations import DAY, HOUR
from contracts.errors import EvidenceError
from contracts.flags import Contract
from contracts.records import TopicOffsets
from signals.evaluation.new_events import find_offsets
from signals.evaluation.progress import ReadProgress
from signals.evaluation.recent import RecentEvents
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.detector import Detector, TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.kinds import detectors_of
from signals.rules.metric_threshold import MAX_OUTCOME_DELAY, MetricThresholdDetector
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.rules.requests import RequestThresholdDetector
from signals.signal import Signal
from signals.statistics.windows import SLOW_STEP, STEP
from signals.store import SignalStore
from sinks.committing.lineage import lineages, newest_manifests
from sinks.committing.manifest import Manifest
from sinks.storage import Storage
from unit_metrics.unit_values.observations import EventArrays

log = logging.getLogger(__name__)

_GRACE_PERIOD: Final = 3_000_000
"""How long windows wait for late events before they are evaluated, in µs."""

_OUTAGE_PATIENCE: Final = 8_000_000
"""How long a window with a suspected outage waits for slow partitions after it has ended, in µs."""

_INITIAL_LOOKBACK: Final = HOUR
"""How far back the first evaluation goes, in µs, if the lake already has data but rules were never evaluated on it."""

_MAX_AGE: Final = DAY
"""Workers skip sliding windows that are older than this, in µs. `evidence backtest` can still evaluate them."""

_MAX_EVENTS: Final = 250_000
"""The maximum events in memory per rule. A sample of this size still has thousands of units per window."""


def last_window_end(read_through: int) -> int:
    """Return the end of the last sliding window that can be evaluated once all events up to a time are read, in µs."""
    return (read_through - _GRACE_PERIOD) // STEP * STEP


class WindowEvaluator:
    """Evaluates the rules in each sliding window, once all partitions are read up to the end of that window."""

    def __init__(  # noqa: PLR0913 - what it depends on, one argument each
        self,
        storage: Storage,
        signals: SignalStore,
        *,
        topics: Callable[[], Mapping[str, TopicOffsets]],
        clock: Callable[[], int],
        out_of_orderness: int,
        is_backfill: bool = False,
        relay_backlog: Callable[[], int] = lambda: 0,
    ) -> None:
        """`topics` returns the offsets of the three event topics, and `clock` returns the wall-clock time in µs.

        A backfill does not evaluate the time after its last event, which would look like missing telemetry. That time
        is left to the next worker. `relay_backlog` returns how many records are overdue in the sources of the relay.
        """
        self._storage = storage
        self._signals = signals
        self._topics = topics
        self._clock = clock
        self._out_of_orderness = out_of_orderness
        self._is_backfill = is_backfill
        self._relay_backlog = relay_backlog
        self._progress = ReadProgress(out_of_orderness)
        self._recent = RecentEvents(storage, _MAX_EVENTS)
        self._manifests = list[Manifest]()
        self.read_through: int | None = None
        """The event time up to which all partitions were read at the last evaluation, in µs."""
        self.evaluated: dict[str, int] = {}
        """By flag: the event time up to which its window rules were evaluated, in µs."""
        if signals.evaluated_through() is None and not lineages(storage):
            signals.mark_evaluated(0)  # a new lake is evaluated from its first event on

    def record_offsets(self) -> None:
        """Note the topics' end offsets. A checkpoint that includes them shows that its partition is read up to now."""
        self._progress.record_offsets(self._clock(), self._topics())

    def evaluate(self, contracts: Sequence[Contract], awaited_window: int = 0) -> Iterator[Signal]:
        """Evaluate the rules of these flags; yield the signals that this call raises or ends.

        `awaited_window` is the end of a window with a suspected outage, in µs. Until all partitions are read that far,
        this only looks for that outage.

        Raises KafkaUnavailable, StorageUnavailable, or FileNotFoundError if a close has deleted what it was reading;
        call it again later.
        """
        now = self._clock()
        detectors = [detector for contract in contracts for detector in detectors_of(contract)]
        self.record_offsets()
        self._manifests = newest_manifests(self._storage)
        manifests = {manifest.partition: manifest for manifest in self._manifests}
        self._signals.all()  # refresh the cache, since other workers may have raised or ended signals
        for detector in detectors:
            if isinstance(detector, MissingTelemetryDetector):
                waiting = self._progress.stalled_partitions(manifests, now - detector.rule.for_)
                if waiting and self._signals.add(signal := detector.stalled_pipeline_signal(waiting, now)):
                    yield signal

        until = self._last_complete_window(manifests)
        evaluated_through = self._signals.evaluated_through()
        since = (until or now) - _INITIAL_LOOKBACK if evaluated_through is None else evaluated_through
        since = max(since, now - _MAX_AGE)
        if until is None or until < awaited_window:
            if awaited_window and now >= awaited_window + _OUTAGE_PATIENCE:
                yield from self._raise_outages(detectors, awaited_window, since)
            return
        yield from self._end_abandoned(detectors, until)

        failed_flags = yield from self._evaluate_windows(detectors, since, until)
        self.read_through = until
        self.evaluated |= {contract.flag_key: until for contract in contracts if contract.flag_key not in failed_flags}
        # Progress is saved rounded down. Sliding windows after that time are evaluated again, with any late events.
        if evaluated_through is None or until >= evaluated_through + SLOW_STEP:
            self._signals.mark_evaluated(until // SLOW_STEP * SLOW_STEP)

    def _raise_outages(self, detectors: Sequence[Detector[Any]], window: int, since: int) -> Iterator[Signal]:
        """Evaluate the failure and fallback rules early, in a sliding window that some partitions have not reached.

        The partitions that have reached the window are a random sample of the units. That is enough to raise a signal,
        but a signal is never ended on this partial data.
        """
        for detector, observations in self._read_recent(detectors, since).items():
            if isinstance(detector, RequestThresholdDetector):
                changes = self._find_changes(detector, observations, window - STEP, window)
                yield from (signal for signal in changes if signal.ended is None and self._signals.record(signal))

    def _read_recent(self, detectors: Sequence[Detector[Any]], since: int) -> Mapping[Detector[Any], EventArrays]:
        window_rules = [detector for detector in detectors if not isinstance(detector, ControlComparisonDetector)]
        return self._recent.read(self._manifests, window_rules, since - MAX_OUTCOME_DELAY)

    def _last_complete_window(self, manifests: Mapping[int, Manifest]) -> int | None:
        through = self._progress.read_through(manifests)
        if through is not None and self._is_backfill:
            watermarks = [manifest.watermark for manifest in manifests.values() if manifest.watermark is not None]
            through = min(through, max(watermarks) + self._out_of_orderness) if watermarks else None
        return None if through is None else last_window_end(through)

    def _evaluate_windows(
        self, detectors: Sequence[Detector[Any]], since: int, until: int
    ) -> Generator[Signal, None, set[str]]:
        """Yield the signals that begin or end. A bug in one rule does not stop the others; return such rules' flags."""
        failed_flags: set[str] = set()
        if since >= until:
            return failed_flags

        for detector, observations in self._read_recent(detectors, since).items():
            delay = detector.lateness(observations, until) if isinstance(detector, MetricThresholdDetector) else 0
            try:
                yield from filter(
                    self._signals.record, self._find_changes(detector, observations, since - delay, until - delay)
                )
            except (EvidenceError, FileNotFoundError):
                raise
            except Exception:
                log.exception("cannot evaluate the rule %s of %s", detector.name, detector.contract.flag_key)
                failed_flags.add(detector.contract.flag_key)
        return failed_flags

    def _find_changes(
        self, detector: Detector[Any], observations: EventArrays, since: int, until: int
    ) -> Iterator[Signal]:
        latest_signals = self._signals.newest(detector.contract.flag_key, detector.name)
        if not (observations.time < until).any() and all(
            signal.ended is not None for signal in latest_signals.values()
        ):
            return  # nothing can begin or end
        for signal in find_signal_changes(
            detector, observations, TimeRange(since, until, one_in=self._recent.one_in(detector)), latest_signals
        ):
            yield self._add_evidence(detector, signal) if signal.ended is None else signal

    def _add_evidence(self, detector: Detector[Any], signal: Signal) -> Signal:
        if isinstance(detector, MissingTelemetryDetector):
            signal = detector.with_relay_backlog(signal, self._relay_backlog())
        return signal.with_evidence(offsets=find_offsets(self._storage, self._manifests, signal, detector.reads))

    def _end_abandoned(self, detectors: Sequence[Detector[Any]], until: int) -> Iterator[Signal]:
        """End the signals whose rule or variation is no longer in a flag file."""
        scopes = {
            detector.scope(variation)[:3]
            for detector in detectors
            for variation in (None, *detector.contract.variations)
        }
        for signal in self._signals.all():
            if signal.ended is None and signal.time < until and signal.scope[:3] not in scopes:
                ended = signal.model_copy(update={"ended": until})
                if self._signals.end(ended):
                    yield ended
