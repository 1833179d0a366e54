"""Summarises a cohort's calls: which routes they ran, whether they were answered, and whether traffic continues."""

from collections.abc import Mapping, Sequence

import numpy as np

from contracts.comparison import ControlAndCandidate
from contracts.durations import DAY
from readout.observe.differences import read_difference
from readout.observe.influential_units import InfluenceFinder
from readout.observe.samples import MetricSampler, sample_of
from readout.observed import MetricSample, MetricStats, RequestStats, SamplePair
from readout.thresholds import MIN_UNITS_FOR_ROUTE
from sinks.formats.arrays import Booleans
from unit_metrics.population.cohort import Cohort
from unit_metrics.population.entries import Percentages, UnitGroup
from unit_metrics.population.population import LATEST_SCOPE, ExperimentPopulation
from unit_metrics.population.traffic import ALL_TIME, TimeSpan
from unit_metrics.population.values import Floats, GroupValues
from unit_metrics.unit_values.answers import ANSWER_FAULTS
from unit_metrics.unit_values.requests import shares_of_requests


def read_calls(
    population: ExperimentPopulation, cohort: Cohort, dominance: InfluenceFinder, recent: Mapping[str, Cohort]
) -> RequestStats:
    """Summarise the calls of the compared phase and of recent traffic. `recent` starts with its shortest time span."""
    group = cohort.groups.candidate
    weights = cohort.request_weights.candidate
    rates = {
        "fallback": sample_of(units_with_fallback(group), weights),
        "failure": sample_of(requests_with(group, "failures"), weights),
        "unanswered": sample_of(requests_with(group, "unanswered"), weights),
    }
    unanswered = _unanswered_sampler(cohort)
    concurrent = {scope: lately for scope, lately in recent.items() if lately.is_concurrent}
    unanswered_lately = {scope: _unanswered_sampler(lately).pair() for scope, lately in concurrent.items()}
    unusable_lately = {scope: _sample_unusable(lately) for scope, lately in concurrent.items()}

    last_day = next(iter(recent.values()))
    ran_lately = _ran_own_route(last_day)[last_day.groups.candidate["calls"] > 0]
    recent_own_route_share = (
        mean_share(ran_lately, np.ones(len(ran_lately))) if len(ran_lately) >= MIN_UNITS_FOR_ROUTE else 1.0
    )
    latest = population.cohort(cohort.names.candidate, LATEST_SCOPE).groups
    stops_by_name = zip(cohort.names, cohort.stops, strict=True)
    is_running = ControlAndCandidate(*(_is_running(population, name, stops) for name, stops in stops_by_name))
    retried = ControlAndCandidate(
        *(float(group["retries"].sum() / max(group["attempts"].sum(), 1)) for group in cohort.groups)
    )

    return RequestStats(
        unanswered=MetricStats(
            unanswered.pair(), recent=unanswered_lately, dominant_units=dominance.of_units(unanswered)
        ),
        rates=rates,
        own_route_share=mean_share(_ran_own_route(cohort), weights),
        control_route_share=mean_share(
            group.route_percentages(cohort.names.control, cohort.history.contract.window), weights
        ),
        recent_own_route_share=recent_own_route_share,
        latest_unanswered=ControlAndCandidate(*(_share_of_calls(group, "unanswered") for group in latest)),
        latest_fallbacks=_share_of_calls(latest.candidate, "fallbacks"),
        is_running=is_running,
        quiet_days=ControlAndCandidate(*(_quiet_days(population, name) for name in cohort.names)),
        unknown_route_share=_share_without_route(population, cohort.names.candidate),
        retried=retried,
        difference=read_difference(population, cohort.names.candidate),
        unusable=MetricStats(_sample_unusable(cohort), recent=unusable_lately),
        faults=_faults_by_frequency(cohort),
    )


def requests_with(group: UnitGroup, counted: str) -> GroupValues:
    """Return the share of each unit's requests that the column `counted` counts, such as `failures`."""
    shares = shares_of_requests(group[counted], group["calls"])
    return GroupValues(group["calls"] > 0, shares > 0, shares)


def units_with_fallback(group: UnitGroup) -> GroupValues:
    return GroupValues(group["calls"] > 0, group["fallback"], group["fallback"].astype(float))


def _share_without_route(population: ExperimentPopulation, variation: str) -> float:
    """Return the share of a variation's calls in the compared phase that report no route."""
    traffic = population.history.traffic
    is_compared = population.traffic_of(variation)
    is_unreported = traffic.route.where(lambda *report: not any(report))
    return float(traffic.calls[is_compared & is_unreported].sum() / max(traffic.calls[is_compared].sum(), 1))


def _ran_own_route(cohort: Cohort) -> Percentages:
    group = cohort.groups.candidate
    percentages = group.route_percentages(cohort.names.candidate, cohort.history.contract.window)
    return np.where(group["route_drift"], np.uint8(0), percentages)


def mean_share(percentages: Percentages, weights: Floats, is_counted: Booleans | None = None) -> float:
    """Return the weighted mean of the units' percentages, from 0 to 1."""
    if len(percentages) and percentages.min() == percentages.max():  # the usual case
        return int(percentages[0]) / 100
    if is_counted is not None:
        weights = weights * is_counted
    return round(float(np.average(percentages, weights=weights)) / 100, 9) if weights.any() else 0.0


def _unanswered_sampler(cohort: Cohort) -> MetricSampler:
    """Return the share of each unit's calls that failed or were cancelled."""
    return MetricSampler(cohort, ControlAndCandidate(*(requests_with(group, "unanswered") for group in cohort.groups)))


def _sample_unusable(cohort: Cohort) -> SamplePair:
    """Return the share of each unit's answers that were unusable, among the units that report their answers."""

    def values_of(group: UnitGroup) -> GroupValues:
        shares = shares_of_requests(group["unusable_answers"], group["reported_answers"])
        return GroupValues(group["reported_answers"] > 0, shares > 0, shares)

    return MetricSampler(cohort, ControlAndCandidate(*map(values_of, cohort.groups))).pair()


def _faults_by_frequency(cohort: Cohort) -> list[str]:
    counts = {fault: [int(group[f"{fault}_answers"].sum()) for group in cohort.groups] for fault in ANSWER_FAULTS}
    seen = (fault for fault in ANSWER_FAULTS if any(counts[fault]))
    return sorted(seen, key=lambda fault: counts[fault][-1], reverse=True)


def _share_of_calls(group: UnitGroup, counted: str) -> MetricSample:
    """Return the share of one variation's requests that the column `counted` counts, without period weights."""
    return sample_of(requests_with(group, counted), np.ones(len(group)))


def _is_running(population: ExperimentPopulation, variation: str, stops: Sequence[TimeSpan]) -> bool:
    allocation = population.history.contract.allocation if population.phase == "ab" else None
    has_stopped = bool(stops) and stops[-1].until == ALL_TIME.until
    return not has_stopped and (not allocation or variation in allocation)


def _quiet_days(population: ExperimentPopulation, variation: str) -> int:
    """Return the number of whole days since any call ran a variation's route, even as another variation's fallback."""
    traffic = population.history.traffic
    routes = population.history.contract.variations

    def runs_route(assigned: str, report: tuple[str, str, str, str]) -> bool:
        accepting = [name for name, route in routes.items() if not route.drift(*report)]
        return variation in accepting if accepting and assigned not in accepting else assigned == variation

    ran_route = traffic.variation.zip_with(traffic.route).where(runs_route)
    used = traffic.extent(ran_route) or traffic.extent(traffic.calls > 0)
    return max(population.horizon.watermark - used.until, 0) // DAY if used else 0
