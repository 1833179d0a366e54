"""Sizes margins and effects to the traffic, so that "ample units" is true for any metric and any tail.

Uses a bootstrap over the units of earlier traffic, and none of the product's statistics.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Final

import numpy as np

from benchmarks.releases.calls import RETRY_CHANCE, Calls, Values
from benchmarks.releases.scenario import AMPLE, DECISION_DAY, RESPONSE_RATES, TEST_DAY, Scenario

_DETECTABLE: Final = 1.96 + 0.84
"""Standard errors that a fixed-horizon test at a two-sided 5% detects with 80% power."""
_RESAMPLES: Final = 50
_SMALLEST: Final = 0.05


@dataclass(frozen=True, slots=True)
class Plan:
    """Margins and the gain, as shares of control's value."""

    margins: Mapping[str, float]
    gain: float
    """How many more calls a better candidate solves."""


def plan_test(scenario: Scenario, earlier: Sequence[Calls], rng: np.random.Generator) -> Plan:
    """Return margins and a gain for which the test has ample units, or just enough for a fixed-horizon test.

    `earlier` has several samples of traffic, because one gives only a rough standard error of a quantile.
    """
    estimates = [_standard_errors(scenario, _first_windows(scenario, calls), rng) for calls in earlier]
    errors = {name: fmean(estimate[name] for estimate in estimates) for name in estimates[0]}
    if scenario.situation == "more_ratings":
        errors["solved"] *= math.sqrt(fmean(1 / rate for rate in RESPONSE_RATES.values()))
    ample = {name: _detectable(error, AMPLE) for name, error in errors.items()}
    if scenario.has_ample_units:
        return Plan(ample, ample["solved"])

    scarce = {name: _detectable(error, 1) for name, error in errors.items()}
    # A worse candidate keeps its clear gain, so that only the harmed metric can prevent an expansion.
    return Plan(scarce, ample["solved"] if scenario.truth == "worse" else scarce["solved"])


def _detectable(error: float, multiple: float) -> float:
    return max(round(_DETECTABLE * math.sqrt(multiple) * error, 2), _SMALLEST)


def _first_windows(scenario: Scenario, calls: Calls) -> Calls:
    """Return the calls in the first window of each unit that enters during the planned test."""
    calls = calls[(calls.day >= TEST_DAY) & ~calls.is_employee & ~calls.is_script]
    _, first, unit = np.unique(calls.unit, return_index=True, return_inverse=True)
    entry = calls.day[first][unit]
    return calls[(entry < DECISION_DAY) & (calls.day < entry + scenario.window_days)]


def _standard_errors(scenario: Scenario, calls: Calls, rng: np.random.Generator) -> dict[str, float]:
    """Return the standard error of each metric's relative difference between two halves of the units."""
    _, unit = np.unique(calls.unit, return_inverse=True)
    units = unit.max() + 1
    weights = rng.poisson(1, (_RESAMPLES, units)).astype(float)

    def mean_of_sums(values: Values) -> Values:
        return np.average(np.broadcast_to(np.bincount(unit, values), weights.shape), axis=1, weights=weights)

    solved = (calls.solve_draw < calls.solve_chance).astype(float)
    match scenario.solved_aggregate:
        case "sum":
            solved_values = mean_of_sums(solved)
        case "each":
            solved_values = mean_of_sums(solved) / mean_of_sums(np.ones(len(calls)))
        case "last":
            solved_values = mean_of_sums(solved * (calls.day == _maxima(unit, calls.day)[unit]))

    if scenario.latency_aggregate == "each":
        latency_values = _p95(calls.latency, weights[:, unit])
    else:
        latency_values = _p95(_maxima(unit, calls.latency), weights)

    resampled = {
        "solved": solved_values,
        "cost": mean_of_sums(calls.cost),
        "latency": latency_values,
        "retries": mean_of_sums(calls.retry_draw < RETRY_CHANCE),
    }
    return {name: float(2 * values.std() / values.mean()) for name, values in resampled.items()}


def _maxima(unit: np.ndarray, values: Values) -> Values:
    maxima = np.zeros(unit.max() + 1)
    np.maximum.at(maxima, unit, values)
    return maxima


def _p95(values: Values, weights: Values) -> Values:
    """Return the 0.95 quantile for each row of weights."""
    order = np.argsort(values)
    below = weights[:, order].cumsum(axis=1)
    return values[order][(below >= 0.95 * below[:, -1:]).argmax(axis=1)]
