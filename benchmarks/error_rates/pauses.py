"""Measures how often a test that was paused and resumed expands a candidate, on arrays of returning users.

python -m benchmarks.error_rates.pauses [--experiments N]
"""

import argparse
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal, NamedTuple, get_args

import numpy as np

from contracts.durations import DAY, HOUR, MINUTE
from readout.statistics import ErrorBudget
from readout.thresholds import MIN_CONTRAST
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.experiments.pauses import PausedWindows
from unit_metrics.kernel.arrays import Floats
from unit_metrics.kernel.spans import TimeSpan

MetricKind = Literal["visits", "count", "retention"]
"""`visits`: a user's mean over all visits, with `minimumWindow: 1d`. `count`: the successes of a user's first week,
which lacks those of the pause. `retention`: whether a user stays after a week, to which control's visits contribute.
"""

PAUSES: Final = {"none": 0, "20 minutes": 20 * MINUTE, "8 hours": 8 * HOUR, "3 days": 3 * DAY}

_USERS: Final = 2_000
_TEST: Final = 14 * DAY
_WEEK: Final = 7 * DAY
_PLAYED_DAYS: Final = 24
_STARTS: Final = (DAY + 9 * HOUR, 9 * DAY + 9 * HOUR)
_BUDGET: Final = ErrorBudget(candidates=1, metrics=3, tuned_to=_USERS, has_planned_end=True)
_ASSIGNMENTS: Final = 50
_SUCCESS: Final = 0.5
_EFFECTS: Final = {"visits": 0.035, "count": 0.07, "retention": 0.07}
"""The margin, and the gain of a better candidate, as a chance of success per visit or per user."""


class Expansions(NamedTuple):
    """The shares of tests that expand a candidate."""

    equal_wins: float
    better_wins: float
    equal_passes: float
    worse_passes: float
    """With the goal `as_good`, for a candidate that is worse by exactly the margin."""
    worse_passes_uncorrected: float


class _Look(NamedTuple):
    """What one readout knows about each user who counts."""

    users: Integers
    visits: Integers
    paused_visits: Integers
    contrast: float


@dataclass(frozen=True)
class PausedTest:
    """A test of two weeks, with daily looks and a final analysis. Users come about once a day, in the daytime."""

    metric: MetricKind
    pause: TimeSpan

    def play(self, experiments: int) -> Expansions:
        """Return the expansions in this many tests, which differ in their assignment and their outcomes."""
        effect = _EFFECTS[self.metric]
        margin = effect
        if self.metric == "count":
            margin *= PausedTest(self.metric, TimeSpan(0, 0)).looks[-1].visits.mean()

        contrast = np.array([look.contrast for look in self.looks])
        equal, better, worse = (self._lower_limits(gain, experiments) for gain in (0, effect, -effect))

        def passes(limits: Floats, contrast: Floats) -> Booleans:
            return (limits > 0) | ((limits > -margin * contrast) & (contrast >= MIN_CONTRAST))

        findings = (
            equal > 0,
            better > 0,
            passes(equal, contrast),
            passes(worse, contrast),
            passes(worse, np.ones_like(contrast)),
        )
        return Expansions(*(float(finding.any(axis=1).mean()) for finding in findings))

    @cached_property
    def looks(self) -> list[_Look]:
        """The daily looks until the last window has ended, followed by the final analysis."""
        user, time = _draw_visits()
        is_paused = self.pause.contains(time)
        deadline = _TEST + self.pause.length
        entry = np.full(_USERS, _PLAYED_DAYS * DAY)
        np.minimum.at(entry, user[~is_paused], time[~is_paused])
        window = DAY if self.metric == "visits" else _WEEK

        traffic = np.sort(time), np.arange(len(time))
        windows = PausedWindows([self.pause], traffic, grows=self.metric == "count")

        looks = []
        for now in [*range(window + DAY, deadline + window, DAY), deadline + window]:
            users = np.flatnonzero(entry + window <= now)
            ends = np.maximum(entry + window, min(now, deadline) if self.metric == "visits" else 0)
            in_window = (time >= entry[user]) & (time < ends[user])
            visits = np.bincount(user[in_window & ~is_paused], minlength=_USERS)[users]
            paused = np.bincount(user[in_window & is_paused], minlength=_USERS)[users]
            paused_share, weight = windows.sum_shares(entry[users], window, visits)
            looks.append(_Look(users, visits, paused, 1 if self.metric == "visits" else 1 - paused_share / weight))
        return [*looks, looks[-1]]

    def _lower_limits(self, gain: float, experiments: int) -> Floats:
        """Return the lower confidence limit of the candidate's gain, by test and look.

        Each draw of outcomes serves for `_ASSIGNMENTS` tests, which assign the users differently.
        """
        rng = np.random.default_rng(1)
        is_candidate = rng.random((_USERS, _ASSIGNMENTS)) < 0.5
        chance = _SUCCESS + rng.uniform(-0.2, 0.2, _USERS)
        visitor = np.arange(_USERS).repeat(self._visit_counts)
        drawn_for = np.arange(_USERS) if self.metric == "retention" else visitor
        luck = rng.random((experiments // _ASSIGNMENTS, len(drawn_for)), np.float32) - chance[drawn_for]

        limits = []
        looks = zip(self.looks, self._values(luck, 0), self._values(luck, gain), strict=True)
        for number, (look, control, candidate) in enumerate(looks, 1):
            control_mean, control_variance = _mean_and_variance(control, ~is_candidate[look.users])
            mean, variance = _mean_and_variance(candidate, is_candidate[look.users])
            level = _BUDGET.final if number == len(self.looks) else _BUDGET.metric("primary")
            error = level.critical_value(len(look.users)) * np.sqrt(control_variance + variance)
            limits.append((mean - control_mean - error).ravel())
        return np.column_stack(limits)

    def _values(self, luck: Floats, gain: float) -> Iterator[Floats]:
        """Yield for each look the users' values, by draw. A `luck` below the gain is a success."""
        if self.metric == "retention":
            for look in self.looks:
                yield 1.0 * (luck[:, look.users] < gain * look.visits / (look.visits + look.paused_visits))
            return

        successes = np.pad((luck < gain).cumsum(axis=1, dtype=np.int32), [(0, 0), (1, 0)])
        first_visits = self._visit_counts.cumsum() - self._visit_counts
        for look in self.looks:
            first = first_visits[look.users]
            totals = successes[:, first + look.visits] - successes[:, first]
            yield totals / (look.visits if self.metric == "visits" else 1)

    @cached_property
    def _visit_counts(self) -> Integers:
        """How many visits of each user count in the end."""
        counts = np.zeros(_USERS, np.int64)
        counts[self.looks[-1].users] = self.looks[-1].visits
        return counts


def _draw_visits() -> tuple[Integers, Integers]:
    """Return the user and the time of each visit. Some users come far more often than others."""
    rng = np.random.default_rng(0)
    user = np.arange(_USERS).repeat(rng.poisson(_PLAYED_DAYS * rng.lognormal(-0.5, 1, _USERS)))
    hours = rng.normal(13, 4, len(user)) % 24
    return user, rng.integers(_PLAYED_DAYS, size=len(user)) * DAY + (hours * HOUR).astype(np.int64)


def _mean_and_variance(values: Floats, is_member: Booleans) -> tuple[Floats, Floats]:
    """Return a variation's mean and the variance of that mean, by draw and assignment."""
    weights = is_member / is_member.sum(axis=0)
    mean = values @ weights
    return mean, (values**2 @ weights - mean**2) / (is_member.sum(axis=0) - 1)


def _table(experiments: int) -> Iterator[str]:
    """Yield the rows, each with the worse result of a pause on day 2 and a pause on day 10."""
    yield "| metric | pause | equal wins | worse passes | without the contrast | better wins | equal passes |"
    yield "|---|---|---:|---:|---:|---:|---:|"
    for metric in get_args(MetricKind):
        for title, length in PAUSES.items():
            starts = _STARTS if length else _STARTS[:1]
            results = [PausedTest(metric, TimeSpan(start, start + length)).play(experiments) for start in starts]
            most, least = Expansions(*np.max(results, axis=0)), Expansions(*np.min(results, axis=0))
            wrong = (f"{share:.1%}" for share in (most.equal_wins, most.worse_passes, most.worse_passes_uncorrected))
            right = (f"{share:.0%}" for share in (least.better_wins, least.equal_passes))
            yield f"| {' | '.join([metric, title, *wrong, *right])} |"


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--experiments", type=int, default=10_000)
    for line in _table(parser.parse_args().experiments):
        print(line, flush=True)


if __name__ == "__main__":
    _main()
