"""Detects segments that are worse than in control: `{attribute: plan, segments: [team], metric: …, worseBy: 0.05}`.

It is harm if a variation is worse by more than the rule allows, and not by chance. That is tested once an hour for all
units, and for those since the day before alone, as older ones hide new harm. Pure.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.aggregates import traits
from contracts.comparison import boundary, tuned_to, units_needed
from contracts.durations import DAY, HOUR
from contracts.figures import amount
from contracts.flag_files import SegmentRule
from contracts.lookalikes import most_alike
from contracts.margins import Margin
from signals.rules.against_control import AgainstControl
from signals.rules.detector import Scale, TimeRange, Watch, waited
from signals.signal import Signal
from signals.statistics.cohorts import NO_MARGIN, Sample
from signals.statistics.rollbacks import is_abandoned, restarts
from sinks.formats.arrays import Booleans, Coded, Integers, lookup
from sinks.unit_values.observations import EVERY_SAMPLE, UNTESTED, Observations
from sinks.unit_values.timeline import Entries, Timeline

LOOK: Final = HOUR

_HISTORY: Final = 30 * DAY
_SHORT_HISTORY: Final = 3 * DAY
"""Workers compare the units of so many days. For a segment that does not fit into memory, a few days are enough."""

_ALPHA: Final = 0.01
"""The chance that a rule fires by mistake, over all looks, segments and variations, if nothing differs."""

_DAILY_TESTS: Final = 300
"""A month of days, each with a test of its own. Together they add a tenth to that chance."""

_ENOUGH_UNITS: Final = 1_000
"""In a sample, among which a segment is missing only if it is rare or misspelt."""


class SegmentHarm(AgainstControl[SegmentRule]):
    """Fires for a variation and segment whose metric is worse than in control by more than the rule allows."""

    kind = "segment_harm"
    interval = LOOK

    @property
    def reach(self) -> int:
        return _HISTORY + self.wait

    @property
    def wait(self) -> int:
        """How long after its entry a unit is compared, in µs. A value that still grows would depend on its age."""
        parts = self.metric.parts
        return max(part.window_us * (part.missing is not None or traits(part.aggregate).grows) for part in parts)

    @property
    def needed(self) -> int:
        """Units with a value, in both variations."""
        return max(self.rule.minimum_units, units_needed(self.metric.kind))

    @property
    def columns(self) -> set[str]:
        return super().columns | {"attributes", "contract_version"}

    def label(self, events: pa.Table) -> Integers:
        """Return the place of each event's segment in the rule; one after the last for all other segments."""
        places = {segment: place for place, segment in enumerate(self.rule.segments)}
        attribute = Coded.of(lookup(events["attributes"], self.rule.attribute))
        labels = attribute.numbers(lambda segment: places.get(segment, len(self.rule.segments)))
        labels[Coded.of(events["contract_version"]).where(self.other_tests.__contains__)] = UNTESTED
        return labels

    def shrink(self, seen: Observations, now: int) -> Observations:
        """Drop the units of other segments, and if that saves little, the older days."""
        kept = seen.at(self._is_watched(seen) | (seen.time >= now - LOOK))  # an exposure may still be on its way
        if len(kept) < len(seen) / 2:
            return kept
        return kept.at(kept.time >= now - _SHORT_HISTORY - self.wait)

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        times = stretch.ends(LOOK)
        if self.contract.control is None or not len(times):
            return
        timeline = Timeline(self.contract, self.metric, seen.at(self._is_watched(seen)))
        entries_since = lru_cache(maxsize=2)(timeline.first_entries)
        candidates = [name for name in self.contract.variations if name != self.contract.control]

        for place, value in enumerate(self.rule.segments):
            segment = f"{self.rule.attribute}={value}"
            traffic = timeline.tested.at(timeline.tested.label == place)
            for name in candidates if len(traffic) else ():
                test = _Test(self, entries_since, place, self.number_of(name), stretch)
                begin = max(stretch.after.get(self.scope(name, segment), 0), int(timeline.tested.time.min()))
                looks = {at: test.look(begin, at) for at in times.tolist()}
                is_gone = is_abandoned(traffic, test.candidate, times)
                yield Watch(
                    detector=self,
                    variation=name,
                    since=np.array([look.since for look in looks.values()]),
                    until=times,
                    closeness=np.where(is_gone, 0, [look.closeness for look in looks.values()]),
                    numbers={"units": np.array([look.numbers["units"] for look in looks.values()])},
                    is_over=partial(test.is_over, traffic, times, is_gone),
                    segment=segment,
                    curve=np.array([look.loss for look in looks.values()]),
                    describe=partial(_numbers_at, looks),
                )

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:
        """Yield the segments that no exposure has, if there are many or one has nearly the same name."""
        exposures = events.filter(pc.equal(events["kind"], "exposure"))
        known = {*lookup(exposures["attributes"], self.rule.attribute).unique().to_pylist()} - {None}
        for segment in self.rule.segments:
            alike = most_alike(segment, known.difference(self.rule.segments))
            if segment not in known and (alike or units >= _ENOUGH_UNITS):
                instead = f", but some have {alike}" if alike else ""
                yield f"{self.name}: no unit has the {self.rule.attribute} {segment}{instead}"

    def summary(self, signal: Signal) -> str:
        numbers, whose = signal.evidence.numbers, f"{signal.variation} in {signal.segment}"
        values = f"{amount(numbers.get('value'))} instead of control's {amount(numbers.get('control'))}"
        return f"{self.rule.metric} of {whose} is {values}; a difference of {self.rule.worse_by:g} is too much"

    def scale(self) -> Scale:
        rule = self.rule
        segments = f"{rule.attribute} {' or '.join(rule.segments)}"
        return Scale(
            title=f"How much worse {rule.metric} is than in control, {segments}",
            measure="points" if self.metric.kind == "proportion" else "loss",
            limit=rule.worse_by,
            units=self.needed,
            bounds=[rule.worse_by * factor for factor in (0.1, 0.2, 0.3, 0.5, 0.7, 1, 1.5, 2, 3, 5, 10)],
        )

    def _is_watched(self, seen: Observations) -> Booleans:
        """Return which events are of units that were ever in one of the rule's segments."""
        is_member = seen.is_exposure & (seen.label >= 0) & (seen.label < len(self.rule.segments))
        return np.asarray(pc.is_in(seen.unit, pa.array(np.append(seen.unit[is_member], EVERY_SAMPLE))))


class _Look(NamedTuple):
    """The units of a segment since a time, at one look."""

    since: int
    numbers: Mapping[str, float]
    loss: float
    """NaN with too few units."""
    closeness: float = 0.0


@dataclass(frozen=True, slots=True)
class _Test:
    """The sequential test of one variation against control, in one segment."""

    detector: SegmentHarm
    entries_since: Callable[[int], Entries]
    segment: int
    candidate: int
    stretch: TimeRange

    def look(self, begin: int, at: int) -> _Look:
        """Test all units since a time, and the recent ones; return what shows harm more clearly."""
        looks = []
        for since, tests in self._scopes(begin, at).items():
            sample, look = self._measure(since, at)
            excess = look.loss / self.detector.rule.worse_by
            if excess >= 1:
                look = look._replace(closeness=min(excess, max(self._significance(sample, NO_MARGIN, tests), 0)))
            looks.append(look)
        return max(looks, key=lambda look: look.closeness)

    def is_over(self, traffic: Observations, looks: Integers, is_gone: Booleans, signal: Signal) -> Booleans:
        """Return at which looks the variation is rolled back or was restarted, or its harm has clearly fallen."""
        since = max(signal.time, int(looks[0]) - 2 * LOOK)
        restarted = restarts(traffic, self.candidate, since, int(looks[-1]))
        recovered = next((at for at in looks.tolist() if at > signal.time and self._has_recovered(signal, at)), 0)
        return is_gone | np.isin(looks, [recovered, *(-(-restarted // LOOK) * LOOK)])

    def _has_recovered(self, signal: Signal, at: int) -> bool:
        numbers, allowed = signal.evidence.numbers, self.detector.rule.worse_by
        harm = replace(NO_MARGIN, amount=max(abs(numbers.get("control", 0) - numbers.get("value", 0)), allowed))
        measured = (self._measure(since, at) for since in self._scopes(signal.time, at))
        return any(look.loss < allowed and self._significance(sample, harm, 1) <= -1 for sample, look in measured)

    def _scopes(self, begin: int, at: int) -> dict[int, int]:
        """Return the start of each test, and how many such tests share the chance of a mistake."""
        day_before = self._entered_until(at) // DAY * DAY - DAY
        return {begin: 1, day_before: _DAILY_TESTS} if day_before > begin else {begin: 1}

    def _entered_until(self, at: int) -> int:
        return min(at, self.stretch.known_until) - self.detector.wait

    def _measure(self, since: int, at: int) -> tuple[Sample, _Look]:
        detector, entries = self.detector, self.entries_since(since)
        until = self._entered_until(at)
        rows = entries.between(since, until, [detector.number_of(detector.contract.control), self.candidate])
        sample = detector.sample(entries, rows[entries.exposures.label[rows] == self.segment], at)

        numbers = sample.describe() | {"needed": detector.needed} | waited(at - until)
        numbers["units"] = min(numbers["units"], numbers.pop("control_units")) * self.stretch.one_in
        loss = detector.loss(numbers) if numbers["units"] >= detector.needed else math.nan
        return sample, _Look(since, numbers, loss)

    def _significance(self, sample: Sample, margin: Margin, tests: int) -> float:
        """Return 1 or more if the variation is shown to be worse by more than a margin, and -1 or less if by less."""
        contract = self.detector.contract
        alpha = _ALPHA / tests / len(self.detector.rule.segments) / (len(contract.variations) - 1)
        known = sample.where(sample.values.is_known)
        return known.cohorts(margin).significance(boundary(len(known.time), tuned_to(contract), alpha))


def _numbers_at(looks: Mapping[int, _Look], _since: int, until: int) -> Mapping[str, float]:
    return looks[until].numbers
