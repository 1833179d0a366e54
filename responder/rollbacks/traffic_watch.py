"""Follows the exposures and heartbeats of the flags that are in use, or have a rollback."""

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from contracts.durations import Instant
from contracts.flags import Contract, ContractBook
from readout.decide.release.excess import UnitExposure
from responder.rollbacks.state import Rollback
from responder.traffic.rollbacks import ReportedRoute, RollbackEvidence, VariationTraffic, weigh_traffic
from responder.traffic.topics import RecentExposures, RecentHeartbeats, SeenExposure
from runtime.kafka.topic_reader import TopicReader
from runtime.settings import Settings

_INTERVAL: Final = 10_000_000
"""How often a sample of the exposures is read. After a rollback, all exposures are read, and in every call."""


class _Sample(NamedTuple):
    """The traffic of one flag up to a time."""

    read_at: Instant = 0
    units: Sequence[UnitExposure] = ()
    exposures: Mapping[str | None, VariationTraffic] = {}
    heartbeats: Mapping[ReportedRoute, int] = {}


class TrafficWatch:
    """One thread calls `update`, and any thread may ask. So an outage of Kafka delays no change of a flag."""

    def __init__(self, settings: Settings, reader: TopicReader) -> None:
        self._settings = settings
        self._reader = reader
        self._exposures: RecentExposures | None = None
        self._heartbeats = RecentHeartbeats(reader, settings.outcomes_topic)
        self._read_at = 0
        self._samples: Mapping[str, _Sample] = {}

    def update(
        self, book: ContractBook, flags: Collection[Contract], rollbacks: Sequence[Rollback], now: Instant
    ) -> list[SeenExposure] | None:
        """Read the latest exposures, and heartbeats while a rollback is being verified. Raises KafkaError.

        Returns the new exposures; None if no read is due.
        """
        experiment_keys = {
            rollback.flag_key: rollback.experiment_key for rollback in rollbacks if rollback.state.is_written
        }
        experiment_keys |= {file.flag_key: file.experiment_key for file in flags}
        if not experiment_keys:
            self._exposures = None
            self._heartbeats.pause()
            return []

        needs_all = any(rollback.needs_all_exposures(now) for rollback in rollbacks)
        if now - self._read_at < _INTERVAL and not needs_all:
            return None

        if any(rollback.is_verifying for rollback in rollbacks):
            self._heartbeats.update(now)
        else:
            self._heartbeats.pause()

        if self._exposures is None:
            self._exposures = RecentExposures(self._reader, self._settings)
        exposures = self._exposures
        new_exposures = exposures.update(book, now, may_skip=not needs_all)

        self._read_at = now
        self._samples = {
            flag_key: _Sample(
                read_at=now,
                units=exposures.units_of(flag_key),
                exposures=exposures.of(flag_key, experiment_key),
                heartbeats=self._heartbeats.of(flag_key, experiment_key),
            )
            for flag_key, experiment_key in experiment_keys.items()
        }
        return new_exposures

    def units_of(self, flag_key: str) -> Sequence[UnitExposure]:
        """Return the last exposure of each of a flag's latest units."""
        return self._samples.get(flag_key, _Sample()).units

    def weigh(self, rollback: Rollback, rollbacks: Sequence[Rollback], contract: Contract | None) -> RollbackEvidence:
        """Return the traffic of a rollback's flag. A variation is harmless only if none of `rollbacks` is about it."""
        sample = self._samples.get(rollback.flag_key, _Sample())
        variations = {*sample.exposures, *(contract.variations if contract else ())}
        harmless = set(variations)
        for other in rollbacks:
            if other.flag_key == rollback.flag_key:
                harmless -= _harmful_variations(other, variations, contract)

        harmful = _harmful_variations(rollback, variations, contract)
        evidence = weigh_traffic(sample.exposures, sample.heartbeats, contract, harmful=harmful, harmless=harmless)
        return evidence._replace(read_at=sample.read_at)


def _harmful_variations(rollback: Rollback, variations: set[str | None], contract: Contract | None) -> set[str | None]:
    """Return the variations whose exposures must stop. The target is served after a rollback, so it never counts."""
    if rollback.variation:
        return set() if rollback.variation == rollback.target else {rollback.variation}
    return variations - {rollback.target, contract.control if contract else None}
