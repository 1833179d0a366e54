"""Divides the observations of one rule into chunks of time that fit into memory."""

import math
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, Final, NamedTuple

import numpy as np

from contracts.durations import HOUR, Duration
from signals.backtest.events import BacktestEvents
from signals.backtest.store import count_by_hour
from signals.evaluation.recent import MAX_EVENTS
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.comparison import WorseByDetector
from signals.rules.detector import Detector, TimeRange
from signals.rules.segment_harm import SegmentHarmDetector
from signals.rules.severe_issue import SevereIssueDetector
from signals.unit_values.observations import Observations, concatenate
from signals.unit_values.timeline import reentry_period
from sinks.formats.arrays import Integers, is_in_sorted
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.event_rows import ANY_VARIATION
from unit_metrics.kernel.spans import ALL_TIME, TimeSpan

FIRST_CHUNK_EVENTS: Final = 100_000
MAX_CHUNK_EVENTS: Final = 500_000
"""Chunks double between these sizes. Most thresholds are tried on the first chunks, and large chunks overlap less."""

_NEWEST_EVENTS: Final = 200_000


class Chunk(NamedTuple):
    """Some sliding windows, with the events that a rule needs for them."""

    observations: Observations
    time_range: TimeRange


class RuleChunks:
    """The chunks of one rule. As in workers, a busy flag is compared with control on a sample of its units."""

    def __init__(self, detector: Detector[Any], events: BacktestEvents) -> None:
        self.events = events
        self._detector = detector
        self._counts = events.observations.counts[detector.key]
        self._one_in = 1
        self._members: Integers | None = None
        self._loaded: dict[tuple[int, int], Chunk] = {}

        if isinstance(detector, SegmentHarmDetector):
            self._members = self._find_members(detector)
            self._counts = Counter()
            for piece in self._read(ALL_TIME):
                self._counts.update(count_by_hour(piece))
        self._at_any_age = self._find_earlier_exposures() if isinstance(detector, SevereIssueDetector) else []
        if isinstance(detector, ControlComparisonDetector):
            share_in_memory = min(detector.lookback / (events.until - events.since), 1)
            self._one_in = max(math.ceil(sum(self._counts.values()) * share_in_memory / MAX_EVENTS), 1)
        self._spans = self._divide()

    def __len__(self) -> int:
        return len(self._spans)

    def load(self, number: int, detector: Detector[Any]) -> Chunk:
        """Return a chunk for the rule, or for the rule with another threshold. The last chunk stays in memory."""
        lookback = detector.lookback
        if isinstance(detector, WorseByDetector):  # whether a unit enters again depends on its previous entry
            lookback += reentry_period(detector.metric)

        if (number, lookback) not in self._loaded:
            self._loaded.clear()
            self._loaded[number, lookback] = self._read_chunk(self._spans[number], lookback)
        return self._loaded[number, lookback]

    def newest(self) -> Observations:
        """Return all events of the small variations, and the newest events of the others."""
        parts = []
        counts = np.zeros(len(self._detector.contract.variations) + 1, int)
        for events in self.events.observations.read_newest_first(self._detector.key):
            variation = events.variation - ANY_VARIATION
            parts.append(events.at(counts[variation] < _NEWEST_EVENTS))
            counts += np.bincount(variation, minlength=len(counts))
            if counts[1:].min() >= _NEWEST_EVENTS:  # the first count is that of bills
                break
        return concatenate([self._detector.observe_nothing(), *reversed(parts)])

    def _divide(self) -> list[TimeSpan]:
        """Return the span of each chunk. It is at least as long as the rule looks back."""
        edges = [self.events.since]
        wanted = FIRST_CHUNK_EVENTS
        size = 0.0
        for hour, count in sorted(self._counts.items()):
            if size >= wanted and edges[-1] + self._detector.lookback <= hour < self.events.until - HOUR:
                edges.append(hour)
                wanted = min(2 * wanted, MAX_CHUNK_EVENTS)
                size = 0
            size += count / self._one_in
        return [*map(TimeSpan._make, pairwise([*edges, self.events.until]))]

    def _read_chunk(self, span: TimeSpan, lookback: Duration) -> Chunk:
        # A further hour on each side completes the requests that are under way.
        pieces = self._read(TimeSpan(span.since - lookback - HOUR, span.until + HOUR))
        time_range = TimeRange(
            *span,
            one_in=self._one_in,
            known_until=self.events.known_until.get(self._detector.name, NEVER),
            whole=TimeSpan(self.events.since, self.events.until),
            results={},
        )
        return Chunk(self._detector.settle(concatenate([*pieces, *self._at_any_age]), time_range), time_range)

    def _read(self, span: TimeSpan) -> Iterator[Observations]:
        for sample in self.events.observations.read(self._detector.key, span, self._one_in):
            yield sample if self._members is None else sample.at(is_in_sorted(sample.unit, self._members))

    def _find_earlier_exposures(self) -> list[Observations]:
        """Return all exposures of the units that have a finding without a flag, which may come at any delay."""
        flagless = concatenate([piece.at(piece.variation == ANY_VARIATION) for piece in self._read(ALL_TIME)])
        units = flagless.flagless_findings.subject
        pieces = self._read(ALL_TIME) if len(units) else ()
        return [piece.at(piece.is_exposure & np.isin(piece.unit, units)) for piece in pieces]

    def _find_members(self, detector: SegmentHarmDetector) -> Integers:
        members = set[int]()
        for piece in self._read(ALL_TIME):
            members.update(detector.members(piece).tolist())
        return np.sort(np.fromiter(members, np.int64))
