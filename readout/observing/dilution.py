"""How much of each other's route the two variations ran, and what that may hide of a quantile."""

from typing import Final

import numpy as np

from contracts.flags import Metric, Ratio
from readout.observing.calls import mean_share
from readout.observing.samples import Sampler, sample_of, share_below
from unit_metrics.population.cohort import Both

_EXTREME: Final = 1e-6  # a quantile of 0 or 1 has no interval


def contrast_of(sampler: Sampler, metric: Metric | Ratio) -> float:
    """Return by how much more the candidate's units ran its route than control's, in the metric's own window."""
    cohort = sampler.cohort
    if not all(values.is_due.any() for values in sampler.values):
        return 1.0
    control, candidate = (
        mean_share(group.ran(cohort.names.candidate, metric.window_us), weights, values.is_due)
        for group, weights, values in zip(cohort.groups, cohort.request_weights, sampler.values, strict=True)
    )
    return round(candidate - control, 6)


def undiluted_quantiles(sampler: Sampler, metric: Metric | Ratio) -> Both[float] | None:
    """Return which observed quantiles bound those of the two routes themselves; None if no routes were mixed.

    If a share f of the candidate's values are from other routes, these may be its best ones. Its route's own quantile q
    is then the observed quantile q(1 - f) + f. Control's values from the candidate's route are its worst ones as far as
    the candidate's own values are that bad.
    """
    quantile, weights = metric.quantile, sampler.cohort.weights
    if quantile is None or contrast_of(sampler, metric) == 1:
        return None

    foreign = _foreign_shares(sampler, metric)
    best_below = float(metric.goal == "decrease")  # the share of the best values that is below the quantile
    below = 1 - best_below
    if foreign.control and foreign.candidate < 1:
        best = sample_of(sampler.values.control, weights.control, _observed(quantile, foreign.control, below)).arm
        observed = share_below(sampler.values.candidate, weights.candidate, best.value) if best else None
        if observed is not None:
            below = min(max((observed - foreign.candidate * best_below) / (1 - foreign.candidate), 0), 1)
    return Both(_observed(quantile, foreign.control, below), _observed(quantile, foreign.candidate, best_below))


def _foreign_shares(sampler: Sampler, metric: Metric | Ratio) -> Both[float]:
    """Return the share of control's values that are from the candidate's route, and of its own that are not."""
    cohort = sampler.cohort
    shares = []
    for is_candidate, group, weights, values in zip(
        (False, True), cohort.groups, cohort.request_weights, sampler.values, strict=True
    ):
        percentages = group.ran(cohort.names.candidate, metric.window_us)
        percentages = 100 - percentages if is_candidate else percentages
        if values.is_per_call and values.size is not None:
            shares.append(mean_share(percentages, weights * values.size, values.is_due))
        else:  # one call may decide a unit's value
            shares.append(mean_share(np.where(percentages > 0, np.uint8(100), np.uint8(0)), weights, values.is_due))
    return Both(*shares)


def _observed(quantile: float, foreign: float, below: float) -> float:
    """Return the observed quantile that is a route's own, given the foreign values' share and their share below it."""
    return min(max(quantile * (1 - foreign) + foreign * below, _EXTREME), 1 - _EXTREME)
