"""Lists the experiments of a lake, and says whether their exported rows are still right. It reads no event."""

import hashlib
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Final, NamedTuple

import msgspec

from contracts.durations import Duration, Instant
from contracts.flags import Contract
from export.lake_state import LakeState
from export.specs import OVER_TIME, RESULTS, SEGMENTS, UNIT_METRICS, UNITS
from operations.readout_jobs.fingerprint import fingerprint_of, records_fingerprint
from operations.readout_jobs.freshness import MAX_AGE, ReadoutInputs, choose_refresh
from operations.readout_jobs.inputs import COST_PER_ROW
from readout.observe.metadata import FlagMetadata, MetadataReader
from sinks.formats.digests import digest_of
from sinks.snapshot import LakeListing, LakeSnapshot
from sinks.storage import open_storage
from sinks.time_selection import TimeSelection

_MAX_NAME_LENGTH: Final = 60
_TABLES: Final = [spec.definition for spec in (UNITS, UNIT_METRICS, SEGMENTS, OVER_TIME, RESULTS)]


class SeenWatermark(NamedTuple):
    """A partition's watermark at a comparison. Other flags' traffic moves it, which matters only when a window ends."""

    time: Instant
    next_window_end: Instant


class ExportedExperiment(msgspec.Struct, frozen=True, kw_only=True):
    """What an experiment's exported rows were computed from. The metadata of the table `results` stores it."""

    flag_key: str
    experiment_key: str
    digest: str
    inputs: ReadoutInputs
    """What the comparison has seen, with its cost."""
    days: TimeSelection | None
    """The files that an experiment with a successor depends on. None stands for all files of the flag."""
    is_running: bool
    """Whether its results also follow the clock."""
    watermarks: Sequence[SeenWatermark] = ()
    """One for each partition."""
    erasure: str
    """The last `evidence forget` that the rows are known to reflect."""
    complete_through: Instant | None
    is_removed: bool = False
    """Whether its rows of `results` say that the flag file was removed."""


@dataclass(frozen=True)
class Experiment:
    """An experiment, as the lake has it now."""

    key: str
    lake: str
    snapshot: LakeSnapshot
    """All files of its flag."""
    inputs: ReadoutInputs
    fingerprint: Mapping[str, Any]
    """All that a readout of the flag depends on."""
    is_removed: bool
    """Whether it is the flag's last experiment, and no worker has a flag file with it any more."""

    @property
    def flag_key(self) -> str:
        return self.snapshot.contracts[-1].flag_key

    @property
    def file_key(self) -> str:
        """The key of its files. Any flag key and experiment key give a name that all tools and file systems accept."""
        readable = re.sub(r"[^a-z0-9]+", "-", self.key.lower()).strip("-")[:_MAX_NAME_LENGTH]
        identity = msgspec.json.encode([self.flag_key, self.key])
        return f"{readable or 'test'}-{hashlib.sha256(identity).hexdigest()[:12]}"

    @property
    def is_newest(self) -> bool:
        return self.key == self.snapshot.contracts[-1].experiment_key

    def basis(self, days: TimeSelection | None) -> tuple[str, Sequence[Instant]]:
        """Return what its rows depend on, given `ExportedExperiment.days`: a digest, and the watermarks."""
        fingerprint = self._fingerprint_during(days)
        watermarks = fingerprint.pop("watermarks")
        return digest_of([_TABLES, fingerprint]), watermarks

    def _fingerprint_during(self, days: TimeSelection | None) -> dict[str, Any]:
        if days is None or self.is_newest:
            return dict(self.fingerprint)

        keys = _experiment_keys(self.snapshot.contracts)
        position = keys.index(self.key)
        neighbours = keys[max(position - 1, 0) : position + 2]  # they say when it began and ended
        contracts = [contract for contract in self.snapshot.contracts if contract.experiment_key in neighbours]
        records = records_fingerprint(self.lake, replace(self.snapshot.during(days), contracts=contracts))
        metadata = _metadata_before(self.fingerprint["metadata"], max(until for _, until in days.spans))
        return records | {"metadata": metadata}

    def is_current(self, exported: ExportedExperiment) -> bool:
        """Return whether a new comparison would give the exported rows."""
        digest, watermarks = self.basis(exported.days)
        is_restored = exported.is_removed and not self.is_removed
        if digest != exported.digest or len(watermarks) != len(exported.watermarks) or is_restored:
            return False

        moved = [(now, seen) for now, seen in zip(watermarks, exported.watermarks, strict=True) if now != seen.time]
        if not all(seen.time < now < seen.next_window_end for now, seen in moved):
            return False

        # Forecasts and waiting times follow the clock and the watermarks.
        has_forecasts = bool(moved) or (exported.is_running and not self.is_removed)
        return not has_forecasts or 0 <= self.inputs.at - exported.inputs.at < MAX_AGE

    def cost(self, exported: ExportedExperiment | None) -> Duration:
        """Return the CPU time of its last comparison, or else an estimate."""
        return exported.inputs.cost if exported else max(self.inputs.cost, self.snapshot.rows * COST_PER_ROW)

    def may_wait(self, exported: ExportedExperiment) -> bool:
        """Return whether its last comparison is as recent as the responder keeps those of the pages."""
        pages_are_newer = self.inputs.stored is not None and self.inputs.stored.at > exported.inputs.at
        if pages_are_newer or exported.is_removed != self.is_removed:
            return False
        return choose_refresh(None, replace(self.inputs, stored=exported.inputs), "store") == "refresh"


class ExperimentReader:
    """Lists the experiments of many flags. It reads what they share once, so its cost is linear in the flags."""

    def __init__(self, lake: str, state: LakeState) -> None:
        self._storage = open_storage(lake)
        self._lake = lake
        self._state = state
        self.listing = LakeListing(self._storage)

        self._record_offsets = defaultdict[str, set[object]](set)
        """The offsets of each flag's first and last records in each partition. They change with each new record."""
        for manifest in self.listing.manifests:
            for version, use in manifest.contracts.items():
                for topic, offsets in use.offsets.items():
                    position = manifest.generation, manifest.partition, version, topic, *offsets
                    self._record_offsets[use.flag_key].add(position)

    def of_flag(self, flag_key: str, inputs: ReadoutInputs) -> list[Experiment]:
        """Return the experiments of a flag, the oldest first."""
        lake = self._lake
        snapshot = self.listing.snapshot(flag_key)
        fingerprint = fingerprint_of(lake, snapshot, replace(inputs, stored=None), self._metadata.of_flag(flag_key))
        # Segments get new names when workers merge them, also for the traffic of other flags.
        fingerprint["segments"] = self._record_offsets[flag_key], self._state.erasure

        keys = _experiment_keys(snapshot.contracts)
        is_removed = flag_key in self._state.removed_flags or snapshot.contracts[-1].experiment_key is None
        return [Experiment(key, lake, snapshot, inputs, fingerprint, is_removed and key == keys[-1]) for key in keys]

    @cached_property
    def _metadata(self) -> MetadataReader:
        """Read on first use, so that a damaged file fails `of_flag`, and not the whole export."""
        return MetadataReader(self._storage)


def _metadata_before(metadata: FlagMetadata, until: Instant) -> list[object]:
    """Return the signals, reviews, import findings and relay losses that may concern the events before a time."""
    signals = [(signal, metadata.reviews.get(signal.id)) for signal in metadata.signals if signal.time < until]
    letters = metadata.relay.letters if metadata.relay else ()
    losses = []
    for letter in letters:
        hours = [event.hour or 0 for event in letter.lost]  # an event without a time may be of any time
        if any(hour < until for hour in hours):
            losses.append(letter)
    return [signals, metadata.imported, losses]


def _experiment_keys(versions: Sequence[Contract]) -> list[str]:
    """Return the keys of a flag's experiments, in the order of their newest versions."""
    newest_first = dict.fromkeys(version.experiment_key for version in reversed(versions) if version.experiment_key)
    return [*reversed(newest_first)]
