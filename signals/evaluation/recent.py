"""Keeps the recent events that rules need in memory, and reads those that are new in the lake."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc

from contracts.columns import TIMESTAMP, Kind
from signals.evaluation.table_events import EventsWithoutFlag, closed_events
from signals.rules.detector import WATCHED, Detector
from signals.signal import OffsetRange, Signal
from signals.statistics.windows import Observations, together
from sinks.committing.manifest import Manifest, SegmentRef
from sinks.formats.arrays import Coded
from sinks.formats.segments import stored
from sinks.storage import Storage

_PLACES: Final = ["kind", "flag_key", "event_time", "variation", "topic", "offset", "origin_generation"]
_NEWS: Final = ["flag_key", "topic", "offset", "origin_generation", *WATCHED]
_PLACE: Final = pa.schema([("topic", pa.string()), ("offset", pa.int64())])

MOST: Final = 5_000_000
"""Rows of 32 bytes."""

MAX_EVENTS: Final = 500_000
"""Rows of a flag. More do not improve its rules, but take CPU time: 0.1 s each time they are judged."""

_AT_ONCE: Final = 500_000
"""Events that are in memory with all their columns."""

_LOW_BITS: Final = 12
"""Bits of a hash that may depend on the partition."""


class RecentEvents:
    """The events of the last hours, as long as rules need them: at most `MOST` rows, and `MAX_EVENTS` of a flag.

    If there are more, only one unit in two is kept of the largest flag, then one in four, and so on: still thousands a
    window.
    """

    def __init__(self, storage: Storage, plenty: int = MAX_EVENTS) -> None:
        """Read nothing yet."""
        self._storage = storage
        self._plenty = plenty
        self._is_complete = False
        self._without_flag = EventsWithoutFlag(storage)
        self._seen: dict[Detector[Any], Observations] = {}
        self._next: dict[tuple[int, str], int] = {}
        """By partition and topic: the first offset that was not read."""
        self.one_in: dict[str, int] = defaultdict(lambda: 1)
        """By flag: of how many units one is kept."""

    def read(
        self, manifests: Sequence[Manifest], detectors: Sequence[Detector[Any]], since: int
    ) -> Mapping[Detector[Any], Observations]:
        """Return the events that each detector needs for the windows that end after a time, in µs.

        Raises FileNotFoundError if a segment was deleted meanwhile: then there are newer manifests.
        """
        is_anew = not self._is_complete or [*self._seen] != [*detectors] or self._is_sparse()
        self._is_complete = False  # after an error, all is read again
        if is_anew:
            self._seen = {detector: together([]) for detector in detectors}
            self._next = {}
            self._without_flag = EventsWithoutFlag(self._storage)
            self.one_in.clear()
        self._seen = {each: seen.at(seen.time >= since - each.reach) for each, seen in self._seen.items()}

        earliest = since - max((detector.reach for detector in detectors), default=0)
        for events in self._news(manifests, earliest) if detectors else ():
            self._add(events)
        if flags := {detector.contract.flag_key for detector in detectors if detector.reads_tables}:
            for events in closed_events(self._storage, flags, earliest) if is_anew else ():
                self._add(events)
            for events in self._without_flag.read(earliest):
                self._add_without_flag(events)
        self._next = {
            (manifest.partition, topic.name): topic.next_offset
            for manifest in manifests
            for topic in manifest.topics.values()
        }
        self._is_complete = True
        return self._seen

    def forget(self) -> None:
        """Read everything again the next time."""
        self._is_complete = False

    def _news(self, manifests: Iterable[Manifest], since: int) -> Iterator[pa.Table]:
        """Yield the events since a time that were not read yet: few tables, as each takes a while for each rule."""
        parts = list[pa.Table]()
        for manifest in manifests:
            for segment in _segments([manifest], since):
                first = {topic: self._next.get((manifest.partition, topic), 0) for topic in segment.offsets}
                has_carried = segment.has_carried and not self._next  # no more of these arrive after the first read
                if not has_carried and all(last < first[topic] for topic, (_, last) in segment.offsets.items()):
                    continue
                for events in self._events(segment, since, _NEWS):
                    parts.append(_unread(events, first) if self._next else events)
                    if sum(map(len, parts)) >= _AT_ONCE:
                        yield pa.concat_tables(parts).unify_dictionaries()
                        parts = []
        if parts:
            yield pa.concat_tables(parts).unify_dictionaries()

    def _add(self, events: pa.Table) -> None:
        flag = Coded.of(events["flag_key"])
        for flag_key, detectors in groupby(self._seen, lambda detector: detector.contract.flag_key):
            if flag_key in flag.values:
                of_flag = events.filter(pa.array(flag.where(flag_key.__eq__)))
                for detector in detectors:
                    seen = self._kept(flag_key, detector.observe(of_flag))
                    self._seen[detector] = together([self._seen[detector], seen])
        self._thin()

    def _add_without_flag(self, events: pa.Table) -> None:
        for detector, earlier in self._seen.items():
            seen = self._kept(detector.contract.flag_key, detector.sightings_without_flag(events))
            self._seen[detector] = together([earlier, seen])
        self._thin()

    def _thin(self) -> None:
        """Keep half of the units of the largest flag until all fits."""
        while (sizes := self._sizes()).total():
            [(flag, rows)] = sizes.most_common(1)
            if rows <= self._plenty and sizes.total() <= MOST:
                return
            self.one_in[flag] *= 2
            self._seen |= {
                of: self._kept(flag, seen) for of, seen in self._seen.items() if of.contract.flag_key == flag
            }

    def _is_sparse(self) -> bool:
        """Return whether a flag's sample has become so small that all its units would fit again."""
        sizes = self._sizes()
        return any(of > 1 and sizes[flag] < self._plenty // 8 for flag, of in self.one_in.items())

    def _sizes(self) -> Counter[str]:
        sizes = Counter[str]()
        for detector, seen in self._seen.items():
            sizes[detector.contract.flag_key] += len(seen)
        return sizes

    def _kept(self, flag: str, seen: Observations) -> Observations:
        one_in = self.one_in[flag]
        return seen if one_in == 1 else sampled(seen, one_in)

    def offsets(self, manifests: Iterable[Manifest], signal: Signal, kind: Kind | None) -> tuple[OffsetRange, ...]:
        """Return where the events of a signal are in their topics: those of one kind, or all."""
        since, until, ranges = signal.evidence.since, signal.evidence.until, []
        wanted = {"kind": kind, "flag_key": signal.flag_key, "variation": signal.variation}
        for manifest in manifests:
            found = [_PLACE.empty_table()]
            for segment in _segments([manifest], since):
                for events in self._events(segment, since, _PLACES):
                    meant = pc.less(events["event_time"], pa.scalar(until, TIMESTAMP))
                    meant = pc.and_(meant, events["origin_generation"].is_null())
                    for name, value in wanted.items():
                        meant = pc.and_(meant, pc.equal(events[name], value)) if value else meant
                    found.append(events.filter(meant).select(_PLACE.names).cast(_PLACE))
            spans = pa.concat_tables(found).group_by("topic").aggregate([("offset", "min"), ("offset", "max")])
            for topic, first, last in zip(*spans.to_pydict().values(), strict=True):
                ranges.append(OffsetRange(topic=topic, partition=manifest.partition, first=first, last=last))
        return tuple(sorted(ranges, key=lambda each: (each.topic, each.partition)))

    def _events(self, segment: SegmentRef, since: int, columns: Sequence[str]) -> Iterator[pa.Table]:
        """Yield the events since a time, a batch at a time."""
        for events in stored(segment, self._storage.source(segment)).tables(columns):
            recent = pc.greater_equal(events["event_time"], pa.scalar(since, TIMESTAMP))
            if pc.any(recent).as_py():
                yield events.filter(recent)


def sampled(seen: Observations, one_in: int) -> Observations:
    """Return the events of one unit in so many."""
    return seen.at((seen.unit >> _LOW_BITS) % one_in == 0)


def _unread(events: pa.Table, first: Mapping[str, int]) -> pa.Table:
    """Return this generation's events from the `first` offset of each topic on."""
    unread = Coded.of(events["topic"]).numbers(lambda topic: first.get(topic, 0))
    return events.filter(
        pc.and_(pa.array(events["offset"].to_numpy() >= unread), events["origin_generation"].is_null())
    )


def _segments(manifests: Iterable[Manifest], since: int) -> list[SegmentRef]:
    return [segment for manifest in manifests for segment in manifest.segments if segment.max_event_time >= since]
