"""Computes a flag's readout and next step from the observed statistics, without I/O.

For each candidate, `verdicts` judges each metric, `proofs` checks the evidence, and `decision` answers the
question of the current state.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from itertools import chain

import msgspec

from contracts.comparison import tuned_to
from contracts.exclusions import Exclusion, exclusions_line
from contracts.flag_files import State
from contracts.flags import ROUTE_DIMENSIONS, Contract, Metric, load_contract
from contracts.times import to_datetime, to_microseconds
from readout.decide.assessment import CandidateAssessment, assess, state_of
from readout.decide.checks import check_rows, grade_evidence
from readout.decide.decision import PROPOSALS, advise, most_urgent, prove
from readout.decide.gate.first_step import FirstStep, describe_past, first_step
from readout.decide.lineup import describe_route_part
from readout.decide.proofs.data_quality import describe_dominants, describe_gaps, describe_responses
from readout.decide.proofs.hidden_harm import harm_row
from readout.decide.release.proposal import with_release
from readout.decide.winners import choose_winner
from readout.format import to_second
from readout.observed import ObservedRelease, metrics_by_role
from readout.result import (
    BaseReadout,
    DecisionDetails,
    ExclusionAdvice,
    FullReadout,
    HarmRow,
    NextStep,
    ProofRow,
    SignalRow,
    StateRow,
    TestedRoutes,
    VariationRow,
)
from readout.states import STATE_POLICIES


def readout(observed: ObservedRelease) -> BaseReadout:
    """Return the readout of a flag: `FullReadout`, unless there is nothing to compare yet."""
    result = _readout(observed)
    return with_release(result, observed.plan) if observed.plan else result


def _readout(observed: ObservedRelease) -> BaseReadout:
    contract = load_contract(observed.contract, f"{observed.flag_key}.yaml")
    metrics = (
        replace(metric, has_share_values=metric.name in observed.share_metrics)
        if isinstance(metric, Metric)
        else metric
        for metric in contract.all_metrics
    )
    contract = replace(contract, variations=observed.routes or contract.variations, all_metrics=tuple(metrics))
    outline = _outline(contract, observed)
    if to_microseconds(observed.as_of) < contract.live_since and outline.missing:
        return _before_traffic(outline, first_step(contract, observed))
    if outline.missing or contract.control is None:
        return outline

    return _with_comparisons(outline, assess(contract, observed, contract.control))


def _outline(contract: Contract, observed: ObservedRelease) -> BaseReadout:
    """Return the part of a readout that compares nothing."""
    now = to_microseconds(observed.as_of)
    state = contract.state_at(now) if contract.states else "ab"
    signals = [msgspec.convert({**asdict(signal), "recent": signal.holds}, SignalRow) for signal in observed.signals]
    is_held = any(signal.holds and signal.severity == "severe" for signal in observed.signals)
    return BaseReadout(
        flag_key=observed.flag_key,
        experiment_key=contract.experiment_key,
        epoch=observed.epoch,
        as_of=to_second(observed.as_of),
        units=observed.units,
        unit=contract.assignment_unit,
        signals=signals,
        ladder=_ladder(contract, now),
        decision=_decision_details(contract),
        missing=_why_no_comparison(contract, observed, state),
        proposal="pause" if is_held else None,
        proposals={},
        state=state,
        question=STATE_POLICIES[state_of(contract, observed)].question,
        next_step="pause" if is_held else None,
        next_steps={},
        notes=[*observed.notes, *describe_past(contract, observed)],
        gates=observed.gates,
        timeline=observed.timeline,
        experiments=observed.experiments,
        imported=observed.imported,
        provisional=observed.provisional,
        right_now=observed.right_now,
        rollbacks=observed.rollbacks,
        protection=observed.protection,
        variations=[*_variations(contract, observed)],
    )


def _variations(contract: Contract, observed: ObservedRelease) -> Iterator[VariationRow]:
    routes = _routes(contract, [*(observed.units or contract.variations)])
    for name, route in routes.variations.items():
        shown = (part for part in route.parts if part == "model_route" or part in routes.differing)
        runs = ", ".join(describe_route_part(part, route.parts[part]) for part in shown)
        yield VariationRow(name, runs, contract.allocation.get(name, 0.0) if contract.allocation else None)


def _decision_details(contract: Contract) -> DecisionDetails:
    experiment = contract.experiment
    date = experiment.decision_date if experiment else None
    action = experiment.rollback_action if experiment else None
    if action is None:
        return DecisionDetails(contract.owner, date, stop=None)
    return DecisionDetails(contract.owner, date, stop=action.immediate, scoped=action.scoped)


def _before_traffic(outline: BaseReadout, first: FirstStep) -> BaseReadout:
    if not first.reason:
        return outline
    next_step = most_urgent([outline.next_step, *first.steps.values()])
    return msgspec.structs.replace(
        outline,
        question="Is the candidate good enough for production traffic?",
        missing=first.reason,
        next_step=next_step,
        next_steps=first.steps,
        proposal=PROPOSALS.get(next_step),
        proposals={name: PROPOSALS.get(step) for name, step in first.steps.items()},
    )


def _with_comparisons(outline: BaseReadout, assessments: Sequence[CandidateAssessment]) -> FullReadout:
    contract = assessments[0].contract
    observed = assessments[0].observed
    metrics = metrics_by_role(contract)

    proofs = {}
    advice = {}
    notes: list[str] = []
    for assessment in assessments:
        name = assessment.names.candidate
        proofs[name] = prove(assessment)
        advice[name] = advise(assessment, proofs[name])
        notes += [*describe_gaps(assessment), *describe_responses(assessment), *describe_dominants(assessment)]
    advice = choose_winner(assessments, advice)

    # A dropped candidate keeps its result, but the headline is about the candidates that still run.
    running = [assessment for assessment in assessments if assessment.stats.calls.is_running.candidate] or assessments
    next_steps = {name: advice[name].step for name in advice}
    next_step = most_urgent(next_steps[assessment.names.candidate] for assessment in running)
    deficits = [assessment.unit_deficit for assessment in running if assessment.unit_deficit]
    end_dates = [assessment.runs_until for assessment in running if assessment.runs_until]

    objections = [objection for proof in chain(*proofs.values()) for objection in proof.objections]
    harms = [*filter(None, map(harm_row, objections))]
    has_ratio_mismatch = any(objection.rule == "split" and objection.breaks for objection in objections)
    checks = [*check_rows(observed, is_split_as_declared=not has_ratio_mismatch)]
    trends_by_metric = zip(*(assessment.trends() for assessment in assessments), strict=True)

    outline = msgspec.structs.replace(
        outline,
        notes=[*outline.notes, *dict.fromkeys(notes)],
        next_step=next_step,
        next_steps=next_steps,
        proposal=PROPOSALS.get(next_step),
        proposals={name: PROPOSALS.get(step) for name, step in next_steps.items()},
    )
    return FullReadout(
        **msgspec.structs.asdict(outline),
        reasons=[reason for name in advice for reason in advice[name].reasons],
        from_=to_second(observed.first_entry or observed.as_of),
        until=to_second(observed.last_entry or observed.as_of),
        control=assessments[0].names.control,
        grade=grade_evidence([check.name for check in checks if not check.ok]),
        needed=min(deficits, key=lambda deficit: deficit.units, default=None),
        runs_until=max(end_dates, default=None),
        metrics=[assessment.row(metric) for metric in metrics for assessment in assessments],
        trend=[*chain(*trends_by_metric)],
        segments=[row for assessment in assessments for row in assessment.segment_rows(metrics[0])],
        checks=checks,
        clean=[assessment.clean_row(metrics[0]) for assessment in assessments],
        routes=_routes(contract, [*observed.units]),
        contract_version=contract.version,
        tuned_to=tuned_to(contract),
        sql=observed.sql,
        deleted=observed.deleted,
        compared_state=observed.phase,
        proofs=[
            ProofRow(proof.name, name, proof.status, proof.text, bool(proof.objections))
            for name in proofs
            for proof in proofs[name]
        ],
        harms=harms,
        exclude=_advise_exclusion(contract, harms, next_steps),
        periods=[period for assessment in assessments for period in assessment.stats.periods],
        traces=observed.traces,
    )


def _advise_exclusion(
    contract: Contract, harms: Sequence[HarmRow], next_steps: Mapping[str, NextStep | None]
) -> ExclusionAdvice | None:
    harmed = (harm.exclusion for harm in harms if next_steps[harm.variation] == "exclude_segment")
    segments: list[Exclusion] = [*dict.fromkeys(segment for segment in harmed if segment)]
    return ExclusionAdvice(segments, exclusions_line([*contract.exclusions, *segments])) if segments else None


def _ladder(contract: Contract, now: int) -> list[StateRow]:
    begun = sum(since <= now for _, since in contract.states)
    return [
        StateRow(state, to_second(to_datetime(since)), current=number == begun, past=number < begun)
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
    if state in {"decision", "cleanup"}:
        return f"The test is over: in the state {state}, new units are not compared."
    if state in {None, "offline"}:
        later = [(name, to_datetime(since)) for name, since in contract.states if to_datetime(since) > observed.as_of]
        if observed.plan:
            return "The release has not begun."
        if not later:
            return "The experiment is offline; add a live state to the flag file to start it."
        name, begins = later[0]
        return f"The {'test' if name == 'ab' else 'experiment'} begins on {begins:%-d %B %Y}."
    if observed.notes:
        return f"No unit counts in the state {state} yet."
    return "No exposures have come yet; see evidence status."


def _routes(contract: Contract, names: Sequence[str]) -> TestedRoutes:
    """Return each variation's route. The kind of test is `model` if only the model differs, and otherwise `route`."""
    routes = {name: contract.variations[name] for name in names}
    parts = dict.fromkeys([*ROUTE_DIMENSIONS, *(part for route in routes.values() for part in route.parts)])
    differing = [part for part in parts if len({route.parts.get(part) for route in routes.values()}) > 1]
    return TestedRoutes("model" if differing == ["model_route"] else "route", differing, routes)
