"""Detects segments that are worse than in control: `{attribute: plan, segments: [team], metric: …, worseBy: 0.05}`.

The rule fires if a variation is worse by more than `worseBy`, and a sequential test shows that it differs from control.
With `worseBy: 0.05`, 72% against control's 80% fires once it is significant; 77% never fires. The test runs hourly on
all units, and separately on the units since the previous day, because older units dilute new harm. Pure.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, HOUR, Duration, Instant
from contracts.flag_files.fields import SegmentRule
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import sequential_boundary, tuned_to, units_needed
from contracts.metrics.margins import Margin
from contracts.text.formatting import amount
from signals.rules.against_control import ControlComparisonDetector
from signals.rules.detector import ChartScale, RuleSeries, SignalNumbers, TimeRange, wait_as_numbers
from signals.signal import Signal
from signals.statistics.cohorts import NO_MARGIN, ComparisonSample
from signals.statistics.rollbacks import find_restarts, is_abandoned
from signals.unit_values.observations import ALWAYS_SAMPLED_UNIT, UNTESTED, EventArrays, concatenate
from signals.unit_values.timeline import MetricTimeline, TimelineEntries
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, map_lookup

LOOK_INTERVAL: Final = HOUR

_HISTORY: Final = 30 * DAY
_SHORT_HISTORY: Final = 3 * DAY
"""How far back workers compare units: `_HISTORY`, or `_SHORT_HISTORY` if the events do not fit into memory."""

_ALPHA: Final = 0.01
"""The chance that a rule fires by mistake, over all looks, segments and variations, if nothing differs."""

_DAILY_TESTS: Final = 300
"""Each day's test gets 1/300 of `_ALPHA` (Bonferroni), so 30 daily tests add a tenth to the false alarm rate."""


class SegmentHarmDetector(ControlComparisonDetector[SegmentRule]):
    """Fires for a variation and segment whose metric is worse than in control by more than the rule allows."""

    kind = "segment_harm"
    interval = LOOK_INTERVAL

    @property
    def lookback(self) -> Duration:
        return _HISTORY + self.wait

    @property
    def wait(self) -> Duration:
        """How long after its entry a unit is first compared.

        A value such as a sum grows until the metric window ends. Before then, older and newer units are not comparable.
        """
        growing = [
            part for part in self.metric.parts if part.missing is not None or aggregate_traits(part.aggregate).grows
        ]
        return max((part.window_us for part in growing), default=0)

    @property
    def minimum_units(self) -> int:
        """How many units with a value each of the two variations needs."""
        return max(self.rule.minimum_units, units_needed(self.metric.kind))

    @property
    def columns(self) -> set[str]:
        return super().columns | {"attributes", "contract_version"}

    def label(self, events: pa.Table) -> Integers:
        """Return the index of each event's segment in the rule. All other segments share the next free index."""
        indices = {segment: index for index, segment in enumerate(self.rule.segments)}
        attribute = DictionaryColumn.encode(map_lookup(events["attributes"], self.rule.attribute))
        labels = attribute.map_to_integers(lambda segment: indices.get(segment, len(self.rule.segments)))
        labels[DictionaryColumn.encode(events["contract_version"]).where(self.other_tests.__contains__)] = UNTESTED
        return labels

    def shrink(self, parts: list[EventArrays], now: Instant) -> list[EventArrays]:
        """Drop the units of other segments. If that removes at most half of the events, drop the older days too."""
        observations = concatenate(parts)
        # Keep all recent events, because the exposure that names their unit's segment may not have arrived yet.
        relevant = observations.at(self._is_watched(observations) | (observations.time >= now - LOOK_INTERVAL))
        if len(relevant) < len(observations) / 2:
            return [relevant]
        return [relevant.at(relevant.time >= now - _SHORT_HISTORY - self.wait)]

    def watch(self, observations: EventArrays, time_range: TimeRange) -> Iterator[RuleSeries]:
        """Yield a series for each candidate in each of the rule's segments that has traffic."""
        if self.contract.control is None or not len(time_range.window_ends(LOOK_INTERVAL)):
            return
        timeline = MetricTimeline(self.contract, self.metric, observations.at(self._is_watched(observations)))
        exposures = timeline.tested_exposures
        candidates = [name for name in self.contract.variations if name != self.contract.control]
        # Each look needs the entries since two times: the start of the test, and the previous day.
        entries_since = lru_cache(maxsize=2)(timeline.first_entries)

        for segment in range(len(self.rule.segments)):
            traffic = exposures.at(exposures.label == segment)
            if not len(traffic):
                continue
            for name in candidates:
                test = _Test(self, entries_since, segment, self.variation_number(name), time_range)
                yield self._watch_segment(test, name, traffic, first_exposure=int(exposures.time.min()))

    def _watch_segment(self, test: _Test, variation: str, traffic: EventArrays, first_exposure: Instant) -> RuleSeries:
        """Take the hourly looks of one test. It counts the units since the first exposure, or its last restart."""
        segment = f"{self.rule.attribute}={self.rule.segments[test.segment]}"
        begin = max(test.time_range.restarts.get(self.scope(variation, segment), 0), first_exposure)
        times = test.time_range.window_ends(LOOK_INTERVAL)
        looks = [test.look(begin, at) for at in times.tolist()]
        has_no_traffic = is_abandoned(traffic, test.candidate, times)
        return RuleSeries(
            detector=self,
            variation=variation,
            segment=segment,
            since=np.array([look.since for look in looks]),
            until=times,
            fires=np.array([look.harm >= 1 for look in looks]) & ~has_no_traffic,
            units=np.array([look.numbers["units"] for look in looks]),
            curve=np.array([look.loss for look in looks]),
            describe=lambda number: looks[number].numbers,
            is_over=partial(test.is_over, traffic, times, has_no_traffic),
        )

    def summary(self, signal: Signal) -> str:
        numbers = signal.evidence.numbers
        subject = f"{signal.variation} in {signal.segment}"
        values = f"{amount(numbers.get('value'))} instead of control's {amount(numbers.get('control'))}"
        return f"{self.rule.metric} of {subject} is {values}; the margin is {self.rule.worse_by:g}"

    def scale(self) -> ChartScale:
        rule = self.rule
        segments = f"{rule.attribute} {' or '.join(rule.segments)}"
        return ChartScale(
            title=f"How much worse {rule.metric} is than in control, {segments}",
            measure="points" if self.metric.kind == "proportion" else "loss",
            limit=rule.worse_by,
            units=self.minimum_units,
            bounds=[rule.worse_by * factor for factor in (0.1, 0.2, 0.3, 0.5, 0.7, 1, 1.5, 2, 3, 5, 10)],
        )

    def members(self, observations: EventArrays) -> Integers:
        """Return the units that were ever in one of the rule's segments, with repeats."""
        is_member = (
            observations.is_exposure & (observations.label >= 0) & (observations.label < len(self.rule.segments))
        )
        return np.append(observations.unit[is_member], ALWAYS_SAMPLED_UNIT)

    def _is_watched(self, observations: EventArrays) -> Booleans:
        return np.asarray(pc.is_in(observations.unit, pa.array(self.members(observations))))


class _Look(NamedTuple):
    """The result of one evaluation of the units that entered a segment after `since`."""

    since: Instant
    numbers: SignalNumbers
    loss: float
    """How much worse the variation is than control; NaN with too few units."""
    harm: float = 0.0
    """A score that reaches 1 when `loss` exceeds the margin and is statistically significant."""


@dataclass(frozen=True, slots=True)
class _Test:
    """The sequential test of one variation against control, in one segment."""

    detector: SegmentHarmDetector
    entries_since: Callable[[Instant], TimelineEntries]
    segment: int
    candidate: int
    time_range: TimeRange

    def look(self, begin: Instant, at: Instant) -> _Look:
        """Test all units since `begin`, and the recent units alone. Return the result that shows harm more clearly."""
        looks = []
        for since, tests in self._test_starts(begin, at).items():
            sample, look = self._measure(since, at)
            excess = look.loss / self.detector.rule.worse_by
            if excess >= 1:
                look = look._replace(harm=min(excess, max(self._significance(sample, NO_MARGIN, tests), 0)))
            looks.append(look)
        return max(looks, key=lambda look: look.harm)

    def is_over(self, traffic: EventArrays, looks: Integers, has_no_traffic: Booleans, signal: Signal) -> Booleans:
        """Return at which looks the variation is rolled back or was restarted, or its harm has clearly fallen."""
        since = max(signal.time, int(looks[0]) - 2 * LOOK_INTERVAL)
        restarted = find_restarts(traffic, self.candidate, since, int(looks[-1]))
        is_over = has_no_traffic | np.isin(looks, np.ceil(restarted / LOOK_INTERVAL) * LOOK_INTERVAL)
        for number, at in enumerate(looks.tolist()):
            if at > signal.time and self._has_recovered(signal, at):
                is_over[number] = True
                break
        return is_over

    def _has_recovered(self, signal: Signal, at: Instant) -> bool:
        """Return whether the units since a signal are within the margin, and clearly better than before it."""
        numbers = signal.evidence.numbers
        allowed = self.detector.rule.worse_by
        signalled_loss = abs(numbers.get("control", 0) - numbers.get("value", 0))
        margin = Margin(max(signalled_loss, allowed), is_relative=False)
        for since in self._test_starts(signal.time, at):
            sample, look = self._measure(since, at)
            if look.loss < allowed and self._significance(sample, margin, 1) <= -1:
                return True
        return False

    def _test_starts(self, begin: Instant, at: Instant) -> dict[int, int]:
        """Return the start time of each test, and the number by which its alpha is divided."""
        day_before = self._entered_until(at) // DAY * DAY - DAY
        return {begin: 1, day_before: _DAILY_TESTS} if day_before > begin else {begin: 1}

    def _entered_until(self, at: Instant) -> Instant:
        return min(at, self.time_range.known_until) - self.detector.wait

    def _measure(self, since: Instant, at: Instant) -> tuple[ComparisonSample, _Look]:
        detector = self.detector
        entries = self.entries_since(since)
        until = self._entered_until(at)
        rows = entries.between(since, until, [detector.variation_number(detector.contract.control), self.candidate])
        sample = detector.sample(entries, rows[entries.exposures.label[rows] == self.segment], at)

        numbers = sample.describe() | {"needed": detector.minimum_units} | wait_as_numbers(at - until)
        numbers["units"] = min(numbers["units"], numbers.pop("control_units")) * self.time_range.factor()
        loss = detector.loss(numbers) if numbers["units"] >= detector.minimum_units else math.nan
        return sample, _Look(since, numbers, loss)

    def _significance(self, sample: ComparisonSample, margin: Margin, tests: int) -> float:
        """Return 1 or more if the loss is significantly above the margin, and -1 or less if significantly below."""
        contract = self.detector.contract
        candidates = {*contract.variations} - {contract.control, *contract.flag.retired}
        alpha = _ALPHA / tests / len(self.detector.rule.segments) / max(len(candidates), 1)
        with_values = sample.where(sample.values.is_known)
        return with_values.cohorts(margin).significance(
            sequential_boundary(len(with_values.time), tuned_to(contract), alpha)
        )
