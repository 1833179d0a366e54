"""Computes a flag's readout and next step from the observed statistics, without I/O.

For each candidate, `verdicts` judges each metric, `proofs` checks the evidence, and `decision` answers the
question of the current state.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, pairwise, product

import msgspec

from contracts.flag_files.exclusions import Exclusion, exclusions_line
from contracts.flags import Contract, Metric, RatioMetric, load_contract
from contracts.metrics.intervals import tuned_to
from contracts.releases.step_log import newest_records
from contracts.times import to_microseconds
from readout.decide.assessment import CandidateAssessment, assess, state_of
from readout.decide.canary import CanarySize
from readout.decide.changed_data import describe_changes
from readout.decide.checks import check_rows, grade_evidence
from readout.decide.decision import advise, most_urgent, prove, with_steps
from readout.decide.explain.explanation import DELETED, OUTDATED
from readout.decide.gate.first_step import FirstStep, first_step
from readout.decide.history_words import explain_unused, suggest_history
from readout.decide.open_questions import describe_acknowledged, find_decisive_doubts, list_questions, with_questions
from readout.decide.outline import (
    build_outline,
    tested_routes,
)
from readout.decide.over_time import effects_over_time
from readout.decide.proofs.data_quality import (
    describe_gaps,
    describe_omissions,
    describe_responses,
    describe_strays,
)
from readout.decide.proofs.hidden_harm import harm_row
from readout.decide.proofs.model_calls import with_crossed_rates
from readout.decide.proofs.proof import Proof
from readout.decide.questions import describe_doubts
from readout.decide.release.proposal import with_release
from readout.decide.winners import choose_winner
from readout.format import describe_basis, shortlist, to_second
from readout.observed import ObservedRelease, metrics_by_role
from readout.result import (
    STOP_STEPS,
    BaseReadout,
    ExclusionAdvice,
    FullReadout,
    HarmRow,
    MetricRow,
    NextStep,
    ProofRow,
    ReasonRow,
)
from readout.thresholds import MIN_UNITS_FOR_ROUTE


def readout(observed: ObservedRelease) -> BaseReadout:
    """Return the readout of a flag: `FullReadout`, unless there is nothing to compare yet."""
    result = _readout(observed)
    if observed.lacks_deciding_data:
        result = _after_deletion(result, observed)
    if observed.is_outdated:
        result = _only_warnings(result, observed)
    return with_release(result, observed.plan, observed.early_traffic) if observed.plan else result


def _readout(observed: ObservedRelease) -> BaseReadout:
    """Return the readout without the progress of a release plan."""
    contract = _tested_contract(observed)
    outline = build_outline(contract, observed)
    is_before_live_state = to_microseconds(observed.as_of) < contract.live_since
    if is_before_live_state and outline.why_no_comparison:
        return _with_first_step(outline, first_step(contract, observed))
    if observed.plan and not observed.plan.has_test and not contract.all_metrics:
        return _without_metrics(outline, contract, observed)
    if outline.why_no_comparison or contract.control is None:
        return outline

    return _with_comparisons(outline, assess(contract, observed, contract.control))


def _after_deletion(result: BaseReadout, observed: ObservedRelease) -> BaseReadout:
    """Withhold the verdict of an ended test whose data is partly deleted, since the rest may give another verdict.

    A running test goes on with its remaining units, and harm in the current experiment still stops the candidate.
    """
    contract = _tested_contract(observed)
    has_ended = state_of(contract, observed) in {"decision", "cleanup"} or result.next_step == "keep_control"
    stops_harm = result.next_step in STOP_STEPS and not observed.is_superseded
    if stops_harm or not has_ended:
        return result

    unknown = with_steps(msgspec.structs.replace(result, questions=()), None, dict.fromkeys(result.next_steps))
    if isinstance(unknown, FullReadout):
        reasons = [ReasonRow(name, "deleted", None, DELETED) for name in result.next_steps]
        proofs = [
            msgspec.structs.replace(proof, status="not_shown", text="Unknown: data was deleted.")
            for proof in unknown.proofs
        ]
        return msgspec.structs.replace(unknown, reasons=reasons, proofs=proofs)
    return msgspec.structs.replace(unknown, why_no_comparison=DELETED)


def _only_warnings(result: BaseReadout, observed: ObservedRelease) -> BaseReadout:
    """Withhold the next steps of an outdated comparison, except those that warn of harm.

    An exclusion or a restart since has answered such a warning. Signals are current, so they still pause a candidate.
    """
    signalled = {signal.variation for signal in result.signals if signal.holds_release and signal.severity == "severe"}
    warnings = {name: step for name, step in result.next_steps.items() if step in STOP_STEPS}
    if _has_remedy_since(observed):
        warnings = {}

    steps: dict[str, NextStep | None] = {
        name: "pause" if signalled & {name, None} else None for name in result.next_steps
    }
    steps |= warnings
    questions = [question for question in result.questions if warnings.keys() & question.variations]
    result = with_steps(msgspec.structs.replace(result, questions=questions), most_urgent(steps.values()), steps)
    if not isinstance(result, FullReadout):
        return msgspec.structs.replace(result, why_no_comparison=OUTDATED)

    reasons = [reason for reason in result.reasons if reason.rule == "rollback_rule" or reason.variation in warnings]
    reasons += [ReasonRow(name, "outdated", None, OUTDATED) for name in steps]
    return msgspec.structs.replace(result, reasons=reasons, exclude=result.exclude if warnings else None)


def _has_remedy_since(observed: ObservedRelease) -> bool:
    """Return whether a segment was excluded, or a stopped release restarted, since the comparison."""
    taken = [step for step in newest_records(observed.plan.records if observed.plan else ()) if step.is_taken]
    remedies = [step for previous, step in pairwise(taken) if step.kind == "exclude" or previous.kind == "stop"]
    return any(step.since and step.since >= observed.as_of for step in remedies)


def _tested_contract(observed: ObservedRelease) -> Contract:
    """Load the flag file, and add what was observed: the routes that were tested, and which metrics are shares."""
    contract = load_contract(observed.contract, f"{observed.flag_key}.yaml")
    metrics = tuple(
        replace(metric, has_share_values=metric.name in observed.share_metrics)
        if isinstance(metric, Metric)
        else metric
        for metric in contract.all_metrics
    )
    return replace(contract, variations=observed.routes or contract.variations, all_metrics=metrics)


def _with_first_step(outline: BaseReadout, first: FirstStep) -> BaseReadout:
    """Add the next step of a release that has not reached its first live state, if there is such a step."""
    if not first.reason:
        return outline
    next_step = most_urgent([outline.next_step, *first.steps.values()])
    return msgspec.structs.replace(
        with_steps(outline, next_step, first.steps),
        question="Is the candidate good enough for production traffic?",
        why_no_comparison=first.reason,
    )


def _without_metrics(outline: BaseReadout, contract: Contract, observed: ObservedRelease) -> BaseReadout:
    """Add the next step of a plan that has neither metrics nor a test. Only its rollback rules judge the candidate."""
    candidate = next(name for name in contract.allocation if name != contract.control)
    size = CanarySize.of(observed, contract, candidate)
    shortfalls = [*map(str, size.shortfalls())] if outline.state == "canary" else []
    steps: dict[str | None, NextStep] = {
        "internal": "start_canary" if size.units >= MIN_UNITS_FOR_ROUTE else "continue",
        "canary": "continue" if shortfalls else "expand",
    }
    step = outline.next_step or steps.get(outline.state)
    unmeasured = f"The plan has no A/B test and no metrics, so only the rollback rules judge {candidate}."
    outline = with_steps(outline, step, {candidate: step})
    return msgspec.structs.replace(outline, why_no_comparison=" ".join([*shortfalls, unmeasured]))


def _with_comparisons(outline: BaseReadout, assessments: Sequence[CandidateAssessment]) -> FullReadout:
    """Complete the outline with each candidate's metrics, proofs and next step.

    The flag's own next step is the most urgent step of the candidates that still run.
    """
    contract = assessments[0].contract
    observed = assessments[0].observed
    metrics = metrics_by_role(contract)

    proofs = {}
    advice = {}
    doubts = {}
    notes: list[str] = []
    for assessment in assessments:
        name = assessment.names.candidate
        proofs[name] = prove(assessment)
        advice[name] = advise(assessment, proofs[name])
        doubts[name] = find_decisive_doubts(assessment, proofs[name], advice[name])
        proofs[name] = with_crossed_rates(assessment, proofs[name])
        notes += [*_describe_other_splits(assessment), *_describe_unweighted_units(assessment)]
        notes += _describe_histories(assessment)
        notes += [*describe_gaps(assessment), *describe_responses(assessment)]
        notes += [*describe_omissions(assessment), *describe_strays(assessment)]
    advice = choose_winner(assessments, advice)

    questions = list_questions(observed, doubts)
    reasons = [reason for name in advice for reason in advice[name].reasons]
    mentioned = {question.id for question in questions} | {reason.question for reason in reasons}
    notes += chain(*(describe_doubts(assessment, mentioned) for assessment in assessments))
    for assessment in assessments:
        notes += describe_changes(
            assessment.comparison_context, assessment.data_changes, {each.id for each in questions}
        )
    notes += describe_acknowledged(observed)

    # A dropped candidate keeps its result, but the headline is about the candidates that still run.
    running = [assessment for assessment in assessments if assessment.stats.calls.is_running.candidate]
    if not running:
        running = [*assessments]
    next_steps = {name: advice[name].step for name in advice}
    next_step = most_urgent(next_steps[assessment.names.candidate] for assessment in running)
    deficits = [assessment.unit_deficit for assessment in running if assessment.unit_deficit]
    end_dates = [assessment.runs_until for assessment in running if assessment.runs_until]

    objections = [objection for proof in chain(*proofs.values()) for objection in proof.objections]
    harms = [*filter(None, map(harm_row, objections))]
    has_ratio_mismatch = any(objection.rule == "split" and objection.stops_rollout for objection in objections)
    refused = Counter[str]()
    for assessment in assessments:  # control's count differs between candidates, so take the largest
        refused |= Counter(dict(zip(assessment.names, assessment.refused, strict=True)))
    checks = [*check_rows(observed, refused, is_split_as_declared=not has_ratio_mismatch)]
    trends_by_metric = zip(*(assessment.trends() for assessment in assessments), strict=True)
    segments = [row for metric in metrics for assessment in assessments for row in assessment.segment_rows(metric)]

    outline = with_steps(outline, next_step, next_steps)
    outline = msgspec.structs.replace(outline, notes=[*outline.notes, *dict.fromkeys(notes)], questions=questions)
    return FullReadout(
        **msgspec.structs.asdict(outline),
        reasons=[*with_questions(reasons, questions)],
        from_=to_second(observed.first_entry or observed.as_of),
        until=to_second(observed.last_entry or observed.as_of),
        data_until=observed.data_until and to_second(observed.data_until),
        control=assessments[0].names.control,
        grade=grade_evidence([check.name for check in checks if not check.ok]),
        needed=min(deficits, key=lambda deficit: deficit.units, default=None),
        runs_until=max(end_dates, default=None),
        metrics=[assessment.row(metric) for metric in metrics for assessment in assessments],
        trend=[*chain(*trends_by_metric)],
        over_time=[*chain(*zip(*map(effects_over_time, assessments), strict=True))],
        segments=[row for row in segments if row.name == metrics[0].name],
        segments_by_metric=segments,
        checks=checks,
        clean=[assessment.row_of(metrics[0], assessment.stats.clean) for assessment in assessments],
        unweighted=[*_unweighted_rows(assessments, metrics)],
        values_per={metric.name: describe_basis(metric, contract.assignment_unit) for metric in metrics},
        routes=tested_routes(contract, [*observed.units]),
        contract_version=contract.version,
        tuned_to=tuned_to(contract),
        sql=observed.sql,
        deleted=observed.deleted,
        compared_state=observed.phase,
        proofs=[*_proof_rows(proofs)],
        harms=harms,
        exclude=_advise_exclusion(contract, harms, next_steps),
        periods=[period for assessment in assessments for period in assessment.stats.periods],
        traces=observed.traces,
    )


def _unweighted_rows(
    assessments: Sequence[CandidateAssessment], metrics: Sequence[Metric | RatioMetric]
) -> Iterator[MetricRow]:
    for metric, assessment in product(metrics, assessments):
        if pair := assessment.stats.without_weights.get(metric.name):
            yield assessment.row_of(metric, pair)


def _describe_other_splits(assessment: CandidateAssessment) -> Iterator[str]:
    """Name the flags whose variations go together with those of the test."""
    if flags := assessment.stats.alike_splits:
        yield (
            f"This test splits its units like {shortlist(flags)}, so these results include the effects of both. Give "
            "each flag its own salt in the flag service, or run the tests one after the other."
        )
    if flags := assessment.stats.earlier_splits:
        yield (
            f"The units' variations depend on those that they had under {shortlist(flags)} before the release. So "
            "their history could bias the results, and is not used."
        )


def _describe_histories(assessment: CandidateAssessment) -> Iterator[str]:
    """Say why a history is not used, unless a question does, and suggest one for the tables that a decision awaits."""
    for metric in metrics_by_role(assessment.contract):
        stats = assessment.stats.metrics[metric.name]
        if stats.unused_history and "history" not in stats.second_readings:
            yield explain_unused(metric, stats.unused_history, assessment.names)

    undecided = [metric for metric in assessment.deciding_metrics if assessment.verdicts[metric.name].is_inconclusive]
    if assessment.observed.phase == "ab" and (suggestion := suggest_history(undecided)):
        yield suggestion


def _describe_unweighted_units(assessment: CandidateAssessment) -> Iterator[str]:
    """Say how many units are in no figure, because their period has no weight."""
    names = assessment.names
    entered = sum(assessment.observed.units[name] for name in names)
    unweighted = sum(period.control_units + period.units for period in assessment.stats.periods if not period.weight)
    if unweighted and assessment.is_concurrent:
        yield (
            f"The comparison leaves out {unweighted:,} of {entered:,} units. They entered while {names.control} or "
            f"{names.candidate} got almost no new units, so they have no comparison group."
        )


def _proof_rows(proofs_by_candidate: Mapping[str, Sequence[Proof]]) -> Iterator[ProofRow]:
    for candidate, proofs in proofs_by_candidate.items():
        for proof in proofs:
            yield ProofRow(proof.name, candidate, proof.status, proof.text, blocks=bool(proof.objections))


def _advise_exclusion(
    contract: Contract, harms: Sequence[HarmRow], next_steps: Mapping[str, NextStep | None]
) -> ExclusionAdvice | None:
    """Return the harmed segments and the line of the flag file that excludes them, for the step `exclude_segment`."""
    segments: list[Exclusion] = []
    for harm in harms:
        if next_steps[harm.variation] == "exclude_segment" and harm.exclusion and harm.exclusion not in segments:
            segments.append(harm.exclusion)
    if not segments:
        return None
    return ExclusionAdvice(segments, exclusions_line([*contract.exclusions, *segments]))
