"""What is usual for a route: a summary of each of its hours, and the limits that follow from the last week. Pure.

The median of the hours is *typical*, and their 95th percentile is the *worst ordinary* value. For example, the hours'
mean latency is typically 2 s, and 3.5 s on busy afternoons. The limit is then 7 s, twice the worst ordinary value.

A latency or cost that *recurs* at the same hour, daily or weekly, raises the limit for that hour alone. For example, a
job has cost five times as much at 02:00 on three nights. On the fourth, the limit at that hour is ten times typical.
Unusable answers never recur in this sense: a nightly outage is still an outage.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, Self

import msgspec
import numpy as np

from contracts.durations import DAY, HOUR, Instant
from signals.signal import HarmKind
from unit_metrics.kernel.arrays import Floats

MIN_HOURS: Final = 3
"""How many hours must have a summary before anything counts as usual."""

MIN_VISITS: Final = 5
"""An hour with fewer visits has no summary."""

HISTORY: Final = 7 * DAY
RECENT: Final = 2 * HOUR
"""An hour counts from this long after its start, so that harm in the current and the previous hour is not usual."""

LONGEST_PATTERN: Final = 14 * DAY
PATTERNS: Final = (range(DAY, HISTORY + 1, DAY), (HISTORY, LONGEST_PATTERN))
"""How long ago the same time was, for a daily and for a weekly pattern."""

_REPEATS: Final = (3, 2)
"""By pattern: how many of those hours must have had a value. In real workloads, two of seven often do by chance."""

QUANTILES: Final = (0.5, 0.9)

_UNUSABLE_MARGIN: Final = 0.25
_MAX_UNUSABLE_MARGIN: Final = 0.5
_FACTOR: Final = 2
_MAX_FACTOR: Final = 8
"""The maximums apply to the typical value. Without them, a long incident would hide its own repeat."""

_BRIEF_JOB_FACTOR: Final = 1.25
"""A job of 20 minutes is diluted in its hour's mean, but raises its 90th percentile to about the job's own mean."""


class Figures(NamedTuple):
    """The latency or cost of some requests. For unusable answers, only the mean matters: it is their share."""

    mean: float
    median: float
    p90: float

    @classmethod
    def of(cls, values: Floats, weights: Floats) -> Self:
        quantiles = np.quantile(values, QUANTILES, weights=weights, method="inverted_cdf")
        figures = [np.average(values, weights=weights), *quantiles]
        return cls(*(float(f"{figure:.4g}") for figure in figures))  # short, because they are stored


_NO_FIGURES: Final = Figures(0, 0, 0)


class HourSummary(msgspec.Struct, frozen=True):
    """The requests of a variation that ended in one hour."""

    start: Instant
    figures: Mapping[HarmKind, Figures]
    """A kind is absent if too few requests report it."""
    model: str | None = None
    """The model that gave the most answers, with its snapshot."""


class UsualRange(NamedTuple):
    """The 5th, 50th and 95th percentile of the hours' figures."""

    best: Figures
    typical: Figures
    worst: Figures
    hours: int
    model: str | None
    """That of the newest hour."""
    recurring: Figures = _NO_FIGURES
    """The highest figures that recur at this time of the day or week."""

    @classmethod
    def of(cls, hours: Sequence[HourSummary], kind: HarmKind) -> Self | None:
        """Return the range of these hours; None if they are too few."""
        figures = [hour.figures[kind] for hour in hours if kind in hour.figures]
        if len(figures) < MIN_HOURS:
            return None
        best, typical, worst = map(Figures._make, np.percentile(figures, [5, 50, 95], axis=0).tolist())
        return cls(best, typical, worst, len(figures), hours[-1].model)

    def unusable_limit(self, min_margin: float) -> float:
        """Return the share of unusable answers above which harm is gross: 25 points above the worst ordinary share."""
        margin = max(_UNUSABLE_MARGIN, min_margin)
        return min(self.worst.mean + margin, self.typical.mean + _MAX_UNUSABLE_MARGIN)

    def limits(self, min_factor: float) -> Figures:
        """Return the latency or cost above which harm is gross. It is at least `min_factor` times the typical value."""
        typical = np.array(self.typical)
        from_worst = np.minimum(_FACTOR * np.array(self.worst), _MAX_FACTOR * typical)
        ordinary = Figures._make(np.maximum(from_worst, min_factor * typical).tolist())
        mean, median, p90 = np.maximum(ordinary, _FACTOR * np.array(self.recurring)).tolist()
        if p90 > ordinary.p90:  # the work of a job, not the long tail that every hour has
            mean = max(mean, _BRIEF_JOB_FACTOR * self.recurring.p90)
        return Figures(mean, median, p90)


class RouteBaseline(msgspec.Struct, frozen=True):
    """The past of one variation."""

    hours: Sequence[HourSummary] = ()
    """Oldest first."""
    through: Instant = 0
    """All hours that began before this time are summarised."""
    route: Mapping[str, str] = {}
    """The `parts` of the variation's route in the flag file."""
    restarts: Sequence[tuple[int, HarmKind | None]] = ()
    """When the past stopped counting: for all kinds with a new route, and for one kind with an acknowledgement."""

    def restart_times(self, kind: HarmKind) -> list[int]:
        return [time for time, restarted in self.restarts if restarted in {None, kind}]

    def hours_at(self, time: Instant, kind: HarmKind) -> list[HourSummary]:
        """Return the hours of the week before a time, since the last restart."""
        restart = max((restart for restart in self.restart_times(kind) if restart <= time), default=0)
        since = max(restart, time - RECENT - HISTORY + 1)
        return [hour for hour in self.hours if since <= hour.start <= time]

    def usual_at(self, time: Instant, kind: HarmKind) -> UsualRange | None:
        """Return what counts as usual at a time; None without enough history."""
        counted_hours = [hour for hour in self.hours_at(time, kind) if hour.start <= time - RECENT]
        usual = UsualRange.of(counted_hours, kind)
        return usual and usual._replace(recurring=self._recurring_at(time, kind))

    def _recurring_at(self, time: Instant, kind: HarmKind) -> Figures:
        """Return the figures that recur in the hour of `time` or the hour before, which a tested span may reach into.

        Only a new route erases a pattern. Otherwise, acknowledging each night's warning would make it come for ever.
        """
        new_routes = [restart for restart, restarted in self.restarts if restarted is None and restart <= time]
        since = max(new_routes, default=0)
        by_start = {hour.start: hour.figures.get(kind, _NO_FIGURES) for hour in self.hours if hour.start >= since}
        this_hour = time // HOUR * HOUR

        recurring = [
            np.sort([by_start.get(start - age, _NO_FIGURES) for age in ages], axis=0)[-repeats]
            for ages, repeats in zip(PATTERNS, _REPEATS, strict=True)
            for start in (this_hour, this_hour - HOUR)
        ]
        return Figures._make(np.max(recurring, axis=0).tolist())
