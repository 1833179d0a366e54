"""Caches each rule's recent observations in memory, so that an evaluation reads only new events."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil, log
from typing import Any, Final

import numpy as np
import pyarrow as pa

from contracts.durations import Duration, Instant
from signals.evaluation.new_events import SEGMENTS_SOURCE, UNIT_EVENTS_SOURCE, EventFilter, NewEvents, ReadPosition
from signals.evaluation.stored_texts import with_stored_texts
from signals.rules.detector import Detector, OutageDetector, columns_of_all
from signals.unit_values.observations import EventArrays, concatenate
from sinks.allocator import releasing_memory
from sinks.committing.contract_store import ContractStore
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers
from sinks.storage import Storage
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.event_rows import ANY_VARIATION, UNIT_HASH_COUNT, truncate_unit_hashes

MAX_EVENTS: Final = 1_000_000
"""The maximum events per rule that compares with control. More would cost CPU time and add little statistical power."""

_MAX_TOTAL: Final = 5_000_000
"""The limit for all rules together. Each event takes 70 bytes, or about 120 in a rule on requests."""

HISTORY_STEP_ROWS: Final = 1_000_000
"""A worker loads about this much of the rules' history between two evaluations, which takes a few seconds."""

_LOW_BITS: Final = 12
"""The low bits of a unit's hash, which sampling ignores because they may depend on the partition."""


@dataclass(slots=True)
class _RuleBuffer:
    """The events of one rule."""

    factors: Integers
    """The sampling factor of each variation, a power of two."""
    parts: list[EventArrays]
    partitions: int
    """See `_is_sampled`."""

    @classmethod
    def empty(cls, detector: Detector[Any], partitions: int) -> _RuleBuffer:
        return cls(np.ones(len(detector.contract.variations), int), [detector.observe_nothing()], partitions)

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    @property
    def one_in(self) -> int:
        """The sampling factor of the busiest variation."""
        return int(self.factors.max())

    def sizes(self) -> Integers:
        """Return the number of events of each variation. Events without a flag count for the least sampled ones."""
        variations = np.concatenate([part.variation for part in self.parts])
        without_flag, *sizes = np.bincount(variations - ANY_VARIATION, minlength=len(self.factors) + 1)
        return np.asarray(sizes + without_flag * (self.factors == self.factors.min()))

    def sample(self, observations: EventArrays) -> EventArrays:
        """Return the events to keep. An event without a flag is kept if any variation would keep its unit."""
        if self.one_in == 1:
            return observations
        factors = np.append(self.factors, self.factors.min())[observations.variation]
        return observations.at(is_sampled(observations.unit, factors, self.partitions))

    def sample_again(self) -> None:
        """Apply higher factors. It replaces one part at a time, since a copy of all would double the memory."""
        for number, part in enumerate(self.parts):
            self.parts[number] = self.sample(part)

    def drop_before(self, time: Instant) -> None:
        """Drop old events only once they exceed 10% of the buffer, because dropping copies the remaining events."""
        observations = self.combine()
        if np.count_nonzero(observations.time < time) > len(observations) / 10:
            self.parts = [observations.at(observations.time >= time)]

    def combine(self) -> EventArrays:
        if len(self.parts) != 1:
            self.parts = [concatenate(self.parts)]
        return self.parts[0]


class _SharedSample:
    """The units that any rule has in its sample. The events of other units are dropped as soon as they are read.

    Sampling factors only double during a read, so no rule needs a dropped unit later.
    """

    def __init__(self, partitions: int) -> None:
        self._partitions = partitions
        self._factors: dict[tuple[str, str], int] = {}
        """By flag and variation: the least sampling factor of all rules."""

    def follow(self, buffers: Mapping[Detector[Any], _RuleBuffer]) -> None:
        """Adopt the sampling factors that the rules have now."""
        self._factors = {}
        for detector, buffer in buffers.items():
            for variation, factor in zip(sorted(detector.contract.variations), buffer.factors.tolist(), strict=True):
                key = detector.contract.flag_key, variation
                allowed = factor if detector.keeps_unit_ids else 1
                self._factors[key] = min(allowed, self._factors.get(key, allowed))

    def select(self, source: str, events: pa.Table) -> pa.Table:
        """Return the events that some rule may keep."""
        return events if self._keeps_all(source) else events.take(np.flatnonzero(self._are_kept(events)))

    def wants_file(self, source: str, keys: Iterable[pa.Table]) -> bool:
        """Return whether some rule may keep an event of a file. `keys` reads its flags, variations and units."""
        if self._keeps_all(source) or self._partitions == 1:
            return True
        return any(self._are_kept(events).any() for events in keys)

    def _keeps_all(self, source: str) -> bool:
        return source == UNIT_EVENTS_SOURCE or max(self._factors.values(), default=1) == 1

    def _are_kept(self, events: pa.Table) -> Booleans:
        groups = DictionaryColumn.encode(events["flag_key"]).zip_with(DictionaryColumn.encode(events["variation"]))
        factors = groups.map_to_integers(lambda *key: self._factors.get(key, 1))
        units = truncate_unit_hashes(events["unit_hash"].to_numpy().view(np.int64))
        return is_sampled(units, factors, self._partitions)


@dataclass(slots=True)
class _PastLoad:
    """New rules that read their history together, one partition after the other."""

    size_class: int
    """The flags of one class differ in their events by a factor of four at most, or are all small."""
    detectors: list[Detector[Any]] = field(default_factory=list)
    positions: dict[int, ReadPosition] = field(default_factory=dict)


class RecentEvents:
    """The recent events of each rule.

    If there are too many events, the rule with the most events samples half of its units, then a quarter, and so on.
    Where the rule allows it, only its busiest variation is sampled, so that control does not crowd out a canary.

    A sample is spread over all partitions, unless it is *clustered*. Then it has the units of the first partitions, and
    the files of all others are skipped: one unit in four means three partitions of twelve. That suits rules that read
    days of events, but not rules that must act while a partition is late.

    A new rule first loads its history. Small flags come first, and a large flag may take several calls of `read`.
    """

    def __init__(
        self,
        storage: Storage,
        max_events: int = MAX_EVENTS,
        max_lookback: Duration = NEVER,
        *,
        is_clustered: bool = False,
    ) -> None:
        self._storage = storage
        self._contracts = ContractStore(storage)
        self._max_events = max_events
        self._max_lookback = max_lookback
        self._buffers: dict[Detector[Any], _RuleBuffer] = {}
        self._positions: dict[int, ReadPosition] = {}
        self._loads: list[_PastLoad] = []
        self._generation = 0
        self._is_clustered = is_clustered
        self._partitions = 1
        self._errors: dict[Detector[Any], Exception] = {}
        """The rules that could not observe their events in the last `read`. The next `read` starts over for them."""

    @property
    def loading(self) -> set[Detector[Any]]:
        """The rules whose history was still incomplete after the last `read`."""
        return {detector for load in self._loads for detector in load.detectors if detector not in self._errors}

    def raise_error(self, detector: Detector[Any]) -> None:
        """Raise the error, if any, that a rule had in the last `read`. Such a rule's events are incomplete."""
        if error := self._errors.get(detector):
            raise error

    def one_in(self, detector: Detector[Any]) -> list[int]:
        """Return the rule's sampling factor for each variation: 4 means that it sees one unit in four."""
        return list(self._buffers[detector].factors.tolist())

    def read(
        self,
        manifests: Sequence[Manifest],
        detectors: Sequence[Detector[Any]],
        since: Instant,
        history_rows: int = NEVER,
    ) -> Mapping[Detector[Any], EventArrays]:
        """Return the events that each rule needs for evaluations after `since`.

        Loads about `history_rows` rows of history, and leaves out the rules that are still `loading` then.
        Raises the errors of `NewEvents`. An error of a single rule is kept for `raise_error`.
        """
        generation = max((manifest.generation for manifest in manifests), default=0)
        earlier = self._buffers if generation == self._generation else {}
        intact = [detector for detector in detectors if detector in earlier and detector not in self._errors]
        loading = self.loading.intersection(intact)
        known = [detector for detector in intact if detector not in loading and not self._is_sparse(detector)]
        if self._is_clustered and not earlier:
            self._partitions = max(
                (topic.partitions for each in manifests for topic in each.topics.values()), default=1
            )
        self._generation = generation
        self._errors = {}

        self._buffers = {detector: earlier[detector] for detector in (*known, *loading)}
        for detector, buffer in self._buffers.items():
            buffer.drop_before(since - self._lookback(detector))
        for load in self._loads:
            load.detectors = [detector for detector in load.detectors if detector in loading]
        added = _plan_loads([detector for detector in detectors if detector not in self._buffers], manifests)
        self._loads = [load for load in (*self._loads, *added) if load.detectors]

        self._positions = self._read_new(manifests, known, since, self._positions).positions if known else {}
        self._load_history(manifests, since, history_rows)
        loading = self.loading
        return {detector: self._buffers[detector].combine() for detector in detectors if detector not in loading}

    def _load_history(self, manifests: Sequence[Manifest], since: Instant, rows: int) -> None:
        """Continue the loads, the smallest first, until this many rows are read."""
        for load in sorted(self._loads, key=lambda load: load.size_class):
            with releasing_memory():
                reader = self._read_new(manifests, load.detectors, since, load.positions, rows)
                for detector in load.detectors:
                    self._buffers[detector].combine()
            rows = reader.history_rows
            load.positions = reader.positions
            if all(manifest.partition in load.positions for manifest in manifests):
                self._loads.remove(load)
                self._positions = self._positions or load.positions

    def _read_new(
        self,
        manifests: Sequence[Manifest],
        detectors: Sequence[Detector[Any]],
        since: Instant,
        positions: Mapping[int, ReadPosition],
        history_rows: int = NEVER,
    ) -> NewEvents:
        """Add the events after these positions, and return the finished reader. An error changes nothing."""
        contracts_with_tables = [detector.contract for detector in detectors if detector.reads_tables]
        wanted = EventFilter(
            since=since - max(map(self._lookback, detectors)),
            columns=columns_of_all(detectors),
            flags={detector.contract.flag_key for detector in detectors},
            windows={contract.flag_key: contract.window_us for contract in contracts_with_tables},
            with_unit_events=any(detector.reads_unit_events for detector in detectors),
        )
        added = [detector for detector in detectors if detector not in self._buffers]
        buffers = {detector: _RuleBuffer.empty(detector, self._partitions) for detector in added}
        buffers |= {detector: replace(buffer, parts=[*buffer.parts]) for detector, buffer in self._buffers.items()}

        sample = _SharedSample(self._partitions)
        sample.follow({detector: buffers[detector] for detector in detectors})
        reader = NewEvents(self._storage, wanted, dict(positions), sample.select, sample.wants_file, history_rows)
        for source, events in reader.read(manifests):
            for detector, observations in self._observe(detectors, source, events):
                needed = observations.at(observations.time >= since - self._lookback(detector))
                buffers[detector].parts.append(buffers[detector].sample(needed))
            self._enforce_limits(buffers, since)
            sample.follow({detector: buffers[detector] for detector in detectors})
        self._buffers = buffers
        return reader

    def _observe(
        self, detectors: Sequence[Detector[Any]], source: str, events: pa.Table
    ) -> Iterator[tuple[Detector[Any], EventArrays]]:
        readers = [detector for detector in detectors if _reads(detector, source)]
        for rows, cache_keys in _split_by_readers(readers, source, events):
            observed: dict[object, EventArrays] = {}
            for detector, cache_key in cache_keys.items():
                try:
                    if cache_key not in observed:
                        observed[cache_key] = detector.observe(with_stored_texts(detector, rows, self._contracts))
                except Exception as error:  # noqa: BLE001 - raised by `raise_error`
                    self._errors[detector] = error
                else:
                    yield detector, observed[cache_key]

    def _enforce_limits(self, buffers: Mapping[Detector[Any], _RuleBuffer], now: Instant) -> None:
        """Shrink the largest buffer, and repeat until all buffers are within the limits."""
        while True:
            detector, largest = max(buffers.items(), key=lambda item: len(item[1]))
            count = len(largest)
            if count <= self._max_events and sum(map(len, buffers.values())) <= _MAX_TOTAL:
                return
            # Sampling cannot drop the remaining events, such as severe issues.
            if largest.one_in >= UNIT_HASH_COUNT >> _LOW_BITS:
                return
            largest.parts = detector.shrink(largest.parts, now)
            if len(largest) > count * 3 / 4:
                sizes = largest.sizes()
                is_halved = sizes >= sizes.max() / 2 if detector.samples_by_variation else True
                largest.factors = np.where(is_halved, 2 * largest.factors, largest.factors)
            largest.sample_again()

    def _is_sparse(self, detector: Detector[Any]) -> bool:
        """Return whether a rule's sample of units uses so little memory that its sampling rate can be raised again."""
        buffer = self._buffers[detector]
        allowed = min(self._max_events, _MAX_TOTAL / len(self._buffers)) / 8
        if buffer.one_in == 1 or not detector.samples_by_variation:
            return buffer.one_in > 1 and len(buffer) < allowed
        return bool(buffer.sizes()[buffer.factors > 1].min() < allowed / len(buffer.factors))

    def _lookback(self, detector: Detector[Any]) -> Duration:
        return min(detector.lookback, self._max_lookback)


def _plan_loads(detectors: Sequence[Detector[Any]], manifests: Sequence[Manifest]) -> list[_PastLoad]:
    """Group new rules by the size of their flags' segments. Flags that share segments then read them only once."""
    rows = Counter[str]()
    for manifest in manifests if detectors else ():
        for segment in manifest.segments:
            rows.update(dict.fromkeys(segment.flags, segment.rows))

    loads: dict[int, _PastLoad] = {}
    for detector in detectors:
        steps = rows[detector.contract.flag_key] / HISTORY_STEP_ROWS
        size_class = ceil(log(max(steps, 1), 4))
        loads.setdefault(size_class, _PastLoad(size_class)).detectors.append(detector)
    return [*loads.values()]


def is_sampled(units: Integers, one_in: Integers | int, partitions: int) -> Booleans:
    """Return which unit hashes are in a sample that fills the first of `partitions` partitions before the next.

    Each partition has `one_in` slots, and the sample takes the first `partitions` slots of all. Only the hash decides,
    so the sample is also right if a producer has put the unit in another partition.
    """
    hashes = units.astype(np.uint32)  # divides four times as fast
    slot_in_partition = (hashes >> _LOW_BITS) % np.asarray(one_in, np.uint32)
    earlier_slots = (hashes % partitions).astype(np.int64) * one_in
    return np.asarray(earlier_slots + slot_in_partition < partitions)


def _reads(detector: Detector[Any], source: str) -> bool:
    if source == UNIT_EVENTS_SOURCE:
        return detector.reads_unit_events
    return source == SEGMENTS_SOURCE or detector.reads_tables


def _split_by_readers(
    readers: Sequence[Detector[Any]], source: str, events: pa.Table
) -> Iterator[tuple[pa.Table, Mapping[Detector[Any], object]]]:
    """Yield the events of each flag and kind, with their rules. Rules with the same key share their observations."""
    if source == UNIT_EVENTS_SOURCE:
        yield events, {rule: rule.outcomes_key if isinstance(rule, OutageDetector) else rule for rule in readers}
        return

    groups = DictionaryColumn.encode(events["flag_key"]).zip_with(DictionaryColumn.encode(events["kind"]))
    for code, (flag_key, kind) in enumerate(groups.values):
        cache_keys = {}
        for detector in readers:
            if detector.contract.flag_key == flag_key:
                # Rules on requests observe all events alike. Other rules label exposures in their own way.
                is_shared = kind != "exposure" or isinstance(detector, OutageDetector)
                cache_keys[detector] = detector.outcomes_key if is_shared else detector
        if cache_keys:
            yield events.take(np.flatnonzero(groups.codes == code)), cache_keys
