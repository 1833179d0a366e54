"""Measures dilution (non-compliance): how much the variations ran each other's route, and how that biases quantiles."""

from typing import Final, NamedTuple

import numpy as np

from contracts.flags import Metric, RatioMetric
from contracts.metrics.aggregates import aggregate_traits
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.windows import MetricWindow
from readout.observe.metrics.percentages import PercentageSums
from readout.observe.metrics.samples import MetricSampler, all_units
from unit_metrics.cohorts.cohort import UnitWeights
from unit_metrics.cohorts.values import ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.pauses import PausedWindows

_QUANTILE_EPSILON: Final = 1e-6  # a quantile of 0 or 1 has no interval


class Dilution(NamedTuple):
    """How far the routes that ran differ from the assigned routes, for the units whose value of a metric is due."""

    contrast: float
    """How much more often the candidate's route ran for the candidate than for control.

    If 80% of the candidate's calls ran its route, and 10% of control's calls did too, the contrast is 0.7.
    """
    undiluted_quantiles: ControlAndCandidate[float] | None = None
    """The observed quantiles that bound the quantiles of the pure routes; None if no routes were mixed."""


class _RouteSums(NamedTuple):
    """The routes of a variation's units whose value is due."""

    due_units: int
    candidate_route: PercentageSums
    """The share of their calls that ran the candidate's route."""
    foreign_values: PercentageSums
    """For control, the share of its values from the candidate's route; for the candidate, from any other route."""


def measure_dilution(sampler: MetricSampler, metric: Metric | RatioMetric) -> Dilution:
    """Return the contrast of a metric's units, and for a quantile also the bounds of the undiluted quantiles."""
    cohort = sampler.cohort
    control, candidate = cohort.summarise(
        _sum_routes, sampler.values, cohort.weights, cohort.names.candidate, metric.window
    )
    if not control.due_units or not candidate.due_units:
        return Dilution(contrast=1.0)  # no dilution is known

    contrast = round(candidate.candidate_route.share - control.candidate_route.share, 6)
    if metric.quantile is None or contrast == 1:
        return Dilution(contrast)
    foreign_shares = ControlAndCandidate(control.foreign_values.share, candidate.foreign_values.share)
    low_is_good = metric.goal == "decrease"
    return Dilution(contrast, _bound_quantiles(sampler, metric.quantile, foreign_shares, low_is_good=low_is_good))


def measure_paused_share(sampler: MetricSampler, metric: Metric | RatioMetric) -> float:
    """Return the mean share of the units' metric windows that lies in pauses. It dilutes a difference by as much.

    For example, a pause of 3 days hides 3 of 7 days of complaints, or lets control repair a week's retention.
    The values of single calls and visits are not diluted, since those of the pause are left out.
    """
    experiment = sampler.cohort.experiment
    is_mean_of_visits = metric.window.counts_later_visits and not metric.is_sum_so_far
    is_per_visit = metric.quantile or is_mean_of_visits or all(part.per_call for part in metric.parts)
    if is_per_visit or not experiment.pauses:
        return 0.0

    grows = any(aggregate_traits(part.aggregate).grows for part in metric.parts)
    windows = PausedWindows(experiment.pauses, experiment.traffic.running_total, grows)
    paused, weight = sampler.cohort.summarise_both(_sum_paused_shares, sampler.values, metric.window, windows)
    return round(paused / weight, 6) if weight else 0.0


def _sum_paused_shares(
    group: UnitGroup, read_values: ReadValues, window: MetricWindow, windows: PausedWindows
) -> tuple[float, float]:
    is_due = read_values(group).is_due
    return windows.sum_shares(group.entered_at[is_due], group.window_lengths(window)[is_due], group["requests"][is_due])


def _bound_quantiles(
    sampler: MetricSampler, quantile: float, foreign: ControlAndCandidate[float], *, low_is_good: bool
) -> ControlAndCandidate[float]:
    """Return the observed quantiles that bound the quantiles of the pure routes, in the worst case for the candidate.

    If a share f of the candidate's values come from other routes, they may be its best values. The quantile q of its
    own route is then the observed quantile q(1 - f) + f. For example, with 20% fast fallbacks, the route's p95 latency
    may be the observed p96. Control's values from the candidate's route are assumed to be control's worst values, but
    only as far as the candidate's own values are that bad.
    """
    # The share of each variation's foreign values that is assumed to be below the quantile.
    candidate_below = 1.0 if low_is_good else 0.0
    control_below = 1 - candidate_below

    # Control's foreign values ran the candidate's route. So estimate from the candidate's own values how many of them
    # are below control's quantile.
    if foreign.control and foreign.candidate < 1:
        control, candidate = (sums.distribution for [sums] in sampler.sums([all_units]))
        if control and candidate:
            best_case = control.quantiles(np.array(_quantile_in_mixture(quantile, foreign.control, control_below)))
            observed_below = candidate.share_up_to(float(best_case))
            own_route_below = (observed_below - foreign.candidate * candidate_below) / (1 - foreign.candidate)
            control_below = min(max(own_route_below, 0), 1)

    return ControlAndCandidate(
        _quantile_in_mixture(quantile, foreign.control, control_below),
        _quantile_in_mixture(quantile, foreign.candidate, candidate_below),
    )


def _quantile_in_mixture(quantile: float, foreign: float, below: float) -> float:
    """Convert a quantile of a pure route into a quantile of the observed values.

    `foreign` is the share of values from other routes, and `below` the share of those values below the quantile.
    """
    return min(max(quantile * (1 - foreign) + foreign * below, _QUANTILE_EPSILON), 1 - _QUANTILE_EPSILON)


def _sum_routes(
    group: UnitGroup, read_values: ReadValues, unit_weights: UnitWeights, candidate: str, window: MetricWindow
) -> _RouteSums:
    """Sum how much of a block's calls ran the candidate's route, and how much of its values came from a foreign route.

    A route is foreign to control if it is the candidate's, and foreign to the candidate if it is any other route.
    """
    values = read_values(group)
    weights = unit_weights.of_requesting_units(group) * values.is_due
    ran_candidate = group.route_percentages(candidate, window)

    foreign = 100 - ran_candidate if group.variation == candidate else ran_candidate
    if values.is_per_call:
        foreign_values = PercentageSums.of(foreign, weights if values.size is None else weights * values.size)
    else:  # a single call on another route may determine a unit's value, so the whole unit counts as affected
        foreign_values = PercentageSums.of(np.where(foreign > 0, np.uint8(100), np.uint8(0)), weights)
    return _RouteSums(int(np.count_nonzero(values.is_due)), PercentageSums.of(ran_candidate, weights), foreign_values)
