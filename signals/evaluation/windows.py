"""Judges window rules on the events that all workers have written to the lake: raises signals, and ends them.

One worker does it, the owner of partition 0, but several may: the result depends only on the events. A window is judged
once all partitions are read up to its end, and a signal is created once. So the death of a worker changes nothing.
"""

import logging
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from contracts.durations import DAY, HOUR
from contracts.errors import EvidenceError
from contracts.flags import Contract
from contracts.records import TopicOffsets
from signals.evaluation.new_events import find_offsets
from signals.evaluation.recent import RecentEvents
from signals.rules.against_control import AgainstControl
from signals.rules.detector import Detector, TimeRange
from signals.rules.kinds import detectors_of
from signals.rules.metric_threshold import LATEST, MetricThreshold
from signals.rules.missing_telemetry import MissingTelemetry
from signals.signal import Signal
from signals.statistics.spans import SLOW_STEP
from signals.statistics.windows import STEP
from signals.store import SignalStore
from sinks.committing.lineage import lineages, newest_manifests
from sinks.committing.manifest import Manifest
from sinks.storage import Storage
from sinks.unit_values.observations import Observations

log = logging.getLogger(__name__)

_SLACK: Final = 10_000_000
"""How long windows wait for late events before they are judged, in µs."""

_FIRST: Final = HOUR
"""How far back windows are judged on a lake that is older than its rules, in µs."""

_LONGEST: Final = DAY
"""The age up to which windows are judged, in µs; `evidence backtest` judges older ones."""

_MAX_EVENTS: Final = 250_000
"""Of a rule. That is still thousands of units per window."""

_KEPT: Final = 200
"""The number of answers of the brokers that are stored; one every 20 s, they cover an hour."""


class Evaluator:
    """Judges all windows that have ended, once all partitions are read up to their end."""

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
        """Judge nothing yet.

        `topics` returns the state of the three topics, and `clock` wall-clock µs; `out_of_orderness` is the setting. In
        a backfill, the end of the topics is not missing telemetry: windows after the newest event are left to the next
        worker. `relay_backlog` returns how many records are overdue in the sources of the relay.
        """
        self._storage = storage
        self._signals = signals
        self._topics = topics
        self._clock = clock
        self._out_of_orderness = out_of_orderness
        self._is_backfill = is_backfill
        self._relay_backlog = relay_backlog
        self._progress = Progress(out_of_orderness)
        self._recent = RecentEvents(storage, _MAX_EVENTS)
        self._manifests = list[Manifest]()
        self.read_through: int | None = None
        """The event time up to which all partitions were read at the last evaluation, in µs."""
        self.evaluated: dict[str, int] = {}
        """By flag: the event time up to which its window rules were evaluated, in µs."""
        if signals.judged() is None and not lineages(storage):
            signals.judge(0)  # a new lake is judged from its first event on

    def evaluate(self, contracts: Sequence[Contract]) -> Iterator[Signal]:
        """Judge the rules of these flags; yield the signals that this call raises or ends.

        Raises KafkaUnavailable, StorageUnavailable, or FileNotFoundError if a close has deleted what it was reading;
        call it again later.
        """
        now = self._clock()
        detectors = [detector for contract in contracts for detector in detectors_of(contract)]
        self._progress.look(now, self._topics())
        self._manifests = newest_manifests(self._storage)
        manifests = {manifest.partition: manifest for manifest in self._manifests}
        self._signals.all()  # other workers may have raised or ended some
        for detector in detectors:
            if isinstance(detector, MissingTelemetry):
                waiting = self._progress.stopped(manifests, now - detector.rule.for_)
                if waiting and self._signals.add(signal := detector.stopped(waiting, now)):
                    yield signal
        through = self._progress.through(manifests)
        if through is None:
            return
        if self._is_backfill:
            watermarks = [manifest.watermark for manifest in manifests.values() if manifest.watermark is not None]
            if not watermarks:
                return
            through = min(through, max(watermarks) + self._out_of_orderness)
        until = (through - _SLACK) // STEP * STEP
        yield from self._abandoned(detectors, until)
        judged = self._signals.judged()
        since = max(until - _FIRST if judged is None else judged, now - _LONGEST)
        window_rules = [detector for detector in detectors if not isinstance(detector, AgainstControl)]
        failed: set[str] = set()
        if since < until:
            yield from self._judge_windows(window_rules, since, until, failed)
        self.read_through = until
        self.evaluated |= {contract.flag_key: until for contract in contracts if contract.flag_key not in failed}
        if judged is None or until >= judged + SLOW_STEP:  # windows after it are judged again, with late events
            self._signals.judge(until // SLOW_STEP * SLOW_STEP)

    def _judge_windows(
        self, detectors: Sequence[Detector[Any]], since: int, until: int, failed: set[str]
    ) -> Iterator[Signal]:
        """Yield the changes in the windows that end after `since` and not after `until`.

        A bug in one rule does not stop the others; its flag is added to `failed`.
        """
        events = self._recent.read(self._manifests, detectors, since - LATEST)
        for detector, seen in events.items():
            late = detector.lateness(seen, until) if isinstance(detector, MetricThreshold) else 0
            try:
                yield from self._changes(detector, seen, since - late, until - late)
            except (EvidenceError, FileNotFoundError):
                raise
            except Exception:
                log.exception("the rule %s of %s cannot be evaluated", detector.name, detector.contract.flag_key)
                failed.add(detector.contract.flag_key)

    def _changes(self, detector: Detector[Any], seen: Observations, since: int, until: int) -> Iterator[Signal]:
        """Raise the signals of a rule, with their evidence, and end them; yield what no other worker has done."""
        flag_key = detector.contract.flag_key
        known = self._signals.newest(flag_key, detector.name)
        if not (seen.time < until).any() and all(signal.ended is not None for signal in known.values()):
            return  # nothing can begin or end
        stretch = TimeRange(since, until, one_in=self._recent.one_in(detector))
        for signal in detector.episodes(seen, stretch, known):
            if signal.ended is not None:
                if self._signals.end(signal):
                    yield signal
                continue
            offsets = find_offsets(self._storage, self._manifests, signal, detector.reads)
            full = signal.model_copy(update={"evidence": signal.evidence.model_copy(update={"offsets": offsets})})
            if isinstance(detector, MissingTelemetry):
                full = detector.with_relay_backlog(full, self._relay_backlog())
            if self._signals.add(full):
                yield full

    def _abandoned(self, detectors: Sequence[Detector[Any]], until: int) -> Iterator[Signal]:
        """End the signals whose rule or variation is no longer in a flag file."""
        scopes = {each.scope(variation)[:3] for each in detectors for variation in (None, *each.contract.variations)}
        for signal in self._signals.all():
            if signal.ended is None and signal.time < until and signal.scope[:3] not in scopes:
                ended = signal.model_copy(update={"ended": until})
                if self._signals.end(ended):
                    yield ended


class Progress:
    """Compares the checkpoints in the lake with where the topics ended.

    A partition is read up to the last look whose offsets are all in the lake, or else up to its newest events. So a
    quiet partition does not delay the others, but one that no worker reads does. All times are µs.
    """

    def __init__(self, out_of_orderness: int) -> None:
        """`out_of_orderness` is by how much the watermark of a manifest is before its newest event."""
        self._out_of_orderness = out_of_orderness
        self._looks = deque[tuple[int, Mapping[str, TopicOffsets]]](maxlen=_KEPT)
        """When the topics were looked at, and their state, the newest first."""

    def look(self, at: int, topics: Mapping[str, TopicOffsets]) -> None:
        """Store the state of the topics at a time."""
        self._looks.appendleft((at, topics))

    def through(self, manifests: Mapping[int, Manifest]) -> int | None:
        """Return the time up to which all partitions are read; None if one has not begun.

        Only the newest manifest of each partition counts; one without any has no checkpoint yet.
        """
        found = []
        for number in self._partitions():
            manifest = manifests.get(number)
            read = [next((at for at, topics in self._looks if not _unread(topics, number, manifest)), 0)]
            if manifest is not None and manifest.watermark is not None:
                read.append(min(manifest.watermark + self._out_of_orderness, self._looks[0][0]))
            found.append(max(read))
        return min(found, default=0) or None

    def stopped(self, manifests: Mapping[int, Manifest], since: int) -> Mapping[int, int]:
        """Return how many records wait in each partition that has had some and no checkpoint since a time."""
        topics = next((topics for at, topics in self._looks if at <= since), None)
        if topics is None:
            return {}
        waiting = {}
        for number in self._partitions():
            manifest = manifests.get(number)
            unread = _unread(topics, number, manifest)
            if unread and (manifest is None or manifest.committed_at < since):
                waiting[number] = unread
        return waiting

    def _partitions(self) -> Sequence[int]:
        return range(max(topic.partitions for topic in self._looks[0][1].values())) if self._looks else ()


def _unread(topics: Mapping[str, TopicOffsets], number: int, manifest: Manifest | None) -> int:
    """Return how many records of a partition were not in the lake."""
    read = {topic.name: topic.next_offset for topic in manifest.topics.values()} if manifest else {}
    return sum(
        max(topic.end[number] - max(topic.first[number], read.get(name, 0)), 0) for name, topic in topics.items()
    )
