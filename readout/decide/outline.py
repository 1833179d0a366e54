"""Builds the part of a readout that compares nothing: states, signals, variations, and who decides."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Final

import msgspec

from contracts.durations import Instant
from contracts.flag_files.fields import ComparisonRule, MetricRule, SegmentRule, State
from contracts.flags import ROUTE_DIMENSIONS, Contract, Metric
from contracts.times import to_datetime, to_microseconds
from readout.decide.assessment import state_of
from readout.decide.gate.first_step import describe_skipped_steps
from readout.format import to_second
from readout.observed import ObservedRelease
from readout.result import (
    BaseReadout,
    DecisionDetails,
    SignalRow,
    StateRow,
    TestedRoutes,
    VariationRow,
)
from readout.states import STATE_POLICIES

_PART_NAMES: Final = {"model_route": "", "prompt_version": "prompt", "retrieval_profile": "retrieval"}


def build_outline(contract: Contract, observed: ObservedRelease) -> BaseReadout:
    """Return the part of a readout that compares nothing. Its next step is `pause` while a severe signal is open."""
    now = to_microseconds(observed.as_of)
    state = contract.state_at(now) if contract.states else "ab"
    signals = [msgspec.convert({**asdict(signal), "recent": signal.holds}, SignalRow) for signal in observed.signals]
    has_severe_signal = any(signal.holds and signal.severity == "severe" for signal in observed.signals)
    return BaseReadout(
        flag_key=observed.flag_key,
        experiment_key=contract.experiment_key,
        epoch=observed.epoch,
        as_of=to_second(observed.as_of),
        refreshed_at=observed.refreshed_at and to_second(observed.refreshed_at),
        is_outdated=observed.is_outdated,
        units=observed.units,
        unit=contract.assignment_unit,
        signals=signals,
        states=_state_rows(contract, now),
        decision=_decision_details(contract, observed.file),
        why_no_comparison=_why_no_comparison(contract, observed, state),
        proposal="pause" if has_severe_signal else None,
        proposals={},
        state=state,
        question=_question(contract, observed),
        next_step="pause" if has_severe_signal else None,
        next_steps={},
        notes=[*observed.notes, *describe_skipped_steps(contract, observed), *observed.retention_warnings],
        ended=observed.ended,
        gates=observed.gates,
        timeline=observed.timeline,
        experiments=observed.experiments,
        imported=observed.imported,
        provisional=observed.provisional,
        right_now=observed.right_now,
        before_rollback=observed.before_rollback,
        rollbacks=observed.rollbacks,
        protection=observed.protection,
        model_health=observed.model_health,
        pipeline_problem=observed.pipeline_problem,
        variations=[*_variation_rows(contract, observed)],
        helper_metrics=_helper_metrics(contract),
    )


def tested_routes(contract: Contract, names: Sequence[str]) -> TestedRoutes:
    """Return these variations' routes, and the parts in which they differ, such as the model or the prompt.

    The kind of test is `model` if only the model differs, and otherwise `route`.
    """
    routes = {name: contract.variations[name] for name in names}
    named_parts = [part for route in routes.values() for part in route.parts]

    differing = []
    for part in dict.fromkeys([*ROUTE_DIMENSIONS, *named_parts]):
        values = {route.parts.get(part) for route in routes.values()}
        if len(values) > 1:
            differing.append(part)
    return TestedRoutes("model" if differing == ["model_route"] else "route", differing, routes)


def _variation_rows(contract: Contract, observed: ObservedRelease) -> Iterator[VariationRow]:
    """Yield each variation with its planned share, its model, and the other parts in which the routes differ."""
    routes = tested_routes(contract, [*(observed.units or contract.variations)])
    for name, route in routes.variations.items():
        shown_parts = [part for part in route.parts if part == "model_route" or part in routes.differing]
        description = ", ".join(_describe_route_part(part, route.parts[part]) for part in shown_parts)
        planned_share = contract.allocation.get(name, 0.0) if contract.allocation else None
        yield VariationRow(name, description, planned_share)


def _helper_metrics(contract: Contract) -> list[str]:
    """Return the metrics that decide nothing, serve a rollback rule, and measure the same as a deciding metric."""

    def subject(metric: Metric) -> tuple[object, ...]:
        return metric.kinds_and_events, metric.field, metric.where, metric.quantile, metric.goal

    rules = contract.rollback_rules.values()
    watched = {rule.metric for rule in rules if isinstance(rule, ComparisonRule | MetricRule | SegmentRule)}
    deciding = [subject(metric) for metric in contract.plain_metrics if metric.role != "other"]
    return [
        metric.name
        for metric in contract.plain_metrics
        if metric.role == "other" and metric.name in watched and subject(metric) in deciding
    ]


def _decision_details(contract: Contract, file: str | None) -> DecisionDetails:
    """Return from the flag file who decides, by which date, and how to stop the candidate."""
    experiment = contract.experiment
    date = experiment.decision_date if experiment else None
    action = experiment.rollback_action if experiment else None
    if action is None:
        return DecisionDetails(contract.owner, date, stop=None, file=file)
    return DecisionDetails(contract.owner, date, stop=action.immediate, scoped=action.scoped, file=file)


def _state_rows(contract: Contract, now: Instant) -> list[StateRow]:
    """Return the flag file's states in order, marking the past states and the state at `now`."""
    states_begun = sum(since <= now for _, since in contract.states)
    return [
        StateRow(state, to_second(to_datetime(since)), current=number == states_begun, past=number < states_begun)
        for number, (state, since) in enumerate(contract.states, 1)
    ]


def _why_no_comparison(contract: Contract, observed: ObservedRelease, state: State | None) -> str | None:
    """Say what is missing for a comparison, in one sentence; None if nothing is missing."""
    if not contract.all_metrics:
        return "The flag file has no metrics; add an experiment with metrics."
    if contract.control is None:
        return "Name the variation that the others are compared with: set experiment.control in the flag file."
    if observed.first_entry is None:
        return _why_no_units(contract, observed, state)
    if not observed.candidates:
        return f"All units are in {contract.control}; see evidence doctor."
    return None


def _why_no_units(contract: Contract, observed: ObservedRelease, state: State | None) -> str:
    """Say why no unit has entered: the test is over, has not begun, or has had no exposure that counts."""
    if state in {"decision", "cleanup"}:
        return f"The test is over: in the state {state}, new units are not compared."
    if state in {None, "offline"}:
        return "The release has not begun." if observed.plan else _describe_start(contract, observed.as_of)
    if observed.notes:  # without units, the notes say where the flag's records went
        return f"No unit counts in the state {state} yet."
    return "No exposures have come yet; see evidence status."


def _describe_start(contract: Contract, now: datetime) -> str:
    """Say when the next state of an offline experiment begins, or that the flag file has no later state."""
    for state, since in contract.states:
        begins = to_datetime(since)
        if begins > now:
            return f"The {'test' if state == 'ab' else 'experiment'} begins on {begins:%-d %B %Y}."
    return "The experiment is offline; add a live state to the flag file to start it."


def _describe_route_part(part: str, value: str) -> str:
    """Return a part of a route, as in `gpt-5`, `prompt v2` or `reasoningEffort high`."""
    return f"{_PART_NAMES.get(part, part.removeprefix('settings.'))} {value}".strip()


def _question(contract: Contract, observed: ObservedRelease) -> str:
    state = state_of(contract, observed)
    is_gain_optional = state == "ab" and contract.experiment and contract.experiment.goal == "as_good"
    return "Is the candidate as good as control?" if is_gain_optional else STATE_POLICIES[state].question
