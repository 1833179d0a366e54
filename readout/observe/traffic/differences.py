"""Checks that exposures confirm the parts in which a candidate's route differs from control's route."""

from collections import Counter

import numpy as np

from contracts.flags import ROUTE_DIMENSIONS, Route
from contracts.wire.route_settings import helper_models, step_models
from readout.observed import RouteDifference
from unit_metrics.cohorts.population import ExperimentPopulation
from unit_metrics.experiments.call_reports import RouteReport


def read_difference(population: ExperimentPopulation, candidate: str) -> RouteDifference:
    """Return which planned differences between a candidate and control the candidate's exposures can confirm."""
    routes = population.experiment.contract.variations
    route = routes[candidate]
    control = routes[population.control]
    answers = _count_answers(population, candidate)

    reported_parts = {part for report in answers for part in Route.reported(*report).parts}
    differing_parts = [part for part in route.differences(control) if part in route.parts]
    unreported_parts = [part for part in differing_parts if answers and part not in reported_parts]
    new_models = _shares_of_new_models(route, control, answers) if "model_route" in reported_parts else {}

    # The candidate may use the same models as control under another route name. That difference can be checked only if
    # exposures report the route name.
    can_tell_routes_apart = bool(differing_parts or new_models)
    differs_only_in_name = differing_parts == ["model_route"] and bool(route.models) and not new_models
    if differs_only_in_name and not _share_of(route.model_route, answers):
        control_models = control.models or [control.model_route or ""]
        can_tell_routes_apart = not all(map(route.accepts_model, control_models))

    unreported_names = [ROUTE_DIMENSIONS.get(part, part) for part in unreported_parts]
    return RouteDifference(can_tell_routes_apart, unreported_names, new_models)


def _count_answers(population: ExperimentPopulation, variation: str) -> Counter[RouteReport]:
    """Count a variation's exposures in the compared phase by their reported route, leaving out incidents."""
    traffic = population.experiment.traffic
    rows = population.traffic_of(variation) & ~traffic.is_incident
    counts = np.bincount(traffic.route.codes[rows], traffic.calls[rows])
    return Counter({traffic.route.values[code]: int(counts[code]) for code in np.flatnonzero(counts).tolist()})


def _shares_of_new_models(route: Route, control: Route, answers: Counter[RouteReport]) -> dict[str, float]:
    """Return, for each model that only the candidate lists, the share of answers in which it ran."""
    if route.model_route not in route.models and _share_of(route.model_route, answers):
        return {}  # exposures name the route, which stands for its models
    return {model: _share_of(model, answers) for model in route.models if not control.accepts_model(model)}


def _share_of(model: str | None, answers: Counter[RouteReport]) -> float:
    """Return the share of answers in which a model ran: for the answer itself, for a step, or as a helper."""
    if model is None:
        return 0.0
    count = 0
    for (answered_by, _, _, settings), exposures in answers.items():
        reported_models = [answered_by, *step_models(settings), *helper_models(settings)]
        if any(Route(model).accepts_model(reported) for reported in reported_models if reported):
            count += exposures
    return count / max(answers.total(), 1)
