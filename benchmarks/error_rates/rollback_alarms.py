"""Simulates how often healthy experiments raise a rollback signal, and how soon harm is reported.

`python -m benchmarks.error_rates.rollback_alarms` prints the tables in benchmarks/error-rates.md.
"""

import argparse
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import numpy as np
import numpy.typing as npt

from contracts.durations import DAY, HOUR, MINUTE
from signals.rules.detector import TimeRange
from signals.rules.kinds import detectors_of
from signals.statistics.silence import find_silence
from signals.statistics.spans import SpanMeans, SpanShares
from signals.statistics.surges import RECENT_SPANS
from signals.statistics.threshold_significance import ThresholdTest, is_outage, span_lengths
from signals.statistics.windows import SLOW_STEP, STEP
from signals.unit_values.observations import EXPOSED, EventArrays, concatenate
from tests.support.signals.traffic import contract_with

Values = npt.NDArray[np.float64]
Steps = npt.NDArray[np.int64]

_WINDOW: Final = 900_000_000
_LENGTHS: Final = span_lengths(_WINDOW)
_SILENCE: Final = 600_000_000 // STEP  # steps
_UNITS: Final = 1_000  # in a window and variation, on average over the day
_MINIMUM: Final = 200
_SHARES: Final = {"canary": (0.95, 0.05, 0), "test": (0.5, 0.5, 0), "rolled back": (0, 0, 1)}
"""The traffic shares of control, the candidate and the fallback."""
_RISES: Final = ((0.1, 1_000), (0.2, 1_000), (0.3, 1_000), (0.3, 200), (0.3, 20))
"""The share of affected units after harm has begun, and the units per window."""
[_SEGMENT_HARM] = detectors_of(
    contract_with("harm: {attribute: plan, segments: [enterprise], metric: resolved, worseBy: 0.05, minimumUnits: 200}")
)


def _traffic(rng: np.random.Generator, days: float) -> Values:
    """Return the traffic of each variation and step: at noon ten times as much as at midnight, 1 on average.

    The candidate begins with 5%, then gets half. Once a week it is rolled back for some hours, and started again.
    """
    steps = np.arange(int(days * DAY // STEP))
    phase = np.where(steps < rng.integers(len(steps) // 7 + 1), "canary", "test").astype(object)
    for _ in range(max(int(days // 7), 1)):
        begin, hours = rng.integers(len(steps)), rng.uniform(0.2, 12)
        phase[begin : begin + int(hours * HOUR // STEP)] = "rolled back"
    shares = np.zeros((3, len(steps)))
    for name, each in _SHARES.items():
        shares[:, phase == name] = np.array(each)[:, np.newaxis]
    return (1 - 9 / 11 * np.cos(2 * np.pi * steps * STEP / DAY)) * shares * 2


def _sliding(steps: Values, length: int, stride: int = STEP) -> Values:
    """Return for each step the sum of the steps in a length of time up to it; each step is `stride` long."""
    total = np.concatenate([np.zeros_like(steps[..., :1]), np.cumsum(steps, axis=-1)], axis=-1)
    end = np.arange(1, steps.shape[-1] + 1)
    return total[..., end] - total[..., np.maximum(end - length // stride, 0)]


def _share_spans(units: Steps, affected: Steps, lengths: Steps = _LENGTHS) -> SpanShares:
    """Return the shares of affected units, every step; each unit has one event."""
    trials, hits = [
        np.array([_sliding(each.astype(float), length) for length in lengths]) for each in (units, affected)
    ]
    return SpanShares(trials, hits / np.maximum(trials, 1), trials, hits)


def _fires(found: SpanShares | SpanMeans, bound: float, stride: int, *, is_upper: bool = True) -> npt.NDArray[np.bool_]:
    """Return whether a rule fires in each window."""
    windows = np.arange(1, found.units.shape[-1] + 1) * stride
    return ThresholdTest(found, span_lengths(_WINDOW), windows, bound, _MINIMUM, is_upper).fires


def _rate(true: float, allowed: float) -> Callable[[np.random.Generator, float], bool]:
    """Simulate a rule that allows the share `allowed` of affected units, when the true share is `true`."""

    def fires(rng: np.random.Generator, days: float) -> bool:
        units = rng.poisson(_UNITS * STEP / _WINDOW * _traffic(rng, days))
        affected = rng.binomial(units, true)
        has_outage = is_outage(_share_spans(units, affected, RECENT_SPANS), allowed).any()
        return bool(has_outage or _fires(_share_spans(units, affected), allowed, STEP).any())

    return fires


def _mean(rng: np.random.Generator, days: float) -> bool:
    """Simulate rules that allow a mean from 0.75 to 1.1, when it is 0.9 and 1% of the units have half of the sum."""
    traffic = _traffic(rng, days).reshape(3, -1, SLOW_STEP // STEP).sum(axis=-1)
    found = _mean_spans(rng, rng.poisson(_UNITS * STEP / _WINDOW * traffic))
    return any(
        bool(_fires(found, bound, SLOW_STEP, is_upper=is_upper).any())
        for bound, is_upper in ((1.1, True), (0.75, False))
    )


def _mean_spans(rng: np.random.Generator, units: Steps, factor: Values | float = 1.0) -> SpanMeans:
    """Return the means of units, every five minutes, when all costs are multiplied by `factor`."""
    rare = rng.binomial(units, 0.01)
    sums = [factor * rng.gamma(4 * count + 1e-9, mean / 4) for count, mean in ((units - rare, 0.45), (rare, 45))]
    squares = [factor * total * mean * 1.25 for total, mean in zip(sums, (0.45, 45), strict=True)]
    count = units.astype(float)
    weights = (count, count, sums[0] + sums[1], count, count, count, sums[0], squares[0], sums[1], squares[1])
    lengths = span_lengths(_WINDOW)
    found = np.array([[_sliding(each, length, SLOW_STEP) for length in lengths] for each in weights])
    return SpanMeans.of_sums(found)


def _silent(rng: np.random.Generator, days: float) -> bool:
    """Return whether missing telemetry is reported, with 3 to 3,000 conversations in ten minutes.

    A conversation has one to four turns, two minutes apart; each has an exposure, and an outcome 20 s later.
    """
    a_step = 10 ** rng.uniform(0.5, 3.5) / _SILENCE / 2
    units = rng.poisson(a_step * _traffic(rng, days))
    exposures = sum(np.roll(rng.binomial(units, 1 - turn / 4), turn * 6) for turn in range(4))
    outcomes = np.roll(exposures, 1)
    counts = np.stack([exposures, outcomes]), np.stack([units, units])
    return any(find_silence(*counts, _SILENCE, variation).fires.any() for variation in (None, *range(len(units))))


def _segment(rng: np.random.Generator, days: float) -> bool:
    """Return whether harm to a segment is reported although both variations serve it equally well."""
    count = int(rng.uniform(1_000, 50_000))
    time = np.sort(rng.integers(0, int(days * DAY), count))
    variation = (rng.random(count) < 0.5).astype(np.int64)  # the candidate, then control
    outcomes = EventArrays(time, np.arange(count), variation, (rng.random(count) < 0.65).astype(float))
    units = concatenate([replace(outcomes, value=np.full(count, EXPOSED)), outcomes])
    return any(each.fires.any() for each in _SEGMENT_HARM.watch(units, TimeRange(0, int(days * DAY))))


RULES: Final[dict[str, Callable[[np.random.Generator, float], bool]]] = {
    "fallbacks, or latency above the bound of its p95: 4%, where 5% are allowed": _rate(0.04, 0.05),
    "failures: 0.8%, where 1% is allowed": _rate(0.008, 0.01),
    "mean cost: 0.9, where 0.75 to 1.1 are allowed, and 1% of the units have half of the cost": _mean,
    "telemetry missing for 10 minutes": _silent,
    "a segment, worse by 5 points": _segment,
}
"""The simulation of each rule; returns whether the rule fires in an experiment of a given length in days."""


def alarms(experiments: int, days: float, seed: int = 1) -> npt.NDArray[np.bool_]:
    """Return for each healthy experiment and rule whether it fires on any day."""
    rng = np.random.default_rng(seed)
    return np.array([[fires(rng, days) for fires in RULES.values()] for _ in range(experiments)])


def minutes_to_signal(after: float, units: int, *, runs: int = 1_000, seed: int = 1) -> Values:
    """Return the minutes from the first harmful event until the harm is statistically significant.

    The share of affected units rises from 3% to `after`, where 5% are allowed; a window has `units` units.
    """
    rng = np.random.default_rng(seed)
    before, steps = (hours * HOUR // STEP for hours in (5, 8))
    counts = rng.poisson(units * STEP / _WINDOW, (runs, steps))
    shares = np.where(np.arange(steps) < before, 0.03, after)
    return _minutes(_fires(_share_spans(counts, rng.binomial(counts, shares)), 0.05, STEP)[:, before:], STEP)


def minutes_to_dear(units: int, *, runs: int = 1_000, seed: int = 1) -> Values:
    """Return the minutes until a doubled cost per call is statistically significant."""
    rng = np.random.default_rng(seed)
    before, steps = (hours * HOUR // SLOW_STEP for hours in (5, 13))
    counts = rng.poisson(units * SLOW_STEP / _WINDOW, (runs, steps))
    found = _mean_spans(rng, counts, np.where(np.arange(steps) < before, 1.0, 2.0))
    return _minutes(_fires(found, 1.1, SLOW_STEP)[:, before:], SLOW_STEP)


def _minutes(fires: npt.NDArray[np.bool_], stride: int) -> Values:
    """Return the minutes to the first window that fires, by row."""
    minutes = (fires.argmax(axis=1) + 1) * (stride / MINUTE)
    return np.where(fires.any(axis=1), minutes, np.inf)


def _main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--experiments", type=int, default=400)
    parser.add_argument("--days", type=float, default=14)
    options = parser.parse_args()
    found = alarms(options.experiments, options.days)
    print(f"| {options.experiments:,} healthy experiments of {options.days:g} days | with a false alarm |\n|---|---:|")
    for name, share in zip([*RULES, "**any rule**"], [*found.mean(axis=0), found.any(axis=1).mean()], strict=True):
        print(f"| {name} | {share:.1%} |")
    print("\n| harm | units per window | median | 95% within |\n|---|---:|---:|---:|")
    harms = [
        *((f"the share rises to {after:.0%}", of, minutes_to_signal(after, of)) for after, of in _RISES),
        *(("each call costs twice as much", of, minutes_to_dear(of)) for of in (1_000, 500)),
    ]
    for harm, units, minutes in harms:
        print(f"| {harm} | {units:,} | {np.median(minutes):.1f} min | {np.quantile(minutes, 0.95):.1f} min |")


if __name__ == "__main__":
    _main()
