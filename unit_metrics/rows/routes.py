"""Identifies the variation whose route a call ran, from the model, prompt and settings that the call reports."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from contracts.flag_files.model_names import is_snapshot_of
from contracts.flags import Route
from sinks.formats.arrays import DictionaryColumn, Integers
from unit_metrics.experiments.call_reports import CallReport, RouteReport
from unit_metrics.experiments.experiment import FlagExperiment
from unit_metrics.kernel.arrays import NEVER
from unit_metrics.kernel.calls import CACHE, CallMark, Codes, classify_model, mark_other_models, routes_with_model

_CACHE: Final = re.compile(r"(.*[\W_])?cache", re.IGNORECASE)


class ClassifiedCalls(NamedTuple):
    """Columns with an element for each call."""

    variation: npt.NDArray[np.uint16]
    """The number of the assigned variation."""
    marks: Codes
    routes: npt.NDArray[np.unsignedinteger]
    """A bit for each compared variation whose route the call ran."""


@dataclass(frozen=True)
class CallClassifier:
    """Interprets what calls report. It has all that a task needs for this from the experiment."""

    compared: _ComparedRoutes
    numbered: Sequence[str]
    """All variations. A variation's number is its index in this list."""
    planned_routes: Mapping[str, Sequence[Route]]
    planned_since: Integers
    """When each variation's planned model first answered."""
    declared_routes: Sequence[Route]
    evaluations: Collection[tuple[str, RouteReport, str]]
    """The variation, route and event name of the exposures that are flag evaluations."""

    @classmethod
    def of(cls, experiment: FlagExperiment, compared: Sequence[str], numbered: Sequence[str]) -> Self:
        """Return the classifier for some compared variations, of which control is the first."""
        routes = experiment.contract.variations
        traffic = experiment.traffic
        rows = np.flatnonzero(traffic.is_evaluation)
        evaluations = traffic.variation.take(rows).zip_with(traffic.route.take(rows), traffic.event.take(rows))
        planned = {name: experiment.planned_routes(name) for name in routes}
        return cls(
            compared=_ComparedRoutes({name: routes[name] for name in compared}, compared[0]),
            numbered=numbered,
            planned_routes=planned,
            planned_since=np.array([_first_answer(experiment, name, planned.get(name, ())) for name in numbered]),
            declared_routes=routes_with_model(experiment.contract),
            evaluations={*evaluations.values},
        )

    def classify(self, reports: DictionaryColumn, time: Integers) -> ClassifiedCalls:
        """Classify calls, given the result of `encode_reports`."""
        distinct = [*map(CallReport._make, reports.values)]
        variations = np.array([self.numbered.index(report.variation) for report in distinct], np.uint16)
        marks = np.array([*map(self._marks, distinct)], np.uint16)
        routes = np.array([self._bits(self._routes_run(report)) for report in distinct], self.routes_type)
        planned_since = self.planned_since[variations].take(reports.codes)
        call_marks = mark_other_models(marks.take(reports.codes), time, planned_since)
        return ClassifiedCalls(variations.take(reports.codes), call_marks, routes.take(reports.codes))

    @property
    def routes_type(self) -> np.dtype[np.unsignedinteger]:
        """The type of `ClassifiedCalls.routes`."""
        return np.min_scalar_type(self._bits(self.compared.routes))

    def _marks(self, report: CallReport) -> int:
        planned = self.planned_routes.get(report.variation, [Route()])
        model = report.model_route
        applies = {
            CallMark.EVALUATION: (report.variation, report.route, report.event) in self.evaluations,
            CallMark.CACHE_HIT: model in (CACHE, *planned[-1].models) and _CACHE.fullmatch(model or ""),
            CallMark.FALLBACK_USED: report.fallback_used,
            CallMark.FAILED: report.failed,
            CallMark.CANCELLED: report.cancelled,
            classify_model(model, report.settings, planned, self.declared_routes): not report.is_incident,
            CallMark.DRIFTED: not report.is_incident and all(route.drift(*report.route) for route in planned),
        }
        return sum(mark for mark, does_apply in applies.items() if does_apply)

    def _routes_run(self, report: CallReport) -> list[str]:
        """Return the compared variations whose route a call ran. An unanswered call has tried its assigned route."""
        assigned = report.variation
        if report.failed or report.cancelled:
            names = [name for name in self.compared.routes if name == assigned]
        else:
            names = [name for name in self.compared.routes if self.compared.has_run(name, assigned, report.route)]

        if report.fallback_used and assigned in names and not self.compared.survives_fallback(assigned):
            names.remove(assigned)
        return names

    def _bits(self, names: Iterable[str]) -> int:
        compared = [*self.compared.routes]
        return sum(1 << compared.index(name) for name in names)


@dataclass(frozen=True, slots=True)
class _ComparedRoutes:
    """The routes of the compared variations.

    Routes are told apart only by the parts (dimensions), such as the model, in which they differ from control's route.
    """

    routes: Mapping[str, Route]
    control: str

    def has_run(self, variation: str, assigned: str, report: RouteReport) -> bool:
        """Return whether an answer to a unit of the variation `assigned` came from the route of `variation`.

        If both routes accept the answer, the more specific route has run. In a tie, the assigned route has run.
        """
        changed = self._differing_dimensions(variation)
        if not changed:
            return variation == assigned

        route = self.routes[variation]
        if changed.intersection(route.drift(*report)):
            return False

        if variation == assigned:
            rivals = [self.control] if variation != self.control else [*self.routes]
            return not any(self._is_more_specific(rival, variation, report) for rival in rivals)
        also_matches_assigned = assigned in self.routes and not changed.intersection(
            self.routes[assigned].drift(*report)
        )
        return not also_matches_assigned or self._is_more_specific(variation, assigned, report)

    def survives_fallback(self, variation: str) -> bool:
        """Return whether the test changes only what a fallback model keeps: the prompt or the retrieval."""
        changed = self._differing_dimensions(variation)
        return bool(changed) and changed <= {"prompt_version", "retrieval_profile"}

    def _differing_dimensions(self, variation: str) -> set[str]:
        """Return the dimensions in which a route differs from control's, or control's route from the candidates'."""
        others = [self.control] if variation != self.control else [name for name in self.routes if name != variation]
        differences = [self.routes[variation].conflicts(self.routes[other]) for other in others]
        return set().union(*differences) if all(differences) else set()

    def _is_more_specific(self, variation: str, other: str, report: RouteReport) -> bool:
        """Return whether `variation` names the reported model snapshot, while `other` names only its alias."""
        route = self.routes[variation]
        alias = self.routes[other]
        if report[0] is None or route.model_route is None or alias.model_route is None:
            return False
        if route.conflicts(alias).keys() & route.drift(*report):
            return False
        return is_snapshot_of(route.model_route, alias.model_route)


def _first_answer(experiment: FlagExperiment, variation: str, planned: Sequence[Route]) -> int:
    """Return when a model of these routes first answered in a variation, from the experiment's start on."""
    traffic = experiment.traffic
    if variation not in traffic.variation.values:  # saves compiling a pattern for each retired model
        return NEVER
    is_planned = traffic.route.where(
        lambda model, _prompt, _retrieval, settings: (
            CallMark.PLANNED_MODEL in classify_model(model, settings, planned, ())
        )
    )
    is_answer = traffic.is_variation(variation) & ~traffic.is_incident & experiment.is_since_start
    return int(traffic.first[is_planned & is_answer].min(initial=NEVER))
