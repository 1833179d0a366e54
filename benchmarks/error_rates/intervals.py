"""Measures the readout's intervals alone: false verdicts, false passes of guardrails, and the units for 80% power.

python -m benchmarks.error_rates.intervals [--experiments N] [--units N] [--small] [--requests] [--tails CSV:COLUMN ...]

`benchmarks.releases` measures whole releases, but is too slow to give such precise rates.
"""

import argparse
import csv
from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from statistics import NormalDist
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.flags import Metric
from contracts.metrics.intervals import ControlAndCandidate, SummaryStats
from contracts.metrics.margins import Margin
from readout.decide.comparison import ComparisonCriteria, compare
from readout.observed import MetricSample
from readout.result import GOOD_VERDICTS, Verdict
from readout.statistics import ErrorBudget
from tests.support.readout.samples import sample_of
from unit_metrics.cohorts.values import GroupValues

SPLITS: Final = {"50 : 50": 0.5, "95 : 5": 0.05}
BUDGET: Final = ErrorBudget(candidates=1, metrics=5, tuned_to=5_000, has_planned_end=True)

_LOOKS: Final = 14
_POWER: Final = 0.8
_MARGIN: Final = Margin(0.2, is_relative=True)


class Kind(NamedTuple):
    """A kind of primary metric, and how to draw its values."""

    kind: str
    draw: Callable[[np.random.Generator, int], np.ndarray]
    quantile: float | None = None
    draw_requests: Callable[[np.random.Generator, np.ndarray], np.ndarray] | None = None
    """For `aggregate: each_weighted`: draws each unit's number of requests, given its typical value."""

    @property
    def metric(self) -> Metric:
        metric = Metric("m", "done", "m", self.kind, "last", 0, "increase", self.quantile, role="primary")
        return replace(metric, per_call=True, shares_unit_weight=True) if self.draw_requests else metric

    def values(self, rng: np.random.Generator, drawn: np.ndarray, factors: np.ndarray | float = 1) -> GroupValues:
        """Return the units' values times `factors`. The values of requests scatter around that of their unit."""
        everyone = np.ones(len(drawn), bool)
        values = GroupValues(everyone, everyone, drawn * factors)
        if self.draw_requests is None:
            return values
        counts = self.draw_requests(rng, drawn)
        requests = np.repeat(values.total, counts) * rng.lognormal(0, 0.4, counts.sum())
        milliseconds = requests.clip(0, 60_000).astype(np.uint16)
        return replace(values, calls=pa.ListViewArray.from_arrays(counts.cumsum() - counts, counts, milliseconds))


def _share(rate: float) -> Kind:
    return Kind("proportion", lambda rng, size: (rng.random(size) < rate).astype(float))


def _lognormal(rng, size):
    return rng.lognormal(0, 1, size)


KINDS: Final = {
    "proportion, 50%": _share(0.5),
    "proportion, 5%": _share(0.05),
    "proportion, 0.1%": _share(0.001),
    "mean, heavy tail": Kind("mean", _lognormal),
    "p95": Kind("quantile", _lognormal, 0.95),
    "p95 of few distinct values": Kind("quantile", lambda rng, size: np.round(2 * _lognormal(rng, size)) / 2, 0.95),
}


def _typical_latency(rng, size):
    return 1_500 * rng.lognormal(0, 0.35, size)


def _slow_bots(rng, latencies):
    """Let the slowest 1% of the users send 2,000 requests each, which is two thirds of all requests."""
    uneven_counts = np.ceil(3 * rng.lognormal(0, 1.5, len(latencies))).astype(int)
    return np.where(latencies > np.quantile(latencies, 0.99), 2_000, uneven_counts)


_REQUEST_COUNTS: Final = {
    "one request per user": lambda _, latencies: np.ones(len(latencies), int),
    "15 requests per user": lambda _, latencies: np.full(len(latencies), 15),
    "uneven use and slow bots": _slow_bots,
}
REQUEST_KINDS: Final = {name: Kind("quantile", _typical_latency, 0.95, draw) for name, draw in _REQUEST_COUNTS.items()}


def false_verdicts(kind: Kind, split: float, *, experiments: int, units: int, looks: int) -> float:
    """Return the share of A/A tests in which any look, or the final analysis, calls the candidate better or worse."""
    rng = np.random.default_rng(1)
    standards = ComparisonCriteria(BUDGET.metric("primary")), ComparisonCriteria(BUDGET.final)

    def has_verdict() -> bool:
        values = kind.draw(rng, units)
        is_candidate = rng.random(units) < split
        verdicts = _verdicts(kind.metric, kind.values(rng, values), is_candidate, looks, standards)
        return any(verdict in {"better", "worse"} for verdict in verdicts)

    return sum(has_verdict() for _ in range(experiments)) / experiments


def false_passes(kind: Kind, split: float, *, experiments: int, units: int, looks: int) -> float:
    """Return the share of tests in which a guardrail that is worse by exactly its margin is ever within it."""
    rng = np.random.default_rng(1)
    metric = replace(kind.metric, role="guardrail", goal="decrease", margin=_MARGIN)
    level = BUDGET.metric("guardrail")
    standards = (
        ComparisonCriteria(level, BUDGET.guardrail_limit),
        ComparisonCriteria(level, BUDGET.final_guardrail_limit),
    )

    def has_passed() -> bool:
        values = kind.draw(rng, units)
        is_candidate = rng.random(units) < split
        if kind.kind == "proportion":  # control loses some of its yeses
            factors = is_candidate | (rng.random(units) * (1 + _MARGIN.amount) < 1)
        else:
            factors = 1 + _MARGIN.amount * is_candidate
        verdicts = _verdicts(metric, kind.values(rng, values, factors), is_candidate, looks, standards)
        return any(verdict in GOOD_VERDICTS for verdict in verdicts)

    return sum(has_passed() for _ in range(experiments)) / experiments


def _verdicts(
    metric: Metric,
    values: GroupValues,
    is_candidate: np.ndarray,
    looks: int,
    standards: tuple[ComparisonCriteria, ComparisonCriteria],
) -> Iterator[Verdict]:
    """Yield the verdict of each look at the units so far, and then that of the final analysis."""
    sequence, final = standards
    for count in np.linspace(0, len(is_candidate), looks + 1)[1:].astype(int):
        variations = (~is_candidate, is_candidate)
        pair = ControlAndCandidate(
            *(sample_of(values, variation.astype(float), metric.quantile, slice(count)) for variation in variations)
        )
        yield compare(pair, metric, sequence).finding
    yield compare(pair, metric, final).finding


def small_test_errors(
    quantile: float | None, calls: int, units: ControlAndCandidate[int], experiments: int
) -> tuple[float, float]:
    """Return the false verdicts and false passes of a final analysis of few units, with several calls per unit.

    Values are log-normal, and half of the variance of their logarithm is between units.
    """
    rng = np.random.default_rng(1)
    primary = replace(Kind("quantile" if quantile else "mean", _lognormal, quantile).metric, per_call=calls > 1)
    guardrail = replace(primary, role="guardrail", goal="decrease", margin=_MARGIN)
    limit = ComparisonCriteria(BUDGET.metric("guardrail"), BUDGET.final_guardrail_limit)

    def draw(count: int, factor: float = 1) -> MetricSample:
        singles = factor * (_lognormal(rng, (count, 1)) * _lognormal(rng, (count, calls))) ** 0.5**0.5
        lists = pa.ListViewArray.from_arrays(np.arange(count) * calls, np.full(count, calls), singles.ravel())
        everyone = np.ones(count, bool)
        values = GroupValues(everyone, everyone, singles.sum(axis=1), np.full(count, float(calls)), lists)
        return sample_of(values, np.ones(count), quantile)

    verdicts = 0
    passes = 0
    for _ in range(experiments):
        control = draw(units.control)
        verdicts += (
            compare(
                ControlAndCandidate(control, draw(units.candidate)), primary, ComparisonCriteria(BUDGET.final)
            ).finding
            != "open"
        )
        passes += (
            compare(ControlAndCandidate(control, draw(units.candidate, 1 + _MARGIN.amount)), guardrail, limit).finding
            in GOOD_VERDICTS
        )
    return verdicts / experiments, passes / experiments


def _print_small_tests(experiments: int) -> None:
    sizes = [
        ControlAndCandidate(30, 30),
        ControlAndCandidate(570, 30),
        ControlAndCandidate(80, 80),
        ControlAndCandidate(1_520, 80),
        ControlAndCandidate(100, 100),
    ]
    kinds = {"mean": (None, 1), "median": (0.5, 1), "p95": (0.95, 1), "p95 of 25 calls per unit": (0.95, 25)}
    print(f"| false verdict, false pass | {' | '.join(f'{control} : {candidate}' for control, candidate in sizes)} |")
    print("|---|" + "---:|" * len(sizes))
    for name, (quantile, calls) in kinds.items():
        errors = (small_test_errors(quantile, calls, units, experiments) for units in sizes)
        print(f"| {name} | {' | '.join(f'{verdicts:.1%}, {passes:.1%}' for verdicts, passes in errors)} |", flush=True)


def units_for_power(rate: float, gain: float, *, experiments: int, has_final: bool) -> float:
    """Return the units for 80% power with daily looks, as a multiple of those of a fixed-horizon test at 5%."""
    errors = NormalDist().inv_cdf(0.975) + NormalDist().inv_cdf(_POWER)
    fixed = errors**2 * (rate * (1 - rate) + (rate + gain) * (1 - rate - gain)) / gain**2
    metric = _share(rate).metric

    def is_enough(multiple: float) -> bool:
        per_look = round(fixed * multiple / _LOOKS)
        counts = per_look * np.arange(1, _LOOKS + 1)
        wins = 0
        for seed in range(experiments):
            yes = np.random.default_rng(seed).binomial(per_look, [rate, rate + gain], (_LOOKS, 2)).cumsum(axis=0)
            pairs = [
                ControlAndCandidate(*(_proportion(each, int(count)) for each in row))
                for row, count in zip(yes, counts, strict=True)
            ]
            tests = [(pairs[-1], BUDGET.final)] if has_final else []
            tests += [(pair, BUDGET.metric("primary")) for pair in reversed(pairs)]
            wins += any(compare(pair, metric, ComparisonCriteria(level)).finding == "better" for pair, level in tests)
        return wins >= _POWER * experiments

    multiples = np.arange(1, 3, 0.01).tolist()
    return multiples[bisect_left(multiples, x=True, key=is_enough)]


def _proportion(yes: int, count: int) -> MetricSample:
    rate = float(yes / count)
    return MetricSample(SummaryStats(count, rate, rate * (1 - rate) * count / (count - 1)), count, count, 1.0)


def _kinds_from(source: str) -> dict[str, Kind]:
    """Return a mean and a p95 whose values are drawn from a column of a CSV file."""
    path, _, column = source.rpartition(":")
    with Path(path).open(newline="") as file:
        values = np.array([float(row[column]) for row in csv.DictReader(file) if row[column]])

    def draw(rng, size):
        return rng.choice(values, size)

    name = f"{Path(path).stem}, {column}"
    return {f"{name}: mean": Kind("mean", draw), f"{name}: p95": Kind("quantile", draw, 0.95)}


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--experiments", type=int, default=1_000)
    parser.add_argument("--tails", nargs="+", metavar="CSV:COLUMN", help="Draw the values from your own data.")
    parser.add_argument("--small", action="store_true", help="Measure tests of 30 to 100 units per variation.")
    parser.add_argument("--requests", action="store_true", help="Measure the p95 with aggregate: each_weighted.")
    parser.add_argument("--units", type=int, default=10_000)
    options = parser.parse_args()
    if options.small:
        _print_small_tests(options.experiments)
        return

    kinds = {name: kind for source in options.tails or () for name, kind in _kinds_from(source).items()}
    kinds = kinds or (REQUEST_KINDS if options.requests else KINDS)

    errors = {"false verdict": false_verdicts, "false pass": false_passes}
    columns = [f"{title}, {name}" for title in errors for name in SPLITS]
    print(f"| {options.experiments:,} tests, {_LOOKS} looks and a final analysis | {' | '.join(columns)} |")
    print("|---|" + "---:|" * len(columns))
    for name, kind in kinds.items():
        shares = (
            measure(kind, split, experiments=options.experiments, units=options.units, looks=_LOOKS)
            for measure in errors.values()
            for split in SPLITS.values()
        )
        print(f"| {name} | {' | '.join(f'{share:.1%}' for share in shares)} |", flush=True)
    if options.tails or options.requests:
        return

    print("\n| units for 80% power, against a fixed-horizon test | with a final analysis | without |\n|---|---:|---:|")
    for rate, gain in (0.6, 0.05), (0.6, 0.02), (0.1, 0.01):
        multiples = (
            units_for_power(rate, gain, experiments=5 * options.experiments, has_final=has_final)
            for has_final in (True, False)
        )
        print(f"| {rate:.0%} to {rate + gain:.0%} | {' | '.join(f'{each:.2f}' for each in multiples)} |", flush=True)


if __name__ == "__main__":
    _main()
