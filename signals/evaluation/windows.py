"""Evaluates the rules with a sliding window on the events of all workers in the lake, and raises and ends signals.

The worker that owns partition 0 evaluates the rules. A second evaluation, by another worker or after a crash, is
harmless: the result depends only on the events, and a signal is created only once.

An evaluation has two parts, which may run in different threads. `watch_newest` finds out how far the lake is complete,
and looks for outages in the newest minutes. `evaluate_windows` evaluates all rules, for which it may first have to read
hours of events. It reads those in steps, so a flag that is still loading its history delays no other flag.

Rules need only the events. A rule that fails, or a file of signals or baselines that the lake refuses, stops no rule.
"""

import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from contracts.durations import DAY, HOUR, MINUTE, Duration, Instant
from contracts.flags import Contract
from contracts.records import TopicOffsets
from contracts.times import to_datetime
from signals.evaluation.baselines import BaselineKeeper
from signals.evaluation.closures import ClosureKeeper
from signals.evaluation.new_events import find_offsets
from signals.evaluation.progress import ReadProgress
from signals.evaluation.recent import HISTORY_STEP_ROWS, RecentEvents
from signals.evaluation.unit_lookups import UnitLookups
from signals.failures import Failures
from signals.route_baselines import RouteBaselines, with_accepted_changes
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.detector import Detector, OutageDetector, TimeRange
from signals.rules.episodes import find_signal_changes
from signals.rules.excluded_customers import watchers_of_exclusions
from signals.rules.gross_harm import GrossHarmDetector
from signals.rules.kinds import detectors_of
from signals.rules.metric_threshold import MAX_OUTCOME_DELAY, MetricThresholdDetector
from signals.rules.missing_telemetry import MissingTelemetryDetector
from signals.signal import Signal, SignalScope
from signals.statistics.windows import SLOW_STEP, STEP
from signals.statistics.young_failures import answer_time
from signals.store import SignalStore
from signals.unit_values.findings import FindingArrays
from signals.unit_values.observations import EventArrays, Observations
from sinks.committing.lineage import lineages, newest_manifests
from sinks.committing.manifest import Manifest
from sinks.maintenance.future_times import is_future
from sinks.responder_presence import leading_presence, read_presences
from sinks.storage import Storage
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.call_events import CallEvents

log = logging.getLogger(__name__)

_GRACE_PERIOD: Final[Duration] = 3_000_000
"""How long windows wait for late events before they are evaluated."""

_OUTAGE_PATIENCE: Final[Duration] = 8_000_000
"""How long a window with a suspected outage waits for slow partitions after it has ended."""

_INITIAL_LOOKBACK: Final[Duration] = HOUR
"""How far back the first evaluation goes, if the lake already has data but rules were never evaluated on it."""

_MAX_AGE: Final = DAY
"""Workers skip sliding windows that are older than this, in µs. `evidence backtest` can still evaluate them."""

_MAX_RETRY_AGE: Final = 15 * MINUTE
"""The sliding windows in which a rule has failed are evaluated again for this long, in µs."""

_MAX_EVENTS: Final = 250_000
"""The maximum events in memory per rule. A sample of this size still has thousands of units per window."""

_NEWEST: Final = 6 * MINUTE
_MAX_NEWEST_EVENTS: Final = 50_000
"""How much `watch_newest` reads, and how much of that it keeps per rule."""

_BACKLOG_LAG: Final = 3 * MINUTE
_BACKLOG_PATIENCE: Final = 5 * MINUTE
"""Workers that are over three minutes behind get five minutes to catch up, before rules are evaluated all the same.

Otherwise harm in a backlog would cause a rollback before the worker has read that it is over.
"""

_SAVE_PROGRESS: Final = "save how far rollback signals are complete"


class _CompleteLake(NamedTuple):
    """The newest manifests, and the end of the last sliding window whose events are all in them."""

    manifests: Sequence[Manifest]
    until: Instant
    lag: Duration
    """How far the workers were behind the clock."""


def last_window_end(read_through: Instant) -> Instant:
    """Return the end of the last sliding window that can be evaluated once all events up to a time are read."""
    return (read_through - _GRACE_PERIOD) // STEP * STEP


class WindowEvaluator:
    """Evaluates the rules in each sliding window, once all partitions are read up to the end of that window."""

    def __init__(  # noqa: PLR0913 - what it depends on, one argument each
        self,
        storage: Storage,
        signals: SignalStore,
        *,
        topics: Callable[[], Mapping[str, TopicOffsets]],
        clock: Callable[[], Instant],
        out_of_orderness: Duration,
        is_backfill: bool = False,
        relay_backlog: Callable[[], int] = lambda: 0,
    ) -> None:
        """`topics` returns the offsets of the three event topics, and `clock` returns the wall-clock time.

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
        self._newest = RecentEvents(storage, _MAX_NEWEST_EVENTS, _NEWEST)
        self._lookups = UnitLookups(storage)
        self._baselines = BaselineKeeper(storage)
        self._closures = ClosureKeeper(storage)
        self._unsampled = frozenset[Detector[Any]]()
        """The rules of which `evaluate_windows` has all events in memory."""
        self._slow = frozenset[Detector[Any]]()
        """The rules whose requests take so long that the newest minutes have few answers, but all quick failures."""
        self._last_outage_check: tuple[int, Sequence[Detector[Any]]] | None = None
        """The last complete sliding window in which `watch_newest` has looked for outages, and with which rules."""
        self._lake: _CompleteLake | None = None
        self._behind_since: Instant | None = None
        self.read_through: Instant | None = None
        """The event time up to which all partitions were read at the last evaluation."""
        self.evaluated: dict[str, Instant] = {}
        """By flag: the event time up to which all its rules were evaluated, except comparisons with control."""
        self.loading: Mapping[str, Instant] = {}
        """By flag whose history is loading: how far the lake was watched for outages at the last step of loading."""
        self.problems: Mapping[str, str] = {}
        """By flag: the cause and the fix, if one of these rules has failed in the last evaluation."""
        self._failures = Failures()
        self._resume_at: Instant | None = None
        """Where this worker's next evaluation begins. The lake has that time too, unless it refuses it."""
        with self._failures.attempt(_SAVE_PROGRESS):
            if signals.evaluated_through() is None and not lineages(storage):
                self._resume_at = 0  # a new lake is evaluated from its first event on
                signals.mark_evaluated(0)

    def record_offsets(self) -> None:
        """Note the topics' end offsets. A checkpoint that includes them shows that its partition is read up to now."""
        self._progress.record_offsets(self._clock(), self._topics())

    @property
    def complete_through(self) -> Instant:
        """The end of the last sliding window that `evaluate_windows` can evaluate; 0 if there is none yet."""
        return self._lake.until if self._lake else 0

    def evaluate(self, contracts: Sequence[Contract], awaited_window: Instant = 0) -> Iterator[Signal]:
        """Run both parts of an evaluation, without waiting for a backlog; yield the signals that are raised or end.

        Raises KafkaUnavailable, StorageUnavailable, or FileNotFoundError if a close has deleted what it was reading;
        call it again later. So do both parts.
        """
        manifests = yield from self._check_progress(contracts)
        yield from self.evaluate_windows(contracts, is_patient=False)
        yield from self._raise_outages(contracts, manifests, awaited_window)

    def watch_newest(self, contracts: Sequence[Contract], awaited_window: Instant = 0) -> Iterator[Signal]:
        """Note how far the lake is complete, and yield the signals of outages that go on.

        `awaited_window` is the end of a window with a suspected outage. It waits only briefly for partitions.
        """
        manifests = yield from self._check_progress(contracts)
        yield from self._raise_outages(contracts, manifests, awaited_window)

    def evaluate_windows(self, contracts: Sequence[Contract], *, is_patient: bool = True) -> Iterator[Signal]:
        """Evaluate all rules up to `complete_through`; yield the signals that are raised or end.

        If it is patient, it waits for a backlog, and loads only one step of history. Call it again while `loading`.
        """
        lake = self._lake
        if lake is None or (is_patient and self._is_catching_up(lake)):
            self.loading = {}
            return
        until = lake.until
        detectors = _detectors_of(contracts)
        resume_times = [time for time in (self._signals.known_evaluated_through(), self._resume_at) if time is not None]
        since = max(
            (time for time in resume_times if not is_future(time, self._clock())), default=until - _INITIAL_LOOKBACK
        )
        yield from self._end_abandoned(detectors, until)

        window_rules = [detector for detector in detectors if not isinstance(detector, ControlComparisonDetector)]
        history_rows = HISTORY_STEP_ROWS if is_patient else NEVER
        yield from self._evaluate_rules(window_rules, lake, max(since, self._clock() - _MAX_AGE), history_rows)
        self.read_through = until
        has_failed = self._note_progress(contracts, window_rules, until)

        # Progress is saved rounded down. Sliding windows after that time are evaluated again, with any late events.
        complete_through = until - _MAX_RETRY_AGE if has_failed else until
        self._resume_at = since if self.loading else max(since, complete_through // SLOW_STEP * SLOW_STEP)
        is_saved = self._signals.known_evaluated_through() == self._resume_at
        if not is_saved and not self._signals.unsaved():  # else the next worker must find these signals again
            with self._failures.attempt(_SAVE_PROGRESS):
                self._signals.mark_evaluated(self._resume_at)

    def _note_progress(self, contracts: Sequence[Contract], detectors: Sequence[Detector[Any]], until: Instant) -> bool:
        """Advance `evaluated` for each flag whose rules have all succeeded. Return whether any rule has failed."""
        flags = [contract.flag_key for contract in contracts]
        loading = self._recent.loading
        failures = {}
        for detector in detectors:
            problem = self._failures.problem(f"evaluate {detector.full_name}")
            if detector in loading:  # only the search for outages guards the flag meanwhile
                problem = problem or self._failures.problem(f"look for outages with {detector.full_name}")
            if problem:
                failures[detector.contract.flag_key] = problem

        loading_flags = {detector.contract.flag_key for detector in loading}
        for flag in sorted(loading_flags - self.loading.keys()):
            log.info("the rules of %s are loading its history; outages are signalled meanwhile", flag)
        for flag in sorted(self.loading.keys() - loading_flags):
            log.info("the rules of %s have loaded its history", flag)
        self.loading = dict.fromkeys(loading_flags, until)
        self.evaluated |= {flag: until for flag in flags if flag not in failures and flag not in self.loading}
        self.problems = {flag: failures.get(flag) or self._baselines.problem(flag) for flag in flags}
        return bool(failures)

    def _check_progress(self, contracts: Sequence[Contract]) -> Generator[Signal, None, list[Manifest]]:
        """Note how far the lake is complete, and return its manifests. Yield a signal if the pipeline has stopped."""
        now = self._clock()
        self.record_offsets()
        manifests = newest_manifests(self._storage)
        by_partition = {manifest.partition: manifest for manifest in manifests}
        with self._failures.attempt("read rollback signals"):
            self._signals.all()  # refresh the cache, since other workers may have raised or ended signals
        for detector in _detectors_of(contracts):
            if isinstance(detector, MissingTelemetryDetector):
                waiting = self._progress.stalled_partitions(by_partition, now - detector.rule.for_)
                if waiting and self._signals.record(signal := detector.stalled_pipeline_signal(waiting, now)):
                    yield signal
        with self._failures.attempt("read which variations the responder finds silent"):
            yield from filter(self._signals.record, self._find_silent_candidates(contracts, now))

        read_through = self._progress.read_through(by_partition)
        through = read_through
        if read_through is not None and self._is_backfill:
            watermarks = [manifest.watermark for manifest in manifests if manifest.watermark is not None]
            through = min(read_through, max(watermarks) + self._out_of_orderness) if watermarks else None
        lag = now - (read_through or 0)
        self._lake = None if through is None else _CompleteLake(manifests, last_window_end(through), lag)
        return manifests

    def _find_silent_candidates(self, contracts: Sequence[Contract], now: Instant) -> Iterator[Signal]:
        """Yield the changes of signals that follow from a running responder's findings, for rules that roll back."""
        rules = [rule for rule in _detectors_of(contracts) if isinstance(rule, MissingTelemetryDetector)]
        if self._is_backfill or not any(detector.rule.roll_back for detector in rules):
            return
        presence = leading_presence(read_presences(self._storage))
        if presence and presence.is_running(to_datetime(now)):
            for detector in rules:
                last_signals = self._signals.newest(detector.contract.flag_key, detector.name)
                yield from detector.follow_responder(presence.variations, last_signals.values(), now)

    def _is_catching_up(self, lake: _CompleteLake) -> bool:
        if lake.lag <= _BACKLOG_LAG:
            self._behind_since = None
        elif self._behind_since is None and lake.until != self.read_through:  # the wait begins when reading does
            self._behind_since = self._clock()
        return self._behind_since is not None and self._clock() - self._behind_since < _BACKLOG_PATIENCE

    def _raise_outages(
        self, contracts: Sequence[Contract], manifests: Sequence[Manifest], awaited_window: Instant
    ) -> Iterator[Signal]:
        """Look for outages in the newest window, where `evaluate_windows` would be late or sees only a sample.

        Some partitions may not have reached an awaited window. The others are a random sample of the units. That is
        enough to raise a signal, but a signal is never ended on such partial data.
        """
        now = self._clock()
        is_partial = self.complete_through < awaited_window <= now - _OUTAGE_PATIENCE
        window = awaited_window if is_partial else self.complete_through
        detectors = [
            detector
            for detector in _detectors_of(contracts)
            if isinstance(detector, OutageDetector)
            and (is_partial or detector not in self._unsampled)
            and detector not in self._slow
        ]
        if self._is_backfill or window < now - _BACKLOG_LAG:
            detectors = []
        if (window, detectors) == self._last_outage_check and not awaited_window:
            return  # the lake has not advanced

        for detector, observations in self._newest.read(manifests, detectors, window).items():
            one_in = self._newest.one_in(detector)
            time_range = TimeRange(window - STEP, window, one_in=one_in, known_since=window - _NEWEST)
            with self._failures.attempt(f"look for outages with {detector.full_name}"):
                self._newest.raise_error(detector)
                changes = self._find_changes(detector, observations, time_range, manifests)
                yield from (signal for signal in changes if signal.ended is None and self._signals.record(signal))
        self._last_outage_check = None if is_partial else (window, detectors)

    def _evaluate_rules(
        self, detectors: Sequence[Detector[Any]], lake: _CompleteLake, since: Instant, history_rows: int
    ) -> Iterator[Signal]:
        """Yield the signals that begin or end. An error in one rule does not stop the others."""
        manifests, until, _ = lake
        if since >= until:
            return
        events = self._recent.read(manifests, detectors, since - MAX_OUTCOME_DELAY, history_rows)
        self._lookups.keep_only(events)
        prompt = () if self._recent.loading else events  # a step of loading would delay the signal of an outage
        self._unsampled = frozenset(detector for detector in prompt if max(self._recent.one_in(detector)) == 1)
        self._slow = frozenset(
            detector
            for detector, calls in events.items()
            if isinstance(calls, CallEvents) and 2 * answer_time(calls) > _NEWEST
        )

        for detector, observations in events.items():
            with self._failures.attempt(f"evaluate {detector.full_name}"):
                self._recent.raise_error(detector)
                delay = detector.lateness(observations, until) if isinstance(detector, MetricThresholdDetector) else 0
                time_range = TimeRange(since, until, one_in=self._recent.one_in(detector)).earlier(delay)
                if isinstance(detector, GrossHarmDetector):
                    time_range = time_range._replace(baselines=self._baselines_of(detector, observations, time_range))
                elif isinstance(detector, MissingTelemetryDetector):
                    time_range = time_range._replace(closures=self._closures.update(detector, observations, time_range))
                changes = self._find_confirmed_changes(detector, observations, time_range, manifests)
                yield from filter(self._signals.record, changes)

    def _find_confirmed_changes(
        self, detector: Detector[Any], observations: EventArrays, time_range: TimeRange, manifests: Sequence[Manifest]
    ) -> list[Signal]:
        """Like `_find_changes`, with the events that the rule lacks in memory.

        A metric's originals are looked up only before a new signal, since some services give every outcome a version.
        """

        def find_changes() -> list[Signal]:
            return [
                *self._find_changes(detector, self._lookups.complete(detector, observations), time_range, manifests)
            ]

        if isinstance(observations, FindingArrays):
            self._lookups.find_exposures(detector, observations, manifests, time_range.until)
        changes = find_changes()

        may_be_corrections = isinstance(detector, MetricThresholdDetector) and not all(map(self._signals.has, changes))
        if may_be_corrections and self._lookups.find_originals(detector, observations, manifests):
            return find_changes()
        return changes

    def _baselines_of(self, detector: GrossHarmDetector, events: Observations, time_range: TimeRange) -> RouteBaselines:
        contract = detector.contract
        baselines = self._baselines.update(contract, events, time_range.since - detector.lookback, time_range.until)
        return with_accepted_changes(baselines, self._signals.accepted_changes(contract.flag_key))

    def _find_changes(
        self, detector: Detector[Any], observations: EventArrays, time_range: TimeRange, manifests: Sequence[Manifest]
    ) -> Iterator[Signal]:
        latest_signals = self._signals.newest(detector.contract.flag_key, detector.name)
        has_open_signal = any(signal.ended is None for signal in latest_signals.values())
        has_events = (observations.time < time_range.until).any()
        if not (has_open_signal or has_events or time_range.closures.exposures):
            return  # nothing can begin or end
        settled = detector.settle(observations, time_range)
        for signal in find_signal_changes(detector, settled, time_range, latest_signals):
            yield signal if self._signals.has(signal) else self._add_evidence(detector, signal, manifests)

    def _add_evidence(self, detector: Detector[Any], signal: Signal, manifests: Sequence[Manifest]) -> Signal:
        if isinstance(detector, MissingTelemetryDetector):
            signal = detector.with_relay_backlog(signal, self._relay_backlog())
        return signal.with_evidence(offsets=find_offsets(self._storage, manifests, signal, detector.reads))

    def _end_abandoned(self, detectors: Sequence[Detector[Any]], until: Instant) -> Iterator[Signal]:
        """End the signals whose rule, variation or exclusion is no longer in a flag file."""
        scopes = {
            detector.scope(variation) for detector in detectors for variation in (None, *detector.contract.variations)
        }
        for signal in self._signals.known():  # `_check_progress` has just read them
            segment = signal.segment if signal.is_about_excluded_users else None
            is_watched = SignalScope(signal.flag_key, signal.rule, signal.variation, segment) in scopes
            if signal.ended is None and signal.time < until and not is_watched and not signal.is_about_data:
                ended = signal.model_copy(update={"ended": until})
                if self._signals.record(ended):
                    yield ended


def _detectors_of(contracts: Sequence[Contract]) -> list[Detector[Any]]:
    rules = [detector for contract in contracts for detector in detectors_of(contract)]
    return [*rules, *(watcher for rule in rules for watcher in watchers_of_exclusions(rule))]
