"""Detects exposures or outcomes that stop arriving: rules such as `{for: 10m}`. Pure."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.durations import DAY, MINUTE
from contracts.figures import duration
from contracts.flag_files import State, TelemetryRule
from signals.rules.detector import LEAST_UNITS, Detector, Scale, TimeRange, Watch, events_of, published_at
from signals.signal import Signal
from signals.statistics.windows import STEP, without_outliers
from sinks.formats.arrays import Booleans, Integers, times
from sinks.population.silences import SURELY_SOME, has_stopped, is_next_to_none
from sinks.unit_values.observations import HASHES, Floats, Observations, together

TELEMETRY: Final = ("exposure", "outcome")
"""The kinds of events that keep coming while a flag is in use."""

_SPANS: Final = 3
"""How many spans before the silence had to have events. Traffic that fades in the evening raises no alarm then."""

_SEEN: Final = _SPANS + 2
"""Spans up to the end of a window on which its silence depends."""

_BACK: Final = 0.05
"""Share of the usual events from which on silence is over. It may have begun at noon, and end at night."""

_LOST: Final = 0.7
"""Share of a silent variation's exposures that the whole flag must lack. Else its units went to other variations."""

_CLEARLY: Final = 0.2
"""Share of all exposures that the flag must lack as well: its traffic varies by less between two spans."""

_DEVIATIONS: Final = 5
"""Standard deviations that it must lack as well."""

_LONGEST: Final = DAY
"""µs after which silence is over in any case: nobody uses the flag any more."""

_UNUSED: Final[frozenset[State | None]] = frozenset({"offline", "cleanup"})
"""States in which no telemetry is expected."""

_BOUNDS: Final = [minutes * MINUTE for minutes in (1, 2, 3, 5, 10, 15, 20, 30, 45, 60, 90, 120, 180, 360, 720, 1440)]

_QUERY: Final = """\
SELECT date_trunc('minute', event_time) AS minute, variation, kind, count(*) AS events
FROM all_events
WHERE {events}
GROUP BY ALL ORDER BY ALL"""


class MissingTelemetry(Detector[TelemetryRule]):
    """Fires for the whole flag, or for a variation that is silent alone."""

    kind = "telemetry_missing"
    bound_field = "for_"
    bound = None  # signals have no bound: it is the length of their window

    @property
    def reach(self) -> int:
        return _SEEN * (self.rule.for_ + STEP)

    def observe(self, events: pa.Table) -> Observations:
        """Return exposures and outcomes, with how long after the event each was published.

        The variation stands for the kind, too: it is the place of the kind in `TELEMETRY` times the number of
        variations, plus the variation.
        """
        parts = []
        for place, kind in enumerate(TELEMETRY):
            own = events.filter(pc.equal(events["kind"], kind))
            seen = self.as_observations(own, (published_at(own) - times(own["event_time"])).astype(float))
            parts.append(replace(seen, variation=seen.variation + place * len(self.contract.variations)))
        return together(parts)

    def watch(self, seen: Observations, stretch: TimeRange) -> Iterator[Watch]:
        windows, names = stretch.ends(), sorted(self.contract.variations)
        if not len(windows):
            return
        seen, length = seen.at(seen.time >= windows[0] - STEP - self.reach), -(-self.rule.for_ // STEP)
        is_unused = np.array([self.contract.state_at(int(end)) in _UNUSED for end in windows])
        for found in silences(*_counted(_arrivals(seen, len(names)), len(names), windows, length), length):
            is_over = partial(_is_over, found.numbers, found.is_unassigned | is_unused, windows)
            yield Watch(
                detector=self,
                variation=None if found.variation is None else names[found.variation],
                since=windows - self.rule.for_,
                until=windows,
                closeness=np.where(is_unused, 0, found.closeness),
                numbers=found.numbers,
                is_over=is_over,
            )

    def misfits(self, events: pa.Table, units: int) -> Iterator[str]:
        """Yield a problem if too few units have exposures, or outcomes, to notice when they stop."""
        seen, span, usual = without_outliers(self.observe(events)), self.rule.for_, math.inf
        for kind in range(len(TELEMETRY)):
            arrived = seen.at(seen.variation // len(self.contract.variations) == kind)
            if len(arrived) and np.ptp(arrived.time) >= span:
                count = len(np.unique(arrived.time // span * HASHES + arrived.unit))  # each once in each span
                usual = min(usual, count * span / np.ptp(arrived.time))
        if not has_stopped(usual) and units >= LEAST_UNITS:
            longer = math.ceil(2 * SURELY_SOME / usual * span / MINUTE)  # twice as many, as traffic varies
            yield (
                f"{self.name} needs {SURELY_SOME} units in {duration(span)}, there are about {usual:.0f}; "
                f"with for: {longer}m there would be enough"
            )

    def stopped(self, waiting: Mapping[int, int], now: int) -> Signal:
        """Return the signal for telemetry that no worker reads; `waiting` is the number of records by partition."""
        numbers = {"unread": sum(waiting.values()), "partitions": len(waiting)}
        return self.signal(None, now - self.rule.for_, now, numbers)

    def with_relay_backlog(self, signal: Signal, unread: int) -> Signal:
        """Return the signal with the records that the relay has not read yet, which may be the missing ones."""
        if not unread:
            return signal
        evidence = signal.evidence.model_copy(update={"numbers": {**signal.evidence.numbers, "relay_unread": unread}})
        summary = f"{signal.summary}; the relay is behind by {unread:,} records, see: evidence status"
        return signal.model_copy(update={"evidence": evidence, "summary": summary})

    def summary(self, signal: Signal) -> str:
        numbers, span = signal.evidence.numbers, duration(signal.time - signal.evidence.since)
        if "unread" in numbers:
            where = f"{numbers['unread']:,.0f} records in {numbers['partitions']:,.0f} partitions"
            return f"the pipeline has stopped: {where} were not read for {span}"
        missing, whose = _missing(numbers), f" of {signal.variation}" if signal.variation else ""
        events = f"{sum(numbers[f'usual_{name}'] for name in missing):,.0f}"
        return f"no {' and no '.join(missing)}{whose} for {span}, where there were {events} before"

    def scale(self) -> Scale:
        allowed = self.rule.for_
        title = "Minutes without exposures or outcomes"
        return Scale(title, "minutes", allowed / MINUTE, allowed, SURELY_SOME, _BOUNDS)

    def query(self, signal: Signal) -> str:
        return _QUERY.format(events=events_of(signal, "kind <> 'guardrail'", before=self.rule.for_))


class Silence(NamedTuple):
    """How long something has been silent at the end of each window."""

    variation: int | None
    """None for the whole flag."""
    closeness: Floats
    """As a share of what the rule allows, from 0. Back to 0 after twice that: the signal is raised by then."""
    numbers: Mapping[str, Floats]
    """The `minutes` of silence; the `units` that came in each span before it; how many `exposures` and `outcomes` the
    window has, and how many were usual before (`usual_exposures`, `usual_outcomes`).
    """
    is_unassigned: Booleans
    """Whether the other variations have the units of this one."""


def silences(events: Integers, units: Integers, length: int) -> Iterator[Silence]:
    """Yield the silence of the flag, and of each variation, at the end of each window.

    Given are the number of events, and of units, by kind, variation and step. Silence of `length` steps is too much.
    One kind of event that is missing is enough. A variation is not silent while the kind is missing in all of them:
    then the flag is. Nor is it if nobody is assigned to it any more.
    """
    end = np.arange(_SEEN * length - 1, events.shape[-1])  # of each window: its last step
    whole = events.sum(axis=1)
    comes = [
        ~is_next_to_none(_sums(kind, end, -(-length // 2)), _sums(kind, end - length, _SPANS * length) / _SPANS)
        for kind in whole
    ]
    parts = ((place, events[:, place], units[:, place]) for place in range(events.shape[1]))
    for variation, kinds, units_of in ((None, whole, units.sum(axis=1)), *parts):
        numbers = {"minutes": np.zeros(len(end)), "units": np.zeros(len(end))}
        is_unassigned = np.zeros(len(end), bool)
        for place, name in enumerate(("exposures", "outcomes")):
            came, usual = _sums(kinds[place], end, length), _usual(kinds[place], end - length, length)
            last = np.maximum.accumulate(np.where(kinds[place] > 0, np.arange(len(kinds[place])), 0))[end]
            last = np.where(is_next_to_none(came, usual), np.minimum(last, end - length), last)
            before = _usual(units_of[place], last, length)  # units, since one may have any number of events
            is_elsewhere = _unassigned(kinds[0], whole[0], last, end, length) & (variation is not None)
            is_unassigned |= is_elsewhere & (place == 0)
            is_silent = has_stopped(before) & ~is_elsewhere & (variation is None or comes[place])
            numbers["minutes"] = np.maximum(numbers["minutes"], is_silent * (end - last) * STEP / MINUTE)
            numbers["units"] = np.maximum(numbers["units"], before)
            numbers |= {name: came.astype(float), f"usual_{name}": usual.astype(float)}
        closeness = numbers["minutes"] * MINUTE / STEP / length
        yield Silence(variation, np.where(closeness < _SEEN - _SPANS, closeness, 0.0), numbers, is_unassigned)


def _arrivals(seen: Observations, variations: int) -> Observations:
    """Return the events at the times at which they are expected in Kafka.

    Outcomes that always come twelve minutes after they happened are not missing for twelve minutes. What delays the
    exposures of the same time as well, such as an outage or a backfill, does not count.
    """
    is_outcome, delay = seen.variation >= variations, seen.value
    exposures, outcomes = np.flatnonzero(~is_outcome), np.flatnonzero(is_outcome)
    if not len(exposures) or not len(outcomes):
        return seen
    exposures = exposures[np.argsort(seen.time[exposures], kind="stable")]
    usual = np.interp(seen.time[outcomes], seen.time[exposures], delay[exposures])
    later = max(int(np.median(delay[outcomes] - usual)), 0)
    return replace(seen, time=seen.time + later * is_outcome)


def _counted(seen: Observations, variations: int, windows: Integers, length: int) -> tuple[Integers, Integers]:
    """Return the number of events, and of units, by kind, variation and step, as far as the windows depend on them."""
    stop = int(windows[-1]) // STEP
    steps = len(windows) + _SEEN * length - 1
    seen = seen.at((seen.time >= (stop - steps) * STEP) & (seen.time < stop * STEP))
    place = seen.variation * steps + seen.time // STEP - (stop - steps)
    span = seen.time // (length * STEP) - (stop - steps) // length  # in which each unit counts once
    _, first = np.unique(span << 48 | seen.variation << 32 | seen.unit, return_index=True)
    shape = (len(TELEMETRY), variations, steps)
    events, units = (np.bincount(at, minlength=int(np.prod(shape))).reshape(shape) for at in (place, place[first]))
    return events, units


def _missing(numbers: Mapping[str, float]) -> list[str]:
    """Return which of `exposures` and `outcomes` were missing, given the numbers of a signal."""
    return [
        name
        for name in ("exposures", "outcomes")
        if (usual := numbers.get(f"usual_{name}", 0)) and is_next_to_none(numbers.get(name, 0), usual)
    ]


def _is_over(numbers: Mapping[str, Floats], is_unassigned: Booleans, windows: Integers, signal: Signal) -> Booleans:
    """Return in which windows the events are back, or nobody is assigned to the variation any more."""
    before = signal.evidence.numbers
    back = [numbers[name] > max(_BACK * before[f"usual_{name}"], 1) for name in _missing(before)]
    are_back = np.all(back, axis=0) if back else np.ones(len(windows), bool)  # or the pipeline had stopped
    return are_back | is_unassigned | (windows > signal.time + _LONGEST)


def _unassigned(of: Integers, whole: Integers, last: Integers, end: Integers, length: int) -> Booleans:
    """Return whether a variation lacks exposures after the step `last`, while the flag has about as many as before."""
    # Some exposures still come after the last outcome, and the variation may be back at the end.
    part, until = -(-length * 3 // 5), np.minimum(last + length * 4 // 5, end)
    own, all_ = (_usual(each, last, length) * part / length for each in (of, whole))
    lacking = all_ - _sums(whole, until, part)
    needed = np.max([_LOST * own, _CLEARLY * all_, _DEVIATIONS * np.sqrt(all_)], axis=0)
    is_silent: Booleans = _sums(of, until, part) <= _BACK * own
    return is_silent & (lacking < needed)  # type: ignore[no-any-return]


def _usual(of: Integers, last: Integers, length: int) -> Integers:
    """Return the least of what came in each of the spans before, the latest of which ends with the step `last`."""
    return np.min([_sums(of, last - span * length, length) for span in range(_SPANS)], axis=0)  # type: ignore[no-any-return]


def _sums(of: Integers, last: Integers, steps: int) -> Integers:
    """Return the sum of so many steps up to each of the steps `last`; before the first step there is nothing."""
    total = np.append(0, np.cumsum(of))
    return total[np.maximum(last + 1, 0)] - total[np.maximum(last + 1 - steps, 0)]  # type: ignore[no-any-return]
