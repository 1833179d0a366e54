"""Checks exposures against the flag file as workers do: which units take part, and which route ran."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from contracts.flags import ROUTE_COLUMNS, ROUTE_DIMENSIONS, Contract, Route
from contracts.text.formatting import count_of
from contracts.text.lookalikes import closest_name
from contracts.wire.route_settings import step_models
from operations.doctor.findings import CheckResult, DoctorFinding, DoctorNote, FindingDetail, SampleShare
from operations.doctor.sample import FlagSample
from pipeline.join.facts import FactBuilder
from signals.unit_values.observing import filter_by_kind
from sinks.formats.arrays import DictionaryColumn, to_microseconds
from unit_metrics.experiments.call_reports import RouteReport
from unit_metrics.kernel.calls import is_model_of, routes_with_model

MAX_EXCLUDED_SHARE: Final = 0.9  # some units are excluded on purpose, but this share indicates a mistake
MIN_EXPOSURES: Final = 100  # needed before an attribute that no exposure has is reported as missing
_MAX_SHOWN: Final = 3


def check_exposures(flag: FlagSample) -> Iterator[CheckResult]:
    """Report a flag's exposures that are excluded from the comparison, ran another route, or lack attributes."""
    contract = flag.contract
    exposures = filter_by_kind(flag.rows, "exposure")
    if not len(exposures):
        return
    marked = _exposures_by_mark(contract, exposures)
    shares = {mark: SampleShare(len(rows), len(exposures)) for mark, rows in marked.items()}
    details = []
    if (share := shares["assignment_unit_mismatch"]).is_substantial:
        [(unit, _)] = Counter(marked["assignment_unit_mismatch"]["assignment_unit"].to_pylist()).most_common(1)
        details.append(
            FindingDetail(
                f"{share.of('exposure', 'are')} assigned by {unit}, but the flag file says {contract.assignment_unit}"
            )
        )
    if (share := shares["excluded_unit"]).is_substantial and share.part >= MAX_EXCLUDED_SHARE * share.total:
        # Name the first exposure's segments or, if it has none, the attribute values that the flag file excludes.
        segments = ", ".join(marked["excluded_unit"]["segments"][0].as_py() or map(str, contract.excluded_values))
        details.append(
            FindingDetail(f"{share.of('exposure', 'belong')} to segments that do not take part, such as {segments}")
        )
    if details:
        yield DoctorFinding("excluded_units", "units are left out of the comparison.", details)
    yield from _check_routes(flag, marked["route_drift"])
    if len(exposures) >= MIN_EXPOSURES:
        yield from _check_attributes(flag, exposures)


def _exposures_by_mark(contract: Contract, exposures: pa.Table) -> Mapping[str, pa.Table]:
    """Group exposures by the marks, such as `route_drift`, that a fact with only that exposure would get."""
    # Let the worker's own code build one fact from each exposure.
    indices = np.arange(len(exposures))
    window_starts = to_microseconds(exposures["event_time"])
    all_false = np.zeros(len(exposures), np.bool_)
    contracts = DictionaryColumn(np.zeros_like(indices), [contract])
    variations = DictionaryColumn.encode(exposures["variation"])
    facts = FactBuilder(contracts, variations, window_starts, window_starts + contract.window_us, all_false)
    facts.add(exposures, indices, indices, all_false)
    marks_by_fact = facts.rows(slice(None), exposures, 0, 0)["flags"].combine_chunks()

    all_marks = marks_by_fact.flatten()
    exposure_of_mark = pc.list_parent_indices(marks_by_fact)
    wanted_marks = ("assignment_unit_mismatch", "excluded_unit", "route_drift")
    return {mark: exposures.take(exposure_of_mark.filter(pc.equal(all_marks, mark))) for mark in wanted_marks}


def _check_routes(flag: FlagSample, drifted: pa.Table) -> Iterator[DoctorFinding]:
    """Report route names that never match a reported model, and route drift."""
    contract = flag.contract
    declared = routes_with_model(contract)
    unmatched = []
    for variation, route in contract.variations.items():
        models = _answers_by_model(flag, variation)
        if any(map(route.accepts_model, models)):
            continue
        unfamiliar = [model for model, _ in models.most_common() if not is_model_of(declared, model)]
        planned = ", ".join(filter(None, (route.model_route, *route.models)))
        unmatched += [
            FindingDetail(f"{variation}: modelRoute {model} in place of {planned}") for model in unfamiliar[:_MAX_SHOWN]
        ]
    if unmatched:
        yield DoctorFinding("unmatched_model_names", "model names never match the flag file.", unmatched)

    share = SampleShare(len(drifted), len(flag.exposures))
    if share.is_substantial:
        seen = f"{share.of('exposure')} ran another route than the flag file names."
        yield DoctorFinding("route_drift", seen, [*_describe_drift(contract, drifted)])


def _answers_by_model(flag: FlagSample, variation: str) -> Counter[str]:
    """Count the answers of a variation by model, without reported fallbacks."""
    answers = (call for call in flag.exposures if not (call.failed or call.cancelled or call.fallback))
    return Counter(call.model for call in answers if call.variation == variation and call.model is not None)


def _describe_drift(contract: Contract, drifted: pa.Table) -> Iterator[FindingDetail]:
    """Yield the routes that ran instead of the flag file's route, the most frequent first."""
    counts = Counter[tuple[str, RouteReport]]()
    for row in drifted.select(["variation", *ROUTE_COLUMNS]).to_pylist():
        report = row["model_route"], row["prompt_version"], row["retrieval_profile"], row["settings"]
        counts[row["variation"], report] += 1

    for (variation, report), count in counts.most_common(_MAX_SHOWN):
        differences = ", ".join(_describe_differences(contract.variations[variation], report))
        yield FindingDetail(f"{variation}, {count_of(count, 'exposure')}: {differences}")


def _describe_differences(planned: Route, report: RouteReport) -> Iterator[str]:
    """Yield a phrase for each part of a route that differs, such as "promptVersion v2 in place of v3"."""
    model, _prompt, _retrieval, settings = report
    models_of_all_steps = filter(None, [model, *step_models(settings)])
    reported_parts = Route.reported(*report).parts | {"model_route": ", ".join(models_of_all_steps)}
    planned_parts = planned.parts | {"model_route": planned.model_route or ", ".join(planned.models)}

    for part in planned.drift(*report):
        field = ROUTE_DIMENSIONS.get(part, part)  # as events spell it
        yield f"{field} {reported_parts[part]} in place of {planned_parts[part]}"


def _check_attributes(flag: FlagSample, exposures: pa.Table) -> Iterator[CheckResult]:
    """Report the listed attributes that no exposure has. The list may also keep the labels of other events."""
    listed = flag.contract.attributes or ()
    sent_names = {name for pairs in exposures["attributes"].drop_null().to_pylist() for name, _ in pairs}
    without_flag = (event for topic in flag.topics.topics for event in topic.unit_events)
    labels = {name for event in (*flag.outcomes, *flag.guardrails, *without_flag) for name in event.attributes}

    missing = []
    for name in (name for name in listed if name not in sent_names):
        if similar_name := closest_name(name, sent_names.difference(listed)):
            missing.append(FindingDetail(f"no exposure has {name}, but some have {similar_name}"))
        elif name in labels:
            yield DoctorNote(f"{name} defines no segments, since only other events than exposures have it")
        else:
            missing.append(FindingDetail(f"no exposure has {name}"))
    if missing:
        yield DoctorFinding("missing_attributes", "exposures lack attributes.", missing)
