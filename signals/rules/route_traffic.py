"""The requests of a flag, as the comparison of a route with its own past needs them. Pure."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, get_args

import numpy as np
from msgspec.structs import replace

from contracts.durations import HOUR, MINUTE, Instant
from signals.signal import HarmKind
from signals.statistics.unusual import ValueLog
from signals.statistics.usual import MIN_VISITS, Figures, HourSummary, RouteBaseline
from sinks.formats.arrays import Integers
from unit_metrics.kernel.call_events import CallEvents
from unit_metrics.kernel.call_outcomes import durations
from unit_metrics.kernel.requests import Requests

_SETTLING_TIME: Final = 10 * MINUTE
"""An hour is summarised this long after its end, when its timeouts and delayed events have arrived."""


@dataclass(frozen=True)
class RouteTraffic:
    """The requests that ended at or after `since` (µs). They are assembled on first use. Variations are numbers.

    A request ends at its start plus its latency. Unlike the time of its publication, a backtest knows that too.
    """

    events: CallEvents
    since: Instant
    _logs: dict[tuple[int, HarmKind], ValueLog] = field(default_factory=dict)

    def log(self, variation: int, kind: HarmKind) -> ValueLog:
        """Return the values of a variation's requests. Latency and cost count only for a model's usable answers."""
        if (variation, kind) not in self._logs:
            requests = self.requests
            is_unusable = (~requests.is_usable).astype(float)
            values = {"unusable": is_unusable, "slow": requests.latency, "expensive": requests.cost}[kind]
            is_counted = requests.variation == variation
            if kind != "unusable":
                is_counted &= requests.is_usable & ~requests.is_cached & (values > 0)
            rows = np.flatnonzero(is_counted)
            self._logs[variation, kind] = ValueLog(self._ends[rows], requests.unit[rows], values[rows])
        return self._logs[variation, kind]

    def between(self, variation: int, since: Instant, until: Instant) -> Requests:
        """Return a variation's requests that ended in a span of time."""
        rows = np.arange(*np.searchsorted(self._ends, [since, until]))
        return self.requests.at(rows[self.requests.variation[rows] == variation])

    def main_model(self, variation: int, since: Instant, until: Instant) -> str | None:
        """Return the model that gave most answers. A failed request names no snapshot, so it is left out."""
        requests = self.between(variation, since, until)
        models = Counter[str](filter(None, self.events.model[requests.last_attempt[requests.is_answered]]))
        return max(sorted(models), key=models.__getitem__, default=None)

    def count_exposures(self, variation: int, since: Integers, until: Integers) -> Integers:
        """Count a variation's exposures in each of these spans. This needs no requests, so it is quick."""
        first, stop = np.searchsorted(self.exposure_times.get(variation, []), [since, until])
        return np.asarray(stop - first)

    def extend(self, baseline: RouteBaseline, variation: int, now: Instant) -> RouteBaseline:
        """Return a variation's baseline with the hours that have ended since it was last extended."""
        through = summarised_through(now)
        if through <= baseline.through:
            return baseline

        times = self.exposure_times.get(variation, [through])
        new_hours = self._summarise(variation, baseline.through, through) if times[0] < through else ()
        return replace(baseline, hours=[*baseline.hours, *new_hours], through=through)

    @cached_property
    def exposure_times(self) -> dict[int, Integers]:
        """The sorted times of each variation that has exposures."""
        times = self.events.time[self.events.is_exposure]
        variations = self.events.variation[self.events.is_exposure]
        return {number: np.sort(times[variations == number]) for number in np.unique(variations).tolist()}

    @cached_property
    def requests(self) -> Requests:
        """In order of their ends."""
        longest = int(durations(self.events.latency).max(initial=0))
        requests = self.events.requests(self.since - longest)
        return requests.at(np.argsort(_end_times(requests), kind="stable"))

    @cached_property
    def _ends(self) -> Integers:
        return _end_times(self.requests)

    def _summarise(self, variation: int, since: Instant, until: Instant) -> Iterator[HourSummary]:
        times = self.log(variation, "unusable").between(since, until).time
        for start in np.unique(times // HOUR * HOUR).tolist():
            figures = {}
            for kind in get_args(HarmKind):
                log = self.log(variation, kind).between(start, start + HOUR)
                if round(log.visit_weights.sum()) >= MIN_VISITS:
                    figures[kind] = Figures.of(log.value, log.visit_weights)
            if figures:
                yield HourSummary(start, figures, self.main_model(variation, start, start + HOUR))


def summarised_through(now: Instant) -> Instant:
    """Return the end of the newest hour that can be summarised at a time."""
    return (now - _SETTLING_TIME) // HOUR * HOUR


def _end_times(requests: Requests) -> Integers:
    return requests.first_start + durations(requests.latency)
