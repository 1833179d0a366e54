"""Keeps in memory what each rule needs of recent events, so that its cost follows the new ones."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import pyarrow as pa

from signals.evaluation.new_events import SEGMENTS, WITHOUT_FLAG, NewEvents, Position, Wanted
from signals.rules.detector import Detector, columns_of_all
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import Coded
from sinks.storage import Storage
from unit_metrics.unit_values.observations import HASHES, Observations, together

MAX_EVENTS: Final = 1_000_000
"""Of a rule that compares with control. More would hardly improve it, but take CPU time at each look."""

_MAX_TOTAL: Final = 5_000_000
"""Of all rules; each event takes 58 bytes."""

_LOW_BITS: Final = 12
"""Bits of a hash that may depend on the partition."""


@dataclass(slots=True)
class _Kept:
    """The events of one rule."""

    parts: list[Observations] = field(default_factory=list)
    one_in: int = 1

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    def drop_before(self, time: int) -> None:
        """Drop old events once they are a tenth of all, since that copies the others."""
        seen = self.combine()
        if np.count_nonzero(seen.time < time) > len(seen) / 10:
            self.parts = [seen.at(seen.time >= time)]

    def combine(self) -> Observations:
        if len(self.parts) != 1:
            self.parts = [together(self.parts)]
        return self.parts[0]


class RecentEvents:
    """The events of some rules. If there are too many, the largest rule keeps one unit in two, then in four."""

    def __init__(self, storage: Storage, max_events: int = MAX_EVENTS) -> None:
        self._storage = storage
        self._max_events = max_events
        self._kept: dict[Detector[Any], _Kept] = {}
        self._positions: dict[int, Position] = {}
        self._generation = 0

    def one_in(self, detector: Detector[Any]) -> int:
        """Return of how many units a rule has one."""
        return self._kept[detector].one_in

    def read(
        self, manifests: Sequence[Manifest], detectors: Sequence[Detector[Any]], since: int
    ) -> Mapping[Detector[Any], Observations]:
        """Return the events that each rule needs for its looks after a time, in µs. Raises what `NewEvents` raises."""
        generation = max((manifest.generation for manifest in manifests), default=0)
        earlier = self._kept if generation == self._generation else {}
        known = [detector for detector in detectors if detector in earlier and not self._is_sparse(earlier[detector])]
        added = [detector for detector in detectors if detector not in known]
        self._generation = generation

        self._kept = {detector: earlier[detector] for detector in known}
        for detector, kept in self._kept.items():
            kept.drop_before(since - detector.reach)
        if known:
            self._positions = self._read_new(manifests, known, since, self._positions)
        if added:
            positions = self._read_new(manifests, added, since, {})
            self._positions = self._positions if known else positions
        return {detector: self._kept[detector].combine() for detector in detectors}

    def _read_new(
        self,
        manifests: Sequence[Manifest],
        detectors: Sequence[Detector[Any]],
        since: int,
        positions: Mapping[int, Position],
    ) -> dict[int, Position]:
        """Add the events after some positions, and return the next ones. An error leaves all as it was."""
        wanted = Wanted(
            since=since - max(detector.reach for detector in detectors),
            columns=columns_of_all(detectors),
            flags={detector.contract.flag_key for detector in detectors},
            windows={each.contract.flag_key: each.contract.window_us for each in detectors if each.reads_tables},
        )
        kept = {detector: _Kept() for detector in detectors}
        kept |= {detector: _Kept([*own.parts], own.one_in) for detector, own in self._kept.items()}

        reader = NewEvents(self._storage, wanted, dict(positions))
        for source, events in reader.read(manifests):
            for detector, seen in _observe(detectors, source, events):
                needed = seen.at(seen.time >= since - detector.reach)
                kept[detector].parts.append(sampled(needed, kept[detector].one_in))
            self._fit(kept, since)
        self._kept = kept
        return reader.positions

    def _fit(self, kept: Mapping[Detector[Any], _Kept], now: int) -> None:
        """Reduce the events of the largest rule by a quarter or more, until all fits."""
        while True:
            detector, largest = max(kept.items(), key=lambda item: len(item[1]))
            count = len(largest)
            if count <= self._max_events and sum(map(len, kept.values())) <= _MAX_TOTAL:
                return
            if largest.one_in >= HASHES >> _LOW_BITS:  # what is left is in every sample, as severe issues are
                return
            seen = detector.shrink(largest.combine(), now)
            if len(seen) > count * 3 / 4:
                largest.one_in *= 2
            largest.parts = [sampled(seen, largest.one_in)]

    def _is_sparse(self, kept: _Kept) -> bool:
        """Return whether a sample has become so small that more units would fit again."""
        allowed = min(self._max_events, _MAX_TOTAL / len(self._kept))
        return kept.one_in > 1 and len(kept) < allowed / 8


def sampled(seen: Observations, one_in: int) -> Observations:
    """Return the events of one unit in so many."""
    return seen if one_in == 1 else seen.at((seen.unit >> _LOW_BITS) % one_in == 0)


def _observe(
    detectors: Sequence[Detector[Any]], source: str, events: pa.Table
) -> Iterator[tuple[Detector[Any], Observations]]:
    readers = [detector for detector in detectors if source == SEGMENTS or detector.reads_tables]
    if source == WITHOUT_FLAG:
        for detector in readers:
            yield detector, detector.observe(events)
        return

    groups = Coded.of(events["flag_key"]).paired(Coded.of(events["kind"]))
    for code, (flag_key, kind) in enumerate(groups.values):
        own = [detector for detector in readers if detector.contract.flag_key == flag_key]
        rows = events.take(np.flatnonzero(groups.codes == code)) if own else events
        observed: dict[object, Observations] = {}
        for detector in own:
            # Rules on one metric read its outcomes alike.
            question = detector if kind == "exposure" else getattr(detector.rule, "metric", detector)
            if question not in observed:
                observed[question] = detector.observe(rows)
            yield detector, observed[question]
