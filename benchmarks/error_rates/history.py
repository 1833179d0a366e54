"""Measures what the history, a cap and a sum so far gain and risk, on arrays of returning users with heavy tails.

python -m benchmarks.error_rates.history [--experiments N]
"""

import argparse
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

import numpy as np

from contracts.flags import Metric, load_contract
from contracts.metrics.intervals import ControlAndCandidate, tuned_to
from readout.decide.comparison import ComparisonCriteria, MetricComparison, compare
from readout.observe.metrics.samples import sample_from, with_adjustment
from readout.observe.metrics.sums import sum_sample
from readout.observe.metrics.variance_reduction import differed_before
from readout.observed import SamplePair
from readout.statistics import ErrorBudget
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.cohorts.caps import NonZeroValues
from unit_metrics.cohorts.values import GroupValues
from unit_metrics.kernel.arrays import Floats

_DAYS: Final = 14
_NEW_SHARE: Final = 0.3
_CONTRACT: Final = load_contract(
    """
    flag: {key: route, type: string, variations: {control: a, candidate: b}}
    experiment:
      key: test
      metrics: {revenue: {event: order, field: amount, kind: mean, aggregate: sum, missing: 0, window: 14d, goal: increase, cap: p99}}
      primaryMetric: revenue
    """,  # noqa: E501 - a flag file
    "route.yaml",
)
_METRIC: Final[Metric] = _CONTRACT.plain_metrics[0]
_CRITERIA: Final = ComparisonCriteria(ErrorBudget(1, 1, tuned_to(_CONTRACT)).metric("primary"))


class Method(NamedTuple):
    """The features that a readout uses."""

    history: bool = False
    cap: bool = False
    so_far: bool = False


METHODS: Final = {
    "plain": Method(),
    "cap at p99": Method(cap=True),
    "history": Method(history=True),
    "both": Method(history=True, cap=True),
    "both, so far": Method(history=True, cap=True, so_far=True),
}


@dataclass(frozen=True)
class Users:
    """The users of an experiment with equal variations. They enter during 14 days."""

    history: Floats
    sums: Floats
    """A row for each user, with the sum after each day of its window."""
    entry_day: Integers
    is_candidate: Booleans

    @classmethod
    def draw(cls, rng: np.random.Generator, count: int, share: float) -> Self:
        habit = rng.lognormal(0, 1.2, count)
        before = rng.poisson(8 * habit * rng.lognormal(0, 0.4, count)) * rng.lognormal(0, 0.2, count)
        rate = 4 * habit * rng.lognormal(0, 0.4, count) / _DAYS
        orders = 1 + rng.poisson(rate[:, None], (count, _DAYS)).cumsum(axis=1)
        has_history = (rng.random(count) >= _NEW_SHARE) & (before > 0)
        sums = orders * rng.lognormal(0, 0.2, count)[:, None]
        return cls(np.where(has_history, before, np.nan), sums, np.arange(count) % _DAYS, rng.random(count) < share)

    def looks(self, method: Method) -> Iterator[tuple[bool, MetricComparison]]:
        """Yield for each of 14 daily readouts whether it shows a difference, and its comparison."""
        for day in range(_DAYS):
            age = np.maximum(day - self.entry_day, 0) if method.so_far else np.full(len(self.sums), _DAYS - 1)
            is_due = self.entry_day <= day
            totals = self.sums[np.arange(len(age)), age]
            elapsed = (age + 1) / _DAYS if method.so_far else None
            values = GroupValues(is_due, is_due, totals, history=self.history, elapsed=elapsed)

            limits = NonZeroValues.of(values).limits(_METRIC.cap) if method.cap and _METRIC.cap else None
            comparison = compare(self._pair(limits.apply(values) if limits else values, method), _METRIC, _CRITERIA)
            hides_harm = limits and compare(self._pair(values, method), _METRIC, _CRITERIA).finding == "worse"
            yield bool(hides_harm) or comparison.finding in {"better", "worse"}, comparison

    def _pair(self, values: GroupValues, method: Method) -> SamplePair:
        weights = np.ones(len(self.sums))
        sides = (np.flatnonzero(self.is_candidate == is_candidate) for is_candidate in (False, True))
        control, candidate = (sum_sample(values, weights, rows, with_history=method.history) for rows in sides)
        plain = ControlAndCandidate(sample_from(control), sample_from(candidate))
        adjusted = with_adjustment(*plain, control, candidate)
        return plain if differed_before(adjusted, _CONTRACT) else adjusted


def measure(count: int, share: float, method: Method, experiments: int) -> tuple[float, float]:
    """Return the share of the experiments with a false result, and the median width of the last relative interval."""
    rng = np.random.default_rng(1)
    false_results = 0
    widths = []
    for _ in range(experiments):
        looks = [*Users.draw(rng, count, share).looks(method)]
        false_results += any(differs for differs, _ in looks)
        if (effect := looks[-1][1].effect) and effect.relative:
            widths.append(effect.relative.high - effect.relative.low)
    return false_results / experiments, float(np.median(widths))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--experiments", type=int, default=400)
    experiments = parser.parse_args().experiments

    print(f"| users, candidate's share | {' | '.join(METHODS)} |")
    for count, share in ((6_000, 0.5), (6_000, 0.05), (600, 0.5)):
        results = [measure(count, share, method, experiments) for method in METHODS.values()]
        cells = (f"{rate:.1%}, {(width / results[0][1]) ** 2:.2f}" for rate, width in results)
        print(f"| {count:,}, {share:.0%} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
