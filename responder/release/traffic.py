"""Follows the exposures of all releases, as the second witness of who gets a candidate. Times are µs."""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Final, NamedTuple

from contracts.durations import DAY, HOUR, MINUTE
from contracts.planned_flags import PlannedFlag
from contracts.release_steps import WRITE_TIME, Split, Step
from contracts.times import to_microseconds
from pipeline.runtime.kafka.topic_reader import TopicReader
from pipeline.runtime.settings import Settings
from responder.release.policy import ResponsePolicy
from responder.release.situation import TrafficReport
from responder.release.tracker import ReleaseTracker
from responder.traffic.rollbacks import RollbackEvidence, judge_rollback, weigh_traffic
from responder.traffic.shares import UnitExposure, find_excess, find_failing
from responder.traffic.topics import RecentExposures, RecentHeartbeats

_INTERVAL: Final = 10_000_000
"""How often a sample of the exposures is read. After a stop, all exposures are read, and in every call."""

_CLOSE_WATCH: Final = 30 * MINUTE
"""For how long after a stop that applies."""


class _Sample(NamedTuple):
    """The traffic of one flag up to a time."""

    read_at: int
    units: Sequence[UnitExposure]
    evidence: RollbackEvidence


class _Baseline(NamedTuple):
    """What a flag was last known to allow and to serve, and from when its exposures must reflect that."""

    allowed: Split
    served: Split
    since: int


class ReleaseTraffic:
    """One thread calls `update`, and another calls `report`. So an outage of Kafka delays no stop."""

    def __init__(
        self, settings: Settings, policy: ResponsePolicy, reader: TopicReader, tracker: ReleaseTracker
    ) -> None:
        self._policy = policy
        self._tracker = tracker
        self._exposures = RecentExposures(reader, settings)
        self._heartbeats = RecentHeartbeats(reader, settings.outcomes_topic)
        self._read_at = 0
        self._samples: Mapping[str, _Sample] = {}
        self._baselines: dict[str, _Baseline] = {}

    def update(self, now: int) -> None:
        """Read the latest exposures, and heartbeats while a stop is not verified. Raises KafkaError."""
        flags = self._tracker.flags()
        stops = [*filter(None, (flag.history.open_stop for flag in flags))]
        has_new_stop = any(now - _time_of(stop) < _CLOSE_WATCH for stop in stops)
        if not flags or (now - self._read_at < _INTERVAL and not has_new_stop):
            return

        self._exposures.update(self._tracker.book, now, may_skip=not has_new_stop)
        if stops:
            self._heartbeats.update(now)
        else:
            self._heartbeats.pause()
        self._read_at = now
        self._samples = {flag.file.flag_key: self._sample(flag, now) for flag in flags}

    def report(self, flag: PlannedFlag, served: Split | None, now: int) -> TrafficReport:
        """Return what the traffic says about a release. `served` is the split that the flag service reports."""
        history = flag.history
        since = self._update_baseline(flag, served, now).since
        sample = self._samples.get(flag.file.flag_key)
        failing = _failing_since_stop(flag, sample.units if sample else (), now)
        stop = history.enforced_stop
        if stop is None:
            units = [unit for unit in sample.units if unit.began_at >= since] if sample else []
            return TrafficReport(find_excess(units, flag.candidate, history.allowed, now), failing=failing)

        evidence = sample.evidence if sample else RollbackEvidence([], 0, 0, 0)
        read_at = sample.read_at if sample else 0
        verdict = judge_rollback(evidence, _time_of(stop), self._policy.verification, read_at=read_at, now=now)
        settled_at = _time_of(stop) + WRITE_TIME // timedelta(microseconds=1)
        return TrafficReport(
            failing=failing,
            stop_verdict=verdict,
            outlasts_stop=evidence.harmful_began_at > max(settled_at, now - MINUTE),
        )

    def _sample(self, flag: PlannedFlag, now: int) -> _Sample:
        file = flag.file
        stop = flag.history.open_stop
        candidate = stop.terms.candidate if stop and stop.terms else flag.candidate
        exposures = self._exposures.of(file.flag_key, file.experiment_key)
        heartbeats = self._heartbeats.of(file.flag_key, file.experiment_key)
        harmless = {*file.variations} - {candidate}
        evidence = weigh_traffic(exposures, heartbeats, file, harmful={candidate}, harmless=harmless)
        return _Sample(now, self._exposures.units_of(file.flag_key), evidence)

    def _update_baseline(self, flag: PlannedFlag, served: Split | None, now: int) -> _Baseline:
        """Return the flag's baseline. After a reduction, units count only once services have had time to follow."""
        history = flag.history
        before = self._baselines.get(flag.file.flag_key)
        if before is None:  # the responder has just started, perhaps just after a reduction
            reductions = [_time_of(step) + self._policy.grace for step in history.taken if not step.stage]
            before = _Baseline(history.allowed, Split(), max([now, *reductions]))

        served = served or before.served
        is_reduced = before.allowed.exceeds(history.allowed) or before.served.exceeds(served)
        since = max(before.since, now) if history.open_stop else before.since
        baseline = _Baseline(history.allowed, served, now + self._policy.grace if is_reduced else since)
        self._baselines[flag.file.flag_key] = baseline
        return baseline


def _failing_since_stop(flag: PlannedFlag, units: Sequence[UnitExposure], now: int) -> list[str]:
    stop = flag.history.last_taken
    if stop is None or stop.kind != "stop" or stop.candidate != flag.candidate or now - _time_of(stop) > DAY:
        return []
    since = max(_time_of(stop), now - HOUR)
    return find_failing(unit for unit in units if unit.began_at >= since and unit.variation != flag.candidate)


def _time_of(step: Step) -> int:
    return to_microseconds(step.settled_at or step.approved_at)
