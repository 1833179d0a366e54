"""What all of an experiment's calls decide about each of its requests.

An exposure without a route is a flag evaluation if other exposures name a route. A latency counts only if no preferred
outcome has a latency. A readout decides this from the whole experiment, but a round reads only some hours. So the index
keeps the distinct *traits* of each file's calls, and the kernel's rules are applied to these.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntFlag
from itertools import chain
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa

from contracts.durations import DAY, Instant
from contracts.events import UNASSIGNED_EVENT, UNNAMED
from contracts.flag_files.changes import is_shared_change
from contracts.flag_files.fields import DEFAULT_CALL_EVENT
from contracts.flag_files.model_names import model_name_pattern, parse_model
from contracts.flags import Contract, Route
from contracts.metrics.request_fields import ABANDONED_FIELD, CALL_FIELDS, COST_FIELD, FAULT_FIELDS, LATENCY_FIELD
from contracts.wire.markers import DELETED_MARKER, GATEWAY_MARKER
from export.rows.unassigned import find_unassigned
from sinks.formats.arrays import Booleans, DictionaryColumn, Integers, to_microseconds
from unit_metrics.kernel.arrays import NEVER, hash_rows, hash_texts, is_set, min_by_group
from unit_metrics.kernel.bills import BillRule
from unit_metrics.kernel.call_outcomes import OutcomePreference, hash_call_ids, outcome_preferences
from unit_metrics.kernel.calls import (
    CACHE,
    IS_REQUEST_ID,
    NO_KEY,
    CallMark,
    classify_model,
    encode_models,
    find_evaluations,
    read_reported_marks,
    read_request_keys,
)
from unit_metrics.kernel.event_readings import NamedEvents


class Reports(IntFlag):
    """The values that a call outcome reports. Each comes from the most preferred outcomes that have it."""

    LATENCY = 1
    COST = 2
    FAULTS = 4
    INPUT_TOKENS = 8
    OUTPUT_TOKENS = 16
    OTHER = 32
    TOKEN_PARTS = 64
    FIRST_TOKEN = 128
    MODEL_CALLS = 256
    """Their number, or their list."""
    ABANDONED = 512
    GATEWAY = 1024
    """That a request without a variation comes from a gateway's log."""


NUMBERS: Final = {
    "latency": (LATENCY_FIELD, Reports.LATENCY),
    "cost": (COST_FIELD, Reports.COST),
    "input_tokens": ("inputTokens", Reports.INPUT_TOKENS),
    "cached_input_tokens": ("cachedInputTokens", Reports.TOKEN_PARTS),
    "output_tokens": ("outputTokens", Reports.OUTPUT_TOKENS),
    "cache_write_tokens": ("cacheWriteTokens", Reports.TOKEN_PARTS),
    "reasoning_tokens": ("reasoningTokens", Reports.TOKEN_PARTS),
    "time_to_first_token": ("timeToFirstTokenMs", Reports.FIRST_TOKEN),
    "model_calls": ("modelCalls", Reports.MODEL_CALLS),
}
"""The field behind each numeric column of outcomes."""

NO_FLAG: Final = ""
"""The version and the variation in the traits of outcomes without a flag."""

_REPORTS_OF_FIELD: Final = (
    dict.fromkeys(CALL_FIELDS, Reports.OTHER)
    | dict.fromkeys(FAULT_FIELDS, Reports.FAULTS)
    | dict(NUMBERS.values())
    | {ABANDONED_FIELD: Reports.ABANDONED}
)


class Trait(NamedTuple):
    """A kind of exposure, or of call outcome."""

    contract_version: str
    variation: str
    event: str
    marks: int
    """The reported `CallMark`s of an exposure."""
    reports: int
    """The `Reports` of an outcome; 0 for an exposure."""


class FirstAnswer(NamedTuple):
    """When a model first answered in a file."""

    contract_version: str
    variation: str
    model: str
    settings: str | None
    time: Instant


class CallRecords:
    """What some events say about calls. Columns have an element for each event."""

    def __init__(self, rows: pa.Table) -> None:
        self.events = NamedEvents(rows)
        self.has_flag = has_flag = is_set(rows["flag_key"].is_valid())
        self.is_exposure = self.events.kinds.where(lambda kind: kind == "exposure")
        self._marks = read_reported_marks(rows)
        self.reports = np.zeros(len(rows), np.int64)
        for name, bit in _REPORTS_OF_FIELD.items():
            self.reports[~np.isnan(self.events.numbers(name)) & self.events.is_outcome] |= bit.value
        self.reports[is_set(rows["listed_calls"].is_valid())] |= Reports.MODEL_CALLS.value
        self.is_unassigned = find_unassigned(rows)
        self.reports[self.is_unassigned] |= Reports.OTHER.value
        self.reports[self.is_unassigned & (self.events.numbers(GATEWAY_MARKER) > 0)] |= Reports.GATEWAY.value

        self.is_call: Booleans = self.is_exposure | (self.reports > 0)
        self.unit = hash_texts(rows["unit_id"])
        self.unit_in_flag = hash_rows(hash_texts(rows["flag_key"]), self.unit)
        """A correction may name another variation than its original."""
        self.owner = hash_rows(self.unit_in_flag, hash_texts(rows["variation"]))
        """A request has attempts of only one flag, unit and variation."""
        self.call_id, is_from_client = hash_call_ids(rows["event_id"], self.events.names, self.events.is_outcome)
        self.is_unpaired: Booleans = (self.reports > 0) & has_flag & ~is_from_client
        is_deleted = self.events.numbers(DELETED_MARKER) > 0
        self.names_call: Booleans = has_flag & (self.is_call | is_from_client | is_deleted)
        """Also true of a deletion or correction that reports nothing, since it takes away what its original reports."""
        keys = read_request_keys(rows)
        self.request_key: Integers = np.where(self.is_exposure | self.is_unassigned, keys, NO_KEY)
        is_found_by_request = self.is_call & (keys & IS_REQUEST_ID > 0) & ~(is_from_client & has_flag)
        self.named_request: Integers = np.where(is_found_by_request, keys, NO_KEY)
        """The `userRequestId` of an exposure, or of an outcome that may need it to find its exposure."""

    def traits(self) -> DictionaryColumn:
        """Return the fields of each event's `Trait`. They mean nothing for an event that is no call."""
        rows = self.events.rows
        marks = self._marks.astype(np.int64) * self.is_exposure
        version, variation = (
            DictionaryColumn.encode(rows[name]).map_to_values(lambda text: text or NO_FLAG)
            for name in ("contract_version", "variation")
        )
        numbers = (DictionaryColumn.encode(pa.array(column)) for column in (marks, self.reports))
        return version.zip_with(variation, self.events.names, *numbers)

    def traits_by_day(self, files: DictionaryColumn) -> Iterator[tuple[int, int, Trait]]:
        """Yield the distinct traits of the calls, each after a file and a day since 1970 in which it occurs."""
        days = DictionaryColumn.encode(pa.array(to_microseconds(self.events.rows["event_time"]) // DAY))
        dated = self.traits().zip_with(files, days)
        for code in np.unique(dated.codes[self.is_call]).tolist():
            *fields, file, day = dated.values[code]
            yield file, day, Trait(*fields)

    def first_answers(self, files: DictionaryColumn) -> Iterator[tuple[int, FirstAnswer]]:
        """Yield the first answers in each file, given the file of each event."""
        rows = self.events.rows
        version, variation = (DictionaryColumn.encode(rows[name]) for name in ("contract_version", "variation"))
        routes = version.zip_with(variation, *encode_models(rows), files)
        is_answer = is_set(rows["model_route"].is_valid()) & ~CallMark.INCIDENT.is_in(self._marks)
        times = min_by_group(
            to_microseconds(rows["event_time"])[is_answer], routes.codes[is_answer], len(routes.values)
        )
        for code in np.flatnonzero(times < NEVER).tolist():
            *route, file = routes.values[code]
            yield file, FirstAnswer._make([*route, int(times[code])])


@dataclass(frozen=True)
class RequestRules:
    """How to read the calls that workers have read under one version of a flag file."""

    experiment_key: str | None
    planned: Mapping[str, Sequence[Route]]
    """The routes that each variation may run without drift, beginning with the route of that version."""
    evaluations: frozenset[tuple[str, str]]
    """The variation and name of the exposures that are flag evaluations, unless they name a route."""
    sources: Mapping[str, int]
    """For the name of each outcome, the `Reports` that count."""
    planned_since: Mapping[str, Instant] = field(default_factory=dict)
    """When each variation's planned model first answered in the experiment."""
    states: Sequence[tuple[str, Instant]] = ()
    """Each state of the experiment with its start, by the newest version of the flag file."""
    has_bills: bool = False
    """Whether a gateway logs calls without a flag. Only the rules of `NO_FLAG` tell."""
    bill_rule: BillRule = BillRule.UNDECLARED

    def classify_model(self, variation: str, model: str | None, settings: str | None) -> CallMark:
        declared = [routes[0] for routes in self.planned.values() if routes[0].model_pattern]
        return classify_model(model, settings, self.planned.get(variation, [Route()]), declared)

    def is_evaluation(self, trait: Trait) -> bool:
        return not trait.marks & CallMark.NAMES_ROUTE and (trait.variation, trait.event) in self.evaluations

    def has_drifted(self, variation: str, *reported: str | None) -> bool:
        return all(route.drift(*reported) for route in self.planned.get(variation, [Route()]))

    def planned_model(self, variation: str, model: str | None) -> str | None:
        """Return the model of the planned route. If a deploy came before the edit, that is the route that ran."""
        routes = self.planned.get(variation, [Route()])
        return next((route for route in routes if model and route.accepts_model(model)), routes[0]).model_route

    def model_name(self, variation: str, model: str | None, marks: int = 0) -> str | None:
        """Return the flag file's name for the very model that ran, or else the reported name without its date.

        So `gpt-4.1-2025-04-14` is `gpt-4.1`, unless the flag file pins that date. A call without an answer
        reports the planned name, which may be a router's; `marks` are its `CallMark`s.
        """
        own = self.planned.get(variation, [Route()])
        if model is None or model == UNNAMED or (marks & CallMark.UNANSWERED and model == own[0].model_route):
            return _first_real_model(own[0])

        reported = parse_model(model)
        own_names = _names_for(model, own)
        names = [*own_names, *_names_for(model, chain.from_iterable(self.planned.values()))]
        # Responses omit their provider, so `gpt-4o` from a variation with `azure/gpt-4o` is not another's `gpt-4o`.
        with_provider = [name for name in own_names if len(parse_model(name).provider) > len(reported.provider)]
        if model in own_names or (model in names and not with_provider):
            return model
        undated = re.sub(f"[-@]{reported.snapshot}", "", model, count=1) if reported.snapshot else model
        return next(iter(names), undated)


def _names_for(model: str, routes: Iterable[Route]) -> list[str]:
    """Return the names in some routes that accept a reported model."""
    names = (name for route in routes for name in (*route.models, route.model_route) if name)
    return [name for name in names if name == model or re.fullmatch(model_name_pattern(name), model)]


def _first_real_model(route: Route) -> str | None:
    """Return the model of a call that names none. If `models` lists the route's own name, that is no router's."""
    models = [name for name in route.models if name != CACHE]
    return models[0] if models and route.model_route not in models else route.model_route


def earliest(answers: Iterable[FirstAnswer]) -> list[FirstAnswer]:
    """Return one answer for each route."""
    latest_first = sorted(answers, key=attrgetter("time"), reverse=True)
    return [*{answer[:-1]: answer for answer in latest_first}.values()]


def read_rules(
    contracts: Iterable[Contract], traits: Collection[Trait], answers: Iterable[FirstAnswer]
) -> dict[str, RequestRules]:
    """Return the rules of each version. The newest version of a flag must be its last."""
    experiments = defaultdict[tuple[str, str | None], list[Contract]](list)
    for contract in contracts:
        experiments[contract.flag_key, contract.experiment_key].append(contract)
    traits_of_version = defaultdict[str, list[Trait]](list)
    for trait in traits:
        traits_of_version[trait.contract_version].append(trait)
    answers_of_version = defaultdict[str, list[FirstAnswer]](list)
    for answer in answers:
        answers_of_version[answer.contract_version].append(answer)

    call_events = {DEFAULT_CALL_EVENT, *(each.call_event for versions in experiments.values() for each in versions)}
    flagless = [trait for trait in traits_of_version[NO_FLAG] if trait.event in {*call_events, UNASSIGNED_EVENT}]
    flagless_sources = dict.fromkeys(sorted(trait.event for trait in flagless), sum(Reports))
    has_bills = any(trait.event in call_events or trait.reports & Reports.GATEWAY for trait in flagless)
    rules = {NO_FLAG: RequestRules(None, {}, frozenset(), flagless_sources, has_bills=has_bills)}
    for (_, experiment_key), versions in experiments.items():
        used = [trait for version in versions for trait in traits_of_version.get(version.version, ())]
        evaluations = _find_evaluations([trait for trait in used if not trait.reports])
        sources = _find_sources(versions[-1], [trait for trait in used if trait.reports])
        states = _states_of(versions[-1])
        bill_rule = BillRule.of(versions[-1].flag.bills)
        for position, version in enumerate(versions):
            planned = _planned_routes(version, versions[:position], versions[position + 1 :])
            rules[version.version] = RequestRules(
                experiment_key, planned, evaluations, sources, states=states, bill_rule=bill_rule
            )
        planned_since = _find_planned_since(
            rules, chain.from_iterable(answers_of_version[each.version] for each in versions)
        )
        rules |= {each.version: replace(rules[each.version], planned_since=planned_since) for each in versions}
    return rules


def states_at(rules: Mapping[str, RequestRules], versions: pa.ChunkedArray, times: Integers) -> pa.DictionaryArray:
    """Return the experiment's state at each time, given the version of its flag file; null without an experiment."""
    changes = sorted({0, *(since for own in rules.values() for _, since in own.states)})
    latest_change = DictionaryColumn(np.searchsorted(changes, times, "right") - 1, changes)

    def state_at(version: str | None, time: Instant) -> str | None:
        begun = [state for state, since in rules[version or NO_FLAG].states if since <= time]
        return begun[-1] if begun else None

    return DictionaryColumn.encode(versions).zip_with(latest_change).map_to_strings(state_at)


def _states_of(contract: Contract) -> list[tuple[str, Instant]]:
    """Return an experiment's states. It is `offline` before the first, and always in `ab` if it names none."""
    if contract.states:
        return [("offline", 0), *contract.states]
    return [("ab", 0)] if contract.experiment_key else []


def _find_planned_since(rules: Mapping[str, RequestRules], answers: Iterable[FirstAnswer]) -> dict[str, Instant]:
    planned_since: dict[str, Instant] = {}
    for version, variation, model, settings, time in answers:
        is_earlier = time < planned_since.get(variation, NEVER)
        if is_earlier and rules[version].classify_model(variation, model, settings) == CallMark.PLANNED_MODEL:
            planned_since[variation] = time
    return planned_since


def _planned_routes(own: Contract, earlier: Sequence[Contract], later: Sequence[Contract]) -> dict[str, list[Route]]:
    """Return a version's routes, then those of later versions, and earlier routes that continue the same test."""
    planned: dict[str, list[Route]] = {}
    for name, route in own.variations.items():
        candidates = own.candidates if name == own.control else [name]
        of_same_test = [
            version for version in earlier if any(is_shared_change(version, own, key) for key in candidates)
        ]
        routes = [route, *(version.variations.get(name, route) for version in (*later, *of_same_test))]
        planned[name] = [*{(route.models, *route.parts.items()): route for route in routes}.values()]
    return planned


def _find_evaluations(exposures: Sequence[Trait]) -> frozenset[tuple[str, str]]:
    marks = np.array([trait.marks for trait in exposures], np.int64)
    is_evaluation = find_evaluations(
        DictionaryColumn.encode(pa.array([trait.variation for trait in exposures], pa.string())).codes,
        DictionaryColumn.encode(pa.array([trait.event for trait in exposures], pa.string())).codes,
        names_route=CallMark.NAMES_ROUTE.is_in(marks),
        fell_back=CallMark.FALLBACK_USED.is_in(marks),
        is_unanswered=CallMark.UNANSWERED.is_in(marks),
    )
    return frozenset((exposures[row].variation, exposures[row].event) for row in np.flatnonzero(is_evaluation).tolist())


def _find_sources(contract: Contract, outcomes: Sequence[Trait]) -> dict[str, int]:
    preferences = outcome_preferences(contract, contract.call_event)
    sources = defaultdict[str, int](int)
    for report in Reports:
        names = {trait.event for trait in outcomes if trait.reports & report}
        ranks = {name: preferences.get(name, OutcomePreference.OTHER_NAME) for name in names}
        for name, rank in ranks.items():
            may_count = report not in Reports.FAULTS | Reports.ABANDONED or rank > OutcomePreference.OTHER_NAME
            if rank == max(ranks.values()) and may_count:
                sources[name] |= report.value
    return dict(sources)
