"""Measures dilution (non-compliance): how much the variations ran each other's route, and how that biases quantiles."""

from typing import Final

import numpy as np

from contracts.comparison import ControlAndCandidate
from contracts.flags import Metric, RatioMetric
from readout.observe.calls import mean_share
from readout.observe.samples import MetricSampler, sample_of, share_below

_QUANTILE_EPSILON: Final = 1e-6  # a quantile of 0 or 1 has no interval


def contrast_of(sampler: MetricSampler, metric: Metric | RatioMetric) -> float:
    """Return the contrast: how much more often the candidate's route ran for the candidate than for control.

    If 80% of the candidate's calls ran its route, and 10% of control's calls did too, the contrast is 0.7.
    """
    cohort = sampler.cohort
    if not all(values.is_due.any() for values in sampler.values):
        return 1.0
    control, candidate = (
        mean_share(group.route_percentages(cohort.names.candidate, metric.window), weights, values.is_due)
        for group, weights, values in zip(cohort.groups, cohort.request_weights, sampler.values, strict=True)
    )
    return round(candidate - control, 6)


def undiluted_quantiles(sampler: MetricSampler, metric: Metric | RatioMetric) -> ControlAndCandidate[float] | None:
    """Return the observed quantiles that bound the quantiles of the pure routes; None if no routes were mixed.

    If a share f of the candidate's values come from other routes, they may be its best values. The quantile q of its
    own route is then the observed quantile q(1 - f) + f. For example, with 20% fast fallbacks, the route's p95 latency
    may be the observed p96. Control's values from the candidate's route are assumed to be control's worst values, but
    only as far as the candidate's own values are that bad.
    """
    quantile = metric.quantile
    weights = sampler.cohort.weights
    if quantile is None or contrast_of(sampler, metric) == 1:
        return None

    foreign = _foreign_shares(sampler, metric)
    best_below = float(metric.goal == "decrease")  # the share of the best values that is below the quantile
    below = 1 - best_below
    if foreign.control and foreign.candidate < 1:
        best = sample_of(
            sampler.values.control, weights.control, _quantile_in_mixture(quantile, foreign.control, below)
        ).summary
        observed = share_below(sampler.values.candidate, weights.candidate, best.value) if best else None
        if observed is not None:
            below = min(max((observed - foreign.candidate * best_below) / (1 - foreign.candidate), 0), 1)
    return ControlAndCandidate(
        _quantile_in_mixture(quantile, foreign.control, below),
        _quantile_in_mixture(quantile, foreign.candidate, best_below),
    )


def _foreign_shares(sampler: MetricSampler, metric: Metric | RatioMetric) -> ControlAndCandidate[float]:
    """Return the share of control's values from the candidate's route, and of the candidate's from other routes."""
    cohort = sampler.cohort
    shares = []
    for is_candidate, group, weights, values in zip(
        (False, True), cohort.groups, cohort.request_weights, sampler.values, strict=True
    ):
        percentages = group.route_percentages(cohort.names.candidate, metric.window)
        percentages = 100 - percentages if is_candidate else percentages
        if values.is_per_call and values.size is not None:
            shares.append(mean_share(percentages, weights * values.size, values.is_due))
        else:
            # A single call on another route may determine a unit's value, so the whole unit counts as affected.
            shares.append(mean_share(np.where(percentages > 0, np.uint8(100), np.uint8(0)), weights, values.is_due))
    return ControlAndCandidate(*shares)


def _quantile_in_mixture(quantile: float, foreign: float, below: float) -> float:
    """Convert a quantile of a pure route into a quantile of the observed values.

    `foreign` is the share of values from other routes, and `below` the share of those values below the quantile.
    """
    return min(max(quantile * (1 - foreign) + foreign * below, _QUANTILE_EPSILON), 1 - _QUANTILE_EPSILON)
