"""Measures how often the readout says that an effect has changed, or holds a candidate for its later visits.

python -m benchmarks.error_rates.over_time [--experiments 400]

Each test has a look after every day. The visits are arrays, and the readout's own functions judge their statistics.
"""

import argparse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np

from contracts.flags import Metric
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from readout.decide.comparison import ComparisonCriteria
from readout.decide.effect_change import find_change, later_visits, loss_in_best_case
from readout.decide.proofs.hidden_harm import find_harmed_span
from readout.observed import MetricSample, SpanSamples
from readout.result import SpanKind, TimeBasis
from readout.statistics import ErrorBudget
from readout.thresholds import LATER_VISIT_DAYS
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.kernel.arrays import Floats

_SOLVED: Final = Metric(
    "solved", "done", "solved", "mean", "mean", 0, "increase", role="primary", has_share_values=True
)
_BUDGET: Final = ErrorBudget(candidates=1, metrics=1, tuned_to=5_000)


class Rates(NamedTuple):
    """The shares of tests in which any look gave the sentence, or held the candidate."""

    changed: float
    held: float


class _Visits(NamedTuple):
    """The users of one variation. The arrays of counts have a column per day, with the sums before that day."""

    entry_day: Integers
    visits: Integers
    solved: Integers


@dataclass(frozen=True)
class Service:
    """Users whose own success rates are between 25% and 85%, and who visit at most once a day."""

    users: int = 3_000
    days: int = 21
    entry_days: int = 21
    return_chance: float = 0.2
    gain: Callable[[Integers, Integers], Floats | float] = lambda _day, _age: 0.05
    """The candidate's gain, by calendar day and by day since entry."""
    control_loses_weak_users: bool = False
    only_failures_return: bool = False

    def play(self, experiments: int) -> Rates:
        rng = np.random.default_rng(0)
        results = [self._play_one(rng) for _ in range(experiments)]
        return Rates(*np.mean(results, axis=0).tolist())

    def _play_one(self, rng: np.random.Generator) -> tuple[bool, bool]:
        variations = ControlAndCandidate(self._draw(rng, is_candidate=False), self._draw(rng, is_candidate=True))
        harm_criteria = ComparisonCriteria(_BUDGET.recent(2))  # the metric and the failure rate
        has_changed = is_held = False
        for today in range(2, self.days + 1):
            spans = [*_spans(variations, today)]
            has_changed = has_changed or find_change(spans, _SOLVED, _BUDGET.change(1)) is not None

            overall = _sample(variations, today, "calendar", "all", 0, today)
            best_cases = {
                str(span.start): pair for span in later_visits(spans) if (pair := loss_in_best_case(span, _SOLVED))
            }
            if overall and not is_held:
                is_held = find_harmed_span(_SOLVED, overall.pair, best_cases, harm_criteria) is not None
        return has_changed, is_held

    def _draw(self, rng: np.random.Generator, *, is_candidate: bool) -> _Visits:
        shape = (self.users // 2, self.days)
        entry_day = rng.integers(0, self.entry_days, shape[0])
        own_rate = rng.uniform(0.25, 0.85, (shape[0], 1))
        day = np.arange(self.days)
        age = day - entry_day[:, None]
        is_solved = rng.random(shape) < own_rate + is_candidate * self.gain(day, age)

        stays: Booleans = np.ones((shape[0], 1), bool)
        if self.control_loses_weak_users and not is_candidate:
            stays = own_rate > 0.55
        if self.only_failures_return:  # the candidate finishes the easy cases for good
            stays = own_rate < (0.55 if is_candidate else 0.85)
        is_visit = (age == 0) | ((age > 0) & stays & (rng.random(shape) < self.return_chance))
        before = (np.pad(counts.cumsum(axis=1), [(0, 0), (1, 0)]) for counts in (is_visit, is_visit & is_solved))
        return _Visits(entry_day, *before)


def _spans(variations: ControlAndCandidate[_Visits], today: int) -> Iterator[SpanSamples]:
    length = min(today // 2, 7)
    spans = [
        _sample(variations, today, "calendar", "first", 0, length),
        _sample(variations, today, "calendar", "latest", today - length, today),
        _sample(variations, today, "since_entry", "day", 0, 1),
        *(_sample(variations, today, "since_entry", "latest", age, today) for age in LATER_VISIT_DAYS if age < today),
    ]
    return filter(None, spans)


def _sample(  # noqa: PLR0917 - the fields of a span
    variations: ControlAndCandidate[_Visits], today: int, basis: TimeBasis, kind: SpanKind, start: int, end: int
) -> SpanSamples | None:
    samples, presence = [], []
    for users in variations:
        rows = np.arange(len(users.entry_day))
        offset = users.entry_day * (basis == "since_entry")
        first, last = np.minimum(offset + start, today), np.minimum(offset + end, today)
        visits, solved = (sums[rows, last] - sums[rows, first] for sums in (users.visits, users.solved))
        values = solved[visits > 0] / visits[visits > 0]
        if len(values) < 2:
            return None
        summary = SummaryStats(len(values), float(values.mean()), float(values.var(ddof=1)))
        samples.append(MetricSample(summary, len(values), len(values), 1.0))
        presence.append(len(values) / np.count_nonzero((first < today) & (users.entry_day < last)))
    return SpanSamples(basis, kind, start, end, ControlAndCandidate(*samples), ControlAndCandidate(*presence))


SERVICES: Final = {
    "steady; nobody returns": Service(return_chance=0),
    "steady; users return": Service(),
    "steady; the same users throughout": Service(entry_days=2, return_chance=0.5),
    "no effect; 8 weeks": Service(6_000, days=56, entry_days=56, return_chance=0.05, gain=lambda _day, _age: 0),
    "steady; control loses its weaker users": Service(control_loses_weak_users=True),
    "steady; only the candidate's hard cases return": Service(only_failures_return=True),
    "+22, +5 and −4 points by week": Service(gain=lambda day, _age: np.array([0.22, 0.05, -0.04])[day // 7]),
    "+14 points on the first day, then +3": Service(gain=lambda _day, age: np.where(age, 0.03, 0.14)),
    "+22 points on the first day, then +3; few return": Service(
        return_chance=0.04, gain=lambda _day, age: np.where(age, 0.03, 0.22)
    ),
    "+14 points on the first day, then −12": Service(gain=lambda _day, age: np.where(age, -0.12, 0.14)),
}


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--experiments", type=int, default=400)
    experiments = parser.parse_args().experiments
    print("| effect | called changed | held for later visits |\n|---|---:|---:|")
    for title, service in SERVICES.items():
        rates = service.play(experiments)
        print(f"| {title} | {rates.changed:.1%} | {rates.held:.1%} |", flush=True)


if __name__ == "__main__":
    _main()
