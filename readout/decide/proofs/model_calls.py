"""The proof of model calls: the candidate's route really ran, and answered."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Final

from contracts.flag_files.fields import FallbackRule
from contracts.metrics.margins import Margin
from contracts.text.formatting import amount, noun_for, share
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, compare, has_margin
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.proofs.answers import answer_objections, summarise_answers
from readout.decide.proofs.proof import Proof, against_control, share_metric
from readout.decide.questions import objection_of
from readout.decide.second_readings.calls import ask_about_handovers
from readout.format import join_names, shortlist
from readout.observed import EMPTY_SAMPLE, FAILURE_RATE, FALLBACK_RATE, MetricSample, value_or_zero
from readout.statistics import single_mean_bounds
from readout.thresholds import (
    DEAD_ROUTE_SHARE,
    FAILURE_RATE_MARGIN,
    MIN_CONTRAST,
    MIN_OWN_ROUTE_SHARE,
    MIN_UNITS_FOR_ABSENCE,
    OUTAGE_SHARE,
)

UNANSWERED: Final = share_metric("failed or cancelled calls", Margin(FAILURE_RATE_MARGIN, is_relative=False))


def prove_model_calls(assessment: CandidateAssessment) -> Proof:
    """Check that the candidate's requests were answered, and that its own route answered them.

    Dilution by other routes is reported only if there is no other objection, since that would be its cause.
    """
    objections = [
        *_incident_objections(assessment),
        *_outage_objections(assessment),
        *_reliability_objections(assessment),
        *_failure_objections(assessment),
        *answer_objections(assessment),
        *_route_objections(assessment),
        *_handover_objections(assessment),
    ]
    objections = objections or [*_dilution_objections(assessment)]
    is_complete = _reports_calls(assessment)
    return Proof("execution", _summarise(assessment), objections, is_complete, _guessed_requests(assessment))


def with_one_failure_rate(proofs: Sequence[Proof]) -> list[Proof]:
    """Give all objections about the failure rate the wording of the first objection, which has the newest data.

    An outage of ten minutes may be 100% of the incident, 20% of the last day and 3% of the test. All three rates can
    cause an objection, but a reader needs only the first rate.
    """
    wording = None

    def reword(objection: ReleaseObjection) -> ReleaseObjection:
        nonlocal wording
        is_about_failures = objection.rule == "failures" or FAILURE_RATE in objection.metrics
        if not is_about_failures or objection.question:
            return objection
        if not wording:
            wording = str(objection)
        return replace(objection, wording=wording)

    return [replace(proof, objections=[*map(reword, proof.objections)]) for proof in proofs]


def with_crossed_rates(assessment: CandidateAssessment, proofs: Sequence[Proof]) -> list[Proof]:
    """Mark the model calls as a problem if the safety proof stops the candidate for fallbacks or failures.

    Call this after the next step is chosen: the safety proof has already given that reason.
    """
    subjects = {
        signal.subject
        for signal in assessment.observed.signals
        if signal.holds and signal.severity == "severe" and signal.variation == assessment.names.candidate
    }
    for proof in proofs:
        subjects.update(*(objection.metrics for objection in proof.objections if objection.stops_rollout))
    rates = [rate for rate in (FALLBACK_RATE, FAILURE_RATE) if rate in subjects]

    def mark(proof: Proof) -> Proof:
        if not rates or proof.name != "execution" or proof.objections:
            return proof
        objections = [assessment.objection(Cause.CROSSED_RATE, [rate], stops_rollout=True) for rate in rates]
        return replace(proof, objections=objections, remark=proof.text)

    return [*map(mark, proofs)]


def _incident_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection for each signal about failed requests that is open, or whose rollback is in effect."""
    rolled_back = {rollback.signal_id for rollback in assessment.observed.rollbacks}
    for signal in assessment.observed.signals:
        is_about_failures = signal.subject == FAILURE_RATE and signal.variation == assessment.names.candidate
        if is_about_failures and (signal.holds or signal.id in rolled_back):
            yield assessment.objection(Cause.INCIDENT, summary=signal.summary, stops_rollout=signal.holds)


def _summarise(assessment: CandidateAssessment) -> str:
    """Say which route ran, and how many requests failed, were retried or got an unusable answer."""
    calls = assessment.stats.calls
    names = assessment.names
    control, candidate = calls.unanswered.overall
    text = _summarise_route(assessment)

    if candidate.summary and _reports_calls(assessment):
        text += f"; {amount(value_or_zero(candidate), 'proportion')} of its requests failed or were cancelled"
        if control.summary:
            text += f", against {amount(value_or_zero(control), 'proportion')} in {names.control}"
    if incidents := _paused_incidents(assessment):
        text += f". That leaves out the {noun_for(len(incidents), 'incident')} {shortlist(incidents)}"
    if any(calls.retried):
        control_rate, candidate_rate = (amount(rate, "proportion") for rate in calls.retried)
        text += f". Failed attempts that were retried: {candidate_rate} against {control_rate}"
    return f"{text}.{summarise_answers(assessment)}"


def _guessed_requests(assessment: CandidateAssessment) -> str:
    """Say if the figures per request rest on pauses, which slow steps and quick users both mislead."""
    guessed_share = assessment.stats.calls.guessed_share
    if not guessed_share:
        return ""
    return (
        f"{share(guessed_share)} of the requests were told apart by pauses in their traces, so failures, latency and "
        "cost per request may be wrong: publish userRequestId."
    )


def _reports_calls(assessment: CandidateAssessment) -> bool:
    """Return whether exposures say what ran, or that it failed. Otherwise a failure rate of 0% would be a guess."""
    calls = assessment.stats.calls
    return calls.unknown_route_share < 1 or any(map(value_or_zero, calls.unanswered.overall))


def _summarise_route(assessment: CandidateAssessment) -> str:
    """Say which share of the candidate's calls ran its route, or why that could not be checked."""
    calls = assessment.stats.calls
    names = assessment.names
    difference = calls.difference
    if calls.unknown_route_share == 1:
        return f"The route is unchecked, since {names.candidate}'s exposures do not say what ran"
    if not difference.is_named:
        return f"The route is unchecked until {names.candidate}'s settings name what differs from {names.control}"
    if difference.unchecked:
        parts = join_names(difference.unchecked)
        return f"The route is unchecked in {parts}, which no exposure of {names.candidate} reports"

    text = f"{share(calls.own_route_share)} of {names.candidate}'s calls ran its route"
    if difference.new_models:
        models = [f"{model} in {share(answer_share)}" for model, answer_share in difference.new_models.items()]
        text += f" ({join_names(models)})"
    if calls.unknown_route_share:
        text += f", unchecked for the {share(calls.unknown_route_share)} that do not say what ran"
    return text


def _outage_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield objections if many requests failed or used a fallback in the candidate's last day of traffic.

    A comparison with control would miss this after a rollout, when control has few units or none.
    """
    calls = assessment.stats.calls
    if not assessment.is_comparable:
        return

    usual_rate = max(value_or_zero(calls.unanswered.overall.control), value_or_zero(calls.latest_unanswered.control))
    if _lower_limit(assessment, calls.latest_unanswered.candidate) > usual_rate + OUTAGE_SHARE:
        yield assessment.objection(
            Cause.OUTAGE,
            share=value_or_zero(calls.latest_unanswered.candidate),
            control_share=usual_rate,
            stops_rollout=True,
        )
    ran_own_route_earlier = calls.own_route_share >= MIN_OWN_ROUTE_SHARE  # otherwise `_route_objections` reports it
    if ran_own_route_earlier and _falls_back_lately(assessment):
        against = against_control(calls.rates.get("control_latest_fallback"), assessment.names.control)
        fallback_share = value_or_zero(calls.latest_fallbacks)
        yield assessment.objection(Cause.FALLS_BACK, share=fallback_share, against=against, stops_rollout=True)


def _reliability_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection if a candidate has had more than one outage, plus one per week. No rate includes them.

    For example, a second outage holds the candidate until its attempt is a week old, and a third until two weeks.
    """
    observed = assessment.observed
    incidents = _paused_incidents(assessment)
    since = observed.plan.attempt_since if observed.plan else None
    if since and not assessment.is_decided and len(incidents) > 1 + (observed.as_of - since) / timedelta(weeks=1):
        yield assessment.objection(Cause.UNRELIABLE, count=len(incidents), since=since, incidents=shortlist(incidents))


def _paused_incidents(assessment: CandidateAssessment) -> list[str]:
    """Return the short IDs of the incidents after which a release plan has resumed."""
    plan = assessment.observed.plan
    return [*dict.fromkeys(outage.incident_id[:8] for outage in plan.outages)] if plan else []


def _failure_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield at most one objection if the candidate's requests fail too often.

    The check is repeated without each dominant unit, because one customer or bot may inflate control's failure rate.
    """
    stats = assessment.stats.calls.unanswered
    without_dominants = [(dominant, dominant.others) for dominant in stats.dominant_units]
    for left_out, pair in [(None, stats.overall), *without_dominants]:
        control_rate, candidate_rate = map(value_or_zero, pair)
        if assessment.is_comparable:
            is_worse = compare(pair, UNANSWERED, ComparisonCriteria(assessment.budget.calls())).finding == "worse"
            is_suspect = candidate_rate - control_rate > FAILURE_RATE_MARGIN
        else:  # without a fair comparison, only a rate as high as in an outage is suspect
            is_worse = False
            is_suspect = candidate_rate > OUTAGE_SHARE
        if not is_worse and not is_suspect:
            continue

        cause = Cause.FAILS
        if pair.control.summary:
            cause = Cause.FAILS_MORE_WITHOUT if left_out else Cause.FAILS_MORE
        yield assessment.objection(
            cause, share=candidate_rate, control_share=control_rate, dominant=left_out, stops_rollout=is_worse
        )
        return


def _route_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield at most one objection if a variation mostly ran another route than the flag file names."""
    calls = assessment.stats.calls
    control = assessment.names.control
    control_drift_share = value_or_zero(calls.rates.get("control_drift"))

    if not assessment.stats.units.candidate:
        yield assessment.objection(Cause.NO_EXPOSURE)
    elif calls.own_route_share < MIN_OWN_ROUTE_SHARE:
        yield _replaced_route_objection(assessment)
    elif models := _models_that_never_ran(assessment):
        yield assessment.objection(Cause.NEVER_RAN, models=join_names(models))
    elif control_drift_share > 1 - MIN_OWN_ROUTE_SHARE:
        yield assessment.objection(Cause.OTHER_ROUTE, variation=control, share=control_drift_share)
    elif calls.recent_own_route_share < MIN_OWN_ROUTE_SHARE and not _falls_back_lately(assessment):
        yield assessment.objection(Cause.OTHER_ROUTE_LATELY, own=calls.recent_own_route_share)


def _handover_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Ask about the requests that end with another variation's model, if they would be too many fallbacks."""
    rates = assessment.stats.calls.rates
    with_handovers = rates.get("handover", EMPTY_SAMPLE)
    thresholds = (rule.above for rule in assessment.contract.rollback_rules.values() if isinstance(rule, FallbackRule))
    limit = min([*thresholds, 1 - MIN_OWN_ROUTE_SHARE])
    if (
        _lower_limit(assessment, with_handovers)
        > limit
        >= _lower_limit(assessment, rates.get("fallback", EMPTY_SAMPLE))
    ):
        rate = share(value_or_zero(with_handovers))
        question = ask_about_handovers(assessment.comparison_context)
        yield objection_of(question, f"{assessment.names.candidate}'s fallback rate is {rate}")


def _replaced_route_objection(assessment: CandidateAssessment) -> ReleaseObjection:
    """Return the objection that says what ran instead of the candidate's route: a fallback, control's, or another."""
    calls = assessment.stats.calls
    fallbacks = calls.rates.get("reported_fallback", calls.rates.get("fallback"))  # saved readouts may lack the first
    fallback_share = value_or_zero(fallbacks)
    replaced_share = max(fallback_share, calls.control_route_share)
    if replaced_share <= MIN_OWN_ROUTE_SHARE / 2:  # neither explains much
        return assessment.objection(
            Cause.OTHER_ROUTE, variation=assessment.names.candidate, share=1 - calls.own_route_share
        )

    cause = Cause.MOSTLY_FALLBACKS if fallback_share >= calls.control_route_share else Cause.MOSTLY_CONTROL
    is_dead = calls.own_route_share < DEAD_ROUTE_SHARE and assessment.stats.units.candidate >= MIN_UNITS_FOR_ABSENCE
    return assessment.objection(cause, own=calls.own_route_share, share=replaced_share, stops_rollout=is_dead)


def _models_that_never_ran(assessment: CandidateAssessment) -> list[str]:
    """Return the models that only the candidate lists, if none of them ever ran.

    If some of them ran, only the route's main model is required. The others may be aliases or backup models.
    """
    answer_shares = assessment.stats.calls.difference.new_models
    never_ran = [model for model, answer_share in answer_shares.items() if not answer_share]
    if len(never_ran) == len(answer_shares):
        return never_ran
    main_model = assessment.contract.variations[assessment.names.candidate].model_route
    return [model for model in never_ran if model == main_model]


def _dilution_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection for each metric that stays open because both variations too often ran the same route."""
    for metric in filter(has_margin, assessment.deciding_metrics):
        if assessment.verdicts[metric.name].cause == "diluted":
            contrast = max(assessment.stats.metrics[metric.name].contrast, 0)
            if contrast < MIN_CONTRAST:
                cause = Cause.DILUTED_BY_UNITS if metric.unit else Cause.DILUTED_BY_CALLS
            else:  # the contrast is enough, but the other routes may hide a loss in a quantile
                cause = Cause.DILUTED_QUANTILE
            yield assessment.objection(
                cause,
                [metric.name],
                unit=metric.unit,
                contrast=contrast,
                needed=MIN_CONTRAST,
            )


def _falls_back_lately(assessment: CandidateAssessment) -> bool:
    """Return whether most calls of the candidate's last day are shown to have used a fallback."""
    return _lower_limit(assessment, assessment.stats.calls.latest_fallbacks) > 1 - MIN_OWN_ROUTE_SHARE


def _lower_limit(assessment: CandidateAssessment, sample: MetricSample) -> float:
    """Return the lower confidence limit of a share of recent calls."""
    summary = sample.summary
    if summary is None or summary.count < 2:  # noqa: PLR2004 - no variance
        return 0.0
    standard_errors = assessment.budget.recent(metrics=1).critical_value(summary.count)
    bounds = single_mean_bounds(summary, standard_errors, rare=1)  # allows for one event that the sample missed
    return bounds.value - bounds.down
