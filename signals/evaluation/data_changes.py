"""Looks for changed data in the events of all workers, and raises and ends its warnings.

Each flag's sample is in memory. Its past is read from the lake after a start, after an edit of what the flag file
reads, and once a day, which drops old events. In between, only new events are read.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from contracts.flags import Contract
from contracts.wire.columns import KINDS
from signals.answers import answer_files, read_answers
from signals.changed_data.change import DataChange
from signals.changed_data.sample import ENOUGH_EVENTS, EventSample, columns_of
from signals.changed_data.search import find_changes
from signals.changed_data.warnings import find_current, review
from signals.changed_data.watch import DataWatch
from signals.evaluation.new_events import UNIT_EVENTS_SOURCE, EventFilter, NewEvents, ReadPosition
from signals.failures import Failures
from signals.signal import Signal, SignalScope
from signals.store import SignalStore
from signals.subjects import is_confirmed
from sinks.committing.lineage import newest_manifests
from sinks.committing.manifest import Manifest
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from sinks.storage import Storage
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan

_KEPT: Final = 10 * DAY
"""Seven days of past, and three in which a warning stays open."""

_MAX_UNMERGED: Final = 20


@dataclass
class _FlagSample:
    contract: Contract
    watch: DataWatch
    loaded_at: Instant
    parts: list[EventSample] = field(default_factory=list)
    rows: int = 0
    """How many events of the flag were read."""
    changes: list[DataChange] | None = None
    """None if there are new events since the last search."""

    def add(self, events: pa.Table) -> None:
        self.parts.append(EventSample.of(self.watch, events))
        self.changes = None
        if len(self.parts) > _MAX_UNMERGED:
            self.merge()

    def merge(self) -> EventSample:
        self.parts = [EventSample.merge(self.parts)]
        return self.parts[0]


class DataChangeEvaluator:
    """Use it in one thread."""

    def __init__(self, storage: Storage, signals: SignalStore) -> None:
        self._storage = storage
        self._signals = signals
        self._flags: dict[str, _FlagSample] = {}
        self._positions: dict[int, ReadPosition] = {}
        self._generation = 0
        self._answers: dict[str, tuple[list[str], list[tuple[Collection[str], Instant]]]] = {}
        """By flag: the names of its answers' files, and the subjects and the time of each answer."""
        self._failures = Failures()
        self.current: Mapping[str, Collection[DataChange]] = {}
        """By flag: the changes that go on, as of the last evaluation. Any thread may read it."""

    def evaluate(
        self, contracts: Sequence[Contract], now: Instant, postponed: Collection[SignalScope] = ()
    ) -> Iterator[Signal]:
        """Read the new events; yield the warnings that begin or end. Raises the errors of `NewEvents`.

        No warning begins in a `postponed` scope.
        """
        manifests = newest_manifests(self._storage)
        self._read(manifests, contracts, now)
        known = [signal for signal in self._signals.all() if signal.is_about_data]

        current = {}
        for flag_key, flag in self._flags.items():
            with self._failures.attempt(f"look for changed data of {flag_key}"):
                own = [signal for signal in known if signal.flag_key == flag_key]
                changes, signals = self._review(flag, own, manifests, now)
                current[flag_key] = [change for change in changes if not change.is_over]
                wanted = (signal for signal in signals if self._signals.has(signal) or signal.scope not in postponed)
                yield from filter(self._signals.record, wanted)
        self.current = current

        abandoned = (signal for signal in known if signal.ended is None and signal.flag_key not in self._flags)
        ended = (signal.model_copy(update={"ended": max(now, signal.time)}) for signal in abandoned)
        yield from filter(self._signals.record, ended)

    def _review(
        self, flag: _FlagSample, known: Sequence[Signal], manifests: Sequence[Manifest], now: Instant
    ) -> tuple[Collection[DataChange], list[Signal]]:
        if flag.changes is None:
            flag.changes = find_changes(flag.watch, flag.merge())
        [sample] = flag.parts

        def review_changes(changes: Sequence[DataChange]) -> tuple[Collection[DataChange], list[Signal]]:
            answers = self._read_answers(flag.watch.flag_key) if changes else ()
            unanswered = (each for each in changes if not is_confirmed(each.rule, each.answered_since, answers))
            current = find_current(unanswered, sample, now)
            return current.values(), [*review(flag.contract, current, known, min(sample.newest, now))]

        current, signals = review_changes(flag.changes)
        if signals and current:  # only the text of a signal needs exact times
            return review_changes(find_changes(flag.watch, sample, partial(self._read_all, flag, manifests)))
        return current, signals

    def _read_answers(self, flag_key: str) -> list[tuple[Collection[str], Instant]]:
        names = answer_files(self._signals.listed_files, flag_key)
        if flag_key not in self._answers or self._answers[flag_key][0] != names:
            answers = read_answers(self._storage, names, flag_key)
            self._answers[flag_key] = names, [(answer.subjects, answer.time) for answer in answers]
        return self._answers[flag_key][1]

    def _read(self, manifests: Sequence[Manifest], contracts: Sequence[Contract], now: Instant) -> None:
        """Add the new events to the samples that go on, and load the others."""
        generation = max((manifest.generation for manifest in manifests), default=0)
        continued, added = {}, {}
        for contract in contracts:
            watch, flag = DataWatch.of(contract), self._flags.get(contract.flag_key)
            if flag and (flag.watch, self._generation) == (watch, generation) and now < flag.loaded_at + DAY:
                flag.contract = contract
                continued[contract.flag_key] = flag
            elif watch.readers:
                added[contract.flag_key] = _FlagSample(contract, watch, now)

        self._flags, self._generation = continued, generation
        span = TimeSpan(now - _KEPT, ALL_TIME.until)
        if continued:
            self._add_events(continued.values(), manifests, span, self._positions)
        if added:
            positions: dict[int, ReadPosition] = {}
            for manifest in manifests:
                if lacking := [flag for flag in added.values() if flag.rows < ENOUGH_EVENTS]:
                    self._add_events(lacking, [manifest], span, positions)
                else:
                    self._add_events(added.values(), [manifest], TimeSpan(now, span.until), positions)
            self._positions = self._positions if continued else positions
            self._flags = continued | added

    def _add_events(
        self,
        flags: Collection[_FlagSample],
        manifests: Sequence[Manifest],
        span: TimeSpan,
        positions: dict[int, ReadPosition],
    ) -> None:
        """Add the events after some positions. Those advance only once all events are added."""
        reader = NewEvents(self._storage, _filter_of(flags, span), {**positions})
        for flag, events, has_flag in _divide(reader, manifests, flags):
            flag.add(events)
            flag.rows += len(events) * has_flag
        positions |= reader.positions

    def _read_all(self, flag: _FlagSample, manifests: Sequence[Manifest], span: TimeSpan) -> EventSample:
        reader = NewEvents(self._storage, _filter_of([flag], span))
        batches = (events for _, events, _ in _divide(reader, manifests, [flag]))
        within = (events.filter(span.contains(to_microseconds(events["event_time"]))) for events in batches)
        samples = (EventSample.of(flag.watch, events, keeps_all=True) for events in within if len(events))
        return EventSample.merge(samples, keeps_all=True)


def _filter_of(flags: Collection[_FlagSample], span: TimeSpan) -> EventFilter:
    windows = {flag.watch.flag_key: flag.contract.window_us for flag in flags}
    columns = {name for flag in flags for kind in KINDS for name in columns_of(flag.watch, kind)}
    return EventFilter(span.since, columns, windows.keys(), windows, span.until)


def _divide(
    reader: NewEvents, manifests: Sequence[Manifest], flags: Collection[_FlagSample]
) -> Iterator[tuple[_FlagSample, pa.Table, bool]]:
    """Yield batches of each flag's events, and whether they name it. Events without a flag concern all flags."""
    by_key = {flag.watch.flag_key: flag for flag in flags}
    for source, events in reader.read(manifests):
        if source == UNIT_EVENTS_SOURCE:
            yield from ((flag, events, False) for flag in flags)
            continue
        keys = DictionaryColumn.encode(events["flag_key"])
        for code, key in enumerate(keys.values):
            if key in by_key:
                yield (
                    by_key[key],
                    events if len(keys.values) == 1 else events.take(np.flatnonzero(keys.codes == code)),
                    True,
                )
