"""Summarises a cohort's calls: which routes they ran, whether they were answered, and whether traffic continues."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from contracts.durations import DAY
from contracts.flags import Route
from contracts.metrics.intervals import ControlAndCandidate
from contracts.metrics.windows import MetricWindow
from readout.observe.metrics.influential_units import InfluenceFinder
from readout.observe.metrics.percentages import PercentageSums
from readout.observe.metrics.samples import MetricSampler
from readout.observe.traffic.differences import read_difference
from readout.observed import MetricStats, RequestStats
from readout.thresholds import MIN_UNITS_FOR_ROUTE
from unit_metrics.cohorts.cohort import EQUAL_WEIGHTS, Cohort, UnitWeights
from unit_metrics.cohorts.population import LATEST_SCOPE, ExperimentPopulation
from unit_metrics.cohorts.values import GroupValues, ReadValues
from unit_metrics.entries.entries import UnitGroup
from unit_metrics.experiments.call_reports import RouteReport
from unit_metrics.kernel.call_outcomes import ANSWER_FAULTS


def requests_with(group: UnitGroup, counted: str, among: str = "requests") -> GroupValues:
    """Return the share of each unit's requests that the column `counted` counts, such as `failures`.

    A rate is the mean of these shares, so that a script with many requests cannot dominate.
    """
    shares = np.divide(group[counted], group[among], out=np.full(len(group), np.nan), where=group[among] > 0)
    return GroupValues(group[among] > 0, shares > 0, shares)


failed_requests: Final = partial(requests_with, counted="failures")
fallback_requests: Final = partial(requests_with, counted="fallbacks")
_unanswered_requests: Final = partial(requests_with, counted="unanswered")
_reported_fallbacks: Final = partial(requests_with, counted="reported_fallbacks")
"""Leaves out the requests with route drift, which has objections of its own."""
_drifted_requests: Final = partial(requests_with, counted="drifted_requests")
_unusable_answers: Final = partial(requests_with, counted="unusable_answers", among="reported_answers")


class _CallCounts(NamedTuple):
    """The attempts, requests and unusable answers of a variation's units."""

    attempts: int
    retried_attempts: int
    requests: int
    guessed_requests: int
    handovers: int
    answers_by_fault: dict[str, int]


class _RouteShares(NamedTuple):
    """How often the calls of a variation's units ran the variation's own route, and control's route."""

    own: PercentageSums
    control: PercentageSums


def read_calls(
    population: ExperimentPopulation, cohort: Cohort, influence: InfluenceFinder, recent: Mapping[str, Cohort]
) -> RequestStats:
    """Summarise the calls of the compared phase and of recent traffic. `recent` starts with its shortest time span."""
    candidate = cohort.names.candidate
    concurrent = {scope: recent_cohort for scope, recent_cohort in recent.items() if recent_cohort.is_concurrent}
    latest = population.cohort(candidate, LATEST_SCOPE)
    counts = cohort.summarise(_count_calls)
    routes = _read_route_shares(cohort, cohort.weights)

    rates: dict[str, ReadValues] = {
        "reported_fallback": _reported_fallbacks,
        "failure": failed_requests,
        "unanswered": _unanswered_requests,
    }
    rate_samples = {
        name: MetricSampler(cohort, values, weights=cohort.weights.of_requesting_units).pair().candidate
        for name, values in rates.items()
    }
    fallbacks = MetricSampler(cohort, fallback_requests, weights=EQUAL_WEIGHTS.of_units).pair()  # as the checks count
    rate_samples |= {"fallback": fallbacks.candidate, "control_fallback": fallbacks.control}
    if any(side.handovers for side in counts):
        with_handovers = MetricSampler(cohort, _fallbacks_and_handovers, weights=EQUAL_WEIGHTS.of_units).pair()
        rate_samples |= {"handover": with_handovers.candidate, "control_handover": with_handovers.control}
    drifted = MetricSampler(cohort, _drifted_requests, weights=EQUAL_WEIGHTS.of_units).pair()
    rate_samples["control_drift"] = drifted.control
    unanswered = MetricSampler(cohort, _unanswered_requests)
    recent_unanswered = {
        scope: MetricSampler(units, _unanswered_requests).pair() for scope, units in concurrent.items()
    }
    recent_unusable = {scope: MetricSampler(units, _unusable_answers).pair() for scope, units in concurrent.items()}

    latest_fallbacks = MetricSampler(latest, _reported_fallbacks, weights=EQUAL_WEIGHTS.of_units).pair()
    rate_samples["control_latest_fallback"] = latest_fallbacks.control
    is_running = partial(population.experiment.is_running, phase=population.phase, burst=cohort.burst)
    return RequestStats(
        unanswered=MetricStats(
            unanswered.pair(), recent=recent_unanswered, dominant_units=influence.of_units(unanswered)
        ),
        rates=rate_samples,
        own_route_share=routes.own.share,
        control_route_share=routes.control.share,
        recent_own_route_share=_recent_own_route_share(next(iter(recent.values()))),
        latest_unanswered=MetricSampler(latest, _unanswered_requests, weights=EQUAL_WEIGHTS.of_units).pair(),
        latest_fallbacks=latest_fallbacks.candidate,
        is_running=ControlAndCandidate(*map(is_running, cohort.names)),
        burst=cohort.burst,
        quiet_days=ControlAndCandidate(*(_quiet_days(population, name) for name in cohort.names)),
        unknown_route_share=_share_without_route(population, candidate),
        retried=ControlAndCandidate(*(side.retried_attempts / max(side.attempts, 1) for side in counts)),
        guessed_share=_guessed_share(counts),
        difference=read_difference(population, candidate),
        unusable=MetricStats(MetricSampler(cohort, _unusable_answers).pair(), recent=recent_unusable),
        faults=_faults_by_frequency(counts),
        other_models={
            name: _other_models(population, name)
            for name, side in zip(cohort.names, counts, strict=True)
            if side.handovers
        },
    )


def with_recounted_rates(stats: RequestStats, recount: Cohort) -> RequestStats:
    """Add the shares of unanswered requests and of unusable answers in a recount of doubted IDs."""

    def with_recount(rate: MetricStats, values: ReadValues) -> MetricStats:
        return replace(rate, second_readings={"doubted_ids": [MetricSampler(recount, values).pair()]})

    return replace(
        stats,
        unanswered=with_recount(stats.unanswered, _unanswered_requests),
        unusable=with_recount(stats.unusable, _unusable_answers),
    )


def _read_route_shares(cohort: Cohort, weights: UnitWeights) -> _RouteShares:
    """Return which routes the candidate's calls ran."""
    return cohort.units.candidate.summarise(
        _sum_route_shares, cohort.names.control, cohort.experiment.contract.window, weights
    )


def _recent_own_route_share(last_day: Cohort) -> float:
    """Return the share of the candidate's calls of the last day that ran its route; 1 if there are too few units."""
    own_route = _read_route_shares(last_day, EQUAL_WEIGHTS).own
    requesting_units = own_route.weight
    return own_route.share if requesting_units >= MIN_UNITS_FOR_ROUTE else 1.0


def _faults_by_frequency(counts: ControlAndCandidate[_CallCounts]) -> list[str]:
    """Return the faults that any answer had, the candidate's most frequent fault first."""
    faults = [fault for fault in ANSWER_FAULTS if any(side.answers_by_fault[fault] for side in counts)]
    return sorted(faults, key=counts.candidate.answers_by_fault.__getitem__, reverse=True)


def _share_without_route(population: ExperimentPopulation, variation: str) -> float:
    """Return the share of a variation's calls in the compared phase that report no route."""
    traffic = population.experiment.traffic
    is_compared = population.traffic_of(variation)
    is_unreported = traffic.route.where(lambda *report: not any(report))
    return float(traffic.calls[is_compared & is_unreported].sum() / traffic.calls[is_compared].sum().clip(1))


def _quiet_days(population: ExperimentPopulation, variation: str) -> int:
    """Return the number of whole days since any call ran a variation's route, even as another variation's fallback."""
    traffic = population.experiment.traffic
    routes = population.experiment.contract.variations

    def runs_route(assigned: str, report: RouteReport) -> bool:
        accepting = [name for name, route in routes.items() if not route.drift(*report)]
        ran_route_of_other_variation = bool(accepting) and assigned not in accepting
        if ran_route_of_other_variation:
            return variation in accepting
        return assigned == variation

    ran_route = traffic.variation.zip_with(traffic.route).where(runs_route)
    # If the route never ran, count from the flag's last call.
    used = traffic.extent(ran_route) or traffic.extent(traffic.calls > 0)
    return max(population.horizon.watermark - used.until, 0) // DAY if used else 0


def _other_models(population: ExperimentPopulation, variation: str) -> list[str]:
    """Return the declared names of the models that a variation has run, but only other variations declare."""
    routes = population.experiment.contract.variations
    traffic = population.experiment.traffic
    ran = traffic.route.codes[
        traffic.is_variation(variation) & population.experiment.is_since_start & ~traffic.is_incident
    ]
    models = {traffic.route.values[code][0] for code in np.unique(ran).tolist()} - {None}
    foreign = [model for model in models if not routes[variation].accepts_model(model)]
    declared = {name for route in routes.values() for name in (route.model_route, *route.models) if name}
    return sorted(name for name in declared if any(map(Route(name).accepts_model, foreign)))


def _fallbacks_and_handovers(group: UnitGroup) -> GroupValues:
    fallbacks = fallback_requests(group)
    shares = fallbacks.total + requests_with(group, "handovers").total
    return GroupValues(fallbacks.is_due, shares > 0, shares)


def _count_calls(group: UnitGroup) -> _CallCounts:
    answers_by_fault = {fault: int(group[f"{fault}_answers"].sum()) for fault in ANSWER_FAULTS}
    totals = {name: int(group[name].sum()) for name in _CallCounts._fields if name != "answers_by_fault"}
    return _CallCounts(**totals, answers_by_fault=answers_by_fault)


def _guessed_share(counts: ControlAndCandidate[_CallCounts]) -> float:
    guessed = sum(side.guessed_requests for side in counts)
    requests = sum(side.requests for side in counts)
    return guessed / max(requests, 1)


def _sum_route_shares(group: UnitGroup, control: str, window: MetricWindow, weights: UnitWeights) -> _RouteShares:
    """Return the route shares of a block's units. A request with route drift did not run its own route."""
    own_route = group.route_percentages(group.variation, window, without_drift=True)
    unit_weights = weights.of_requesting_units(group)
    return _RouteShares(
        own=PercentageSums.of(own_route, unit_weights),
        control=PercentageSums.of(group.route_percentages(control, window), unit_weights),
    )
