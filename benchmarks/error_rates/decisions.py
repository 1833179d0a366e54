"""Measures three rules of the readout on simulated statistics: the error budget, segments, and `minimumWindow`.

python -m benchmarks.error_rates.decisions {budget,segments,visits} [--experiments N]
"""

import argparse
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from contracts.flags import Metric
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from contracts.metrics.margins import Margin
from readout.decide.comparison import ComparisonCriteria, MetricComparison, compare, looks_worse
from readout.observed import MetricSample
from readout.statistics import ATTRITION_LEVEL, ConfidenceLevel, ErrorBudget

Floats = npt.NDArray[np.float64]

_BUDGET: Final = ErrorBudget(candidates=1, metrics=3, tuned_to=5_000, has_planned_end=True)
_SEGMENTS: Final = 10
_SOLVED: Final = Metric("solved", "done", "solved", "proportion", "last", 0, "increase", role="primary")
_COST: Final = Metric("cost", "done", "cost", "mean", "sum", 0, "decrease", role="guardrail", margin=Margin.of("40%"))
_DAYS: Final = 28
_RAMP_DAY: Final = 7


def total_errors(units: int, looks: int, experiments: int) -> tuple[float, float]:
    """Return the false winners and the false passes of all looks and the final analysis together, for normal values."""
    steps = np.arange(1, looks + 1)
    scores = np.random.default_rng(1).standard_normal((experiments, looks), np.float32).cumsum(axis=1) / np.sqrt(steps)
    return _errors(scores, units * steps // looks)


def segment_holds(units: int, gain_in_segment: float, experiments: int) -> float:
    """Return the share of tests in which one of ten segments holds a candidate.

    The candidate solves 4 points more than control's 65%, except in one segment. It costs 30% more, of 40% allowed.
    """
    rng = np.random.default_rng(1)
    shape = (2, _SEGMENTS, units // 2 // _SEGMENTS)
    rates = np.full(shape, 0.65)
    rates[1, 1:] += 0.04
    rates[1, 0] += gain_in_segment

    def is_held() -> bool:
        costs = rng.lognormal(0, 1, shape)
        costs[1] *= 1.3
        return _has_worse_segment(_SOLVED, 1.0 * (rng.random(shape) < rates)) or _has_worse_segment(_COST, costs)

    return sum(is_held() for _ in range(experiments)) / experiments


@dataclass(frozen=True, slots=True)
class Visits:
    """Four weeks of returning users, who accept 30% of their suggestions on average."""

    users: int = 600
    spread: float = 1.0
    """The standard deviation of the logarithm of a user's visits per day, whose mean is 1."""
    gain: float = 0.0
    first_share: float = 0.5
    """The candidate's share of the new users in the first week. After a ramp, all users accept 5 points more."""
    late_share: float = 0.0
    """The share of control's outcomes that come on the next day."""
    leaving: tuple[float, float] = (0.0, 0.0)
    """The daily chance that a user who accepts less than the average leaves, in control and in the candidate."""

    def play(self, experiments: int, wait: int = 1) -> dict[str, Floats]:
        """Return the results of `_play_once`, with a row per test."""
        rng = np.random.default_rng(1)
        with np.errstate(invalid="ignore"):  # no user counts on the first day
            tests = [self._play_once(rng, wait) for _ in range(experiments)]
        return {name: np.array([test[name] for test in tests]) for name in tests[0]}

    def _play_once(self, rng: np.random.Generator, wait: int) -> dict[str, Floats]:
        """Return each day's units, and each aggregate's effect in standard errors. Users count after `wait` days."""
        days = np.arange(_DAYS)[:, None]
        visits = rng.poisson(rng.lognormal(-(self.spread**2) / 2, self.spread, self.users), (_DAYS, self.users))
        entry = (visits > 0).argmax(axis=0)
        is_candidate = rng.random(self.users) < np.where(entry < _RAMP_DAY, self.first_share, 0.5)

        taste = rng.uniform(-0.2, 0.2, self.users)
        leaving = np.take(self.leaving, is_candidate) * (taste < 0)
        visits *= (days - entry) * leaving <= rng.exponential(size=self.users)
        has_ramp = self.first_share != 0.5
        rates = 0.3 + taste + self.gain * is_candidate + 0.05 * has_ramp * (days >= _RAMP_DAY)
        accepted = rng.binomial(visits, rates)

        outcomes = np.stack([accepted, visits - accepted])
        yes, no = outcomes.cumsum(axis=1) - rng.binomial(outcomes, self.late_share * ~is_candidate)
        is_counted = (days >= entry + wait) & (yes + no > 0)
        share = np.where(entry < _RAMP_DAY, self.first_share, 0.5)
        control_weights = is_counted * ~is_candidate * share
        candidate_weights = is_counted * is_candidate * (1 - share)

        def score(totals: Floats, sizes: Floats | int = 1) -> Floats:
            control, control_variance = _ratio(totals, sizes, control_weights)
            candidate, candidate_variance = _ratio(totals, sizes, candidate_weights)
            return (candidate - control) / np.sqrt(control_variance + candidate_variance)

        per_user = score(yes / np.maximum(yes + no, 1))
        per_event = score(yes, yes + no)
        last_age = np.maximum.accumulate(days * (np.diff(yes + no, axis=0, prepend=0) > 0)) - entry
        has_attrition = abs(score(last_age)) > ATTRITION_LEVEL.critical_value(self.users)
        return {
            "units": is_counted.sum(axis=1),
            "mean": per_user,
            "each": np.where(has_attrition, np.minimum(per_user, per_event), per_event),
            "unchecked": per_event,
        }


def _days_to_win(tests: dict[str, Floats], aggregate: str, level: ConfidenceLevel) -> float:
    """Return the median days until a sequential test shows the gain; infinite if that is over four weeks."""
    wins = tests[aggregate] > _critical_values(level, tests["units"].mean(axis=0))
    return float(np.median(np.where(wins.any(axis=1), wins.argmax(axis=1) + 1, np.inf)))


def _errors(scores: Floats, units: Floats) -> tuple[float, float]:
    """Return how often the primary metric wins and a guardrail passes. `scores` has a row of looks per test."""

    def share_beyond(sequential: ConfidenceLevel, final: ConfidenceLevel) -> float:
        in_any_look = (scores > _critical_values(sequential, units)).any(axis=1)
        return float(np.mean(in_any_look | (scores[:, -1] > final.critical_value(int(units[-1])))))

    winners = share_beyond(_BUDGET.metric("primary"), _BUDGET.final)
    return winners, share_beyond(_BUDGET.guardrail_limit, _BUDGET.final_guardrail_limit)


def _critical_values(level: ConfidenceLevel, units: Floats) -> Floats:
    return np.array([level.critical_value(max(int(count), 1)) for count in units])


def _ratio(totals: Floats, sizes: Floats | int, weights: Floats) -> tuple[Floats, Floats]:
    """Return each day's ratio of weighted sums, and its variance by the delta method."""
    size = (weights * sizes).sum(axis=1)
    ratio = (weights * totals).sum(axis=1) / size
    return ratio, ((weights * (totals - ratio[:, None] * sizes)) ** 2).sum(axis=1) / size**2


def _has_worse_segment(metric: Metric, values: Floats) -> bool:
    """`values` is indexed by variation, segment and unit."""
    criteria = ComparisonCriteria(_BUDGET.segment_difference(metric.role, _SEGMENTS))

    def compare_variations(variations: Floats) -> MetricComparison:
        samples = (
            MetricSample(
                SummaryStats(variation.size, variation.mean(), variation.var(ddof=1)), variation.size, variation.size, 1
            )
            for variation in variations
        )
        return compare(ControlAndCandidate(*samples), metric, criteria)

    overall = compare_variations(values)
    return any(looks_worse(compare_variations(values[:, segment]), metric, overall) for segment in range(_SEGMENTS))


def _budget_table(experiments: int) -> Iterator[str]:
    yield "| units | looks | false winners | false passes |\n|---:|---:|---:|---:|"
    for units in 5_000, 50_000, 500_000:
        for looks in 14, 336:
            winners, passes = total_errors(units, looks, 100 * experiments)
            yield f"| {units:,} | {looks} | {winners:.1%} | {passes:.1%} |"


def _segment_table(experiments: int) -> Iterator[str]:
    yield "| units | held without harm | a loss of 10 points in one segment is missed |\n|---:|---:|---:|"
    for units in 4_000, 8_000, 16_000:
        missed = 1 - segment_holds(units, -0.1, experiments)
        yield f"| {units:,} | {segment_holds(units, 0.04, experiments):.1%} | {missed:.0%} |"


def _visit_tables(experiments: int) -> Iterator[str]:
    situations = {
        "equal variations": Visits(),
        "a ramp from 20% to 50%, while results improve": Visits(first_share=0.2),
        "half of control's outcomes come a day later": Visits(late_share=0.5),
        "unhappy users leave both variations": Visits(leaving=(0.05, 0.05)),
        "1% of the candidate's unhappy users leave per day": Visits(leaving=(0, 0.01)),
        "5% of them leave per day": Visits(leaving=(0, 0.05)),
    }
    yield "| false winners / false passes | `mean` | `each` | `each` without the check |\n|---|---:|---:|---:|"
    for title, visits in situations.items():
        tests = visits.play(experiments)
        errors = (_errors(tests[name], tests["units"].mean(axis=0)) for name in ("mean", "each", "unchecked"))
        yield f"| {title} | {' | '.join(f'{winners:.1%} / {passes:.1%}' for winners, passes in errors)} |"

    yield "\n| median days to win | `mean` | `each` | sequential t-test on all events |\n|---|---:|---:|---:|"
    for title, spread in ("equal use", 0), ("uneven use", 1):
        visits = Visits(1_000, spread, gain=0.05)
        tests = visits.play(experiments // 4)
        days = [_days_to_win(tests, name, _BUDGET.metric("primary")) for name in ("mean", "each")]
        t_test = ConfidenceLevel(0.05, _BUDGET.tuned_to)
        days.append(_days_to_win(visits.play(experiments // 4, wait=0), "unchecked", t_test))
        yield f"| {title} | {' | '.join(f'{count:g}' for count in days)} |"


def _main() -> None:
    tables = {"budget": _budget_table, "segments": _segment_table, "visits": _visit_tables}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", choices=tables)
    parser.add_argument("--experiments", type=int, default=1_000)
    options = parser.parse_args()
    for line in tables[options.table](options.experiments):
        print(line, flush=True)


if __name__ == "__main__":
    _main()
