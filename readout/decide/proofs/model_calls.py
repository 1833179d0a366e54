"""Execution: the candidate's route really ran, and answered."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from contracts.formatting import amount, share
from contracts.margins import Margin
from readout.decide.assessment import CandidateAssessment
from readout.decide.comparison import ComparisonCriteria, compare, has_margin
from readout.decide.objections import ReleaseObjection
from readout.decide.proofs.answers import answer_objections, summarise_answers
from readout.decide.proofs.proof import Proof, share_metric
from readout.format import join_names
from readout.observed import FAILURE_RATE, MetricSample
from readout.statistics import mean_bounds
from readout.thresholds import (
    DEAD_ROUTE_SHARE,
    FAILURE_RATE_MARGIN,
    MIN_CONTRAST,
    MIN_OWN_ROUTE_SHARE,
    MIN_UNITS_FOR_ABSENCE,
    OUTAGE_SHARE,
)

UNANSWERED: Final = share_metric("failed or cancelled calls", Margin(FAILURE_RATE_MARGIN, is_relative=False))


def prove_execution(assessment: CandidateAssessment) -> Proof:
    objections = [
        *_incident_objections(assessment),
        *_outage_objections(assessment),
        *_failure_objections(assessment),
        *answer_objections(assessment),
        *_route_objections(assessment),
    ]
    objections = objections or [*_dilution_objections(assessment)]
    return Proof("execution", _summarise(assessment), objections, is_complete=_reports_calls(assessment))


def with_one_failure_rate(proofs: Sequence[Proof]) -> list[Proof]:
    """Give all objections about the failure rate the wording of the first objection, which has the newest data.

    An outage of ten minutes may be 100% of the incident, 20% of the last day and 3% of the test. All three rates can
    cause an objection, but a reader needs only the first rate.
    """
    wording = None

    def reword(objection: ReleaseObjection) -> ReleaseObjection:
        nonlocal wording
        if objection.rule != "failures" and FAILURE_RATE not in objection.metrics:
            return objection
        wording = wording or str(objection)
        return replace(objection, wording=wording)

    return [replace(proof, objections=[*map(reword, proof.objections)]) for proof in proofs]


def _incident_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield the signals about failed requests that are open, or whose rollback is in effect."""
    rolled_back = {rollback.signal_id for rollback in assessment.observed.rollbacks}
    for signal in assessment.observed.signals:
        is_about_failures = signal.subject == FAILURE_RATE and signal.variation == assessment.names.candidate
        if is_about_failures and (signal.holds or signal.id in rolled_back):
            yield assessment.objection("incident", summary=signal.summary, breaks=signal.holds)


def _summarise(assessment: CandidateAssessment) -> str:
    calls = assessment.stats.calls
    names = assessment.names
    control, candidate = calls.unanswered.overall
    figure = _summarise_route(assessment)

    if candidate.summary and _reports_calls(assessment):
        figure += f"; {amount(_value(candidate), 'proportion')} of its requests failed or were cancelled"
        figure += f", against {amount(_value(control), 'proportion')} in {names.control}" if control.summary else ""
    if any(calls.retried):
        of_control, of_candidate = (amount(rate, "proportion") for rate in calls.retried)
        figure += f". Failed attempts that were retried: {of_candidate} against {of_control}"
    return f"{figure}.{summarise_answers(assessment)}"


def _reports_calls(assessment: CandidateAssessment) -> bool:
    """Return whether exposures say what ran, or that it failed. Otherwise a failure rate of 0% would be a guess."""
    calls = assessment.stats.calls
    return calls.unknown_route_share < 1 or any(map(_value, calls.unanswered.overall))


def _summarise_route(assessment: CandidateAssessment) -> str:
    """Say what was seen to run, and what is unchecked."""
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

    figure = f"{share(calls.own_route_share)} of {names.candidate}'s calls ran its route"
    if difference.new_models:
        figure += f" ({join_names(f'{model} in {share(ran)}' for model, ran in difference.new_models.items())})"
    if calls.unknown_route_share:
        figure += f", unchecked for the {share(calls.unknown_route_share)} that do not say what ran"
    return figure


def _outage_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield objections if many requests failed or used a fallback in the candidate's last day of traffic.

    A comparison with control would miss this after a rollout, when control has few units or none.
    """
    calls = assessment.stats.calls
    if not assessment.is_comparable:
        return

    usual = max(_value(calls.unanswered.overall.control), _value(calls.latest_unanswered.control))
    if _lower_limit(assessment, calls.latest_unanswered.candidate) > usual + OUTAGE_SHARE:
        yield assessment.objection(
            "outage", share=_value(calls.latest_unanswered.candidate), control_share=usual, breaks=True
        )
    if calls.own_route_share >= MIN_OWN_ROUTE_SHARE and _falls_back_lately(assessment):
        yield assessment.objection("falls_back", share=_value(calls.latest_fallbacks), breaks=True)


def _failure_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield at most one objection if the candidate's requests fail too often.

    The check is repeated without each dominant unit, because one customer or bot may inflate control's failure rate.
    """
    stats = assessment.stats.calls.unanswered
    for dominant, pair in [(None, stats.overall), *((dominant, dominant.others) for dominant in stats.dominant_units)]:
        control, candidate = map(_value, pair)
        if assessment.is_comparable:
            is_worse = compare(pair, UNANSWERED, ComparisonCriteria(assessment.budget.calls())).finding == "worse"
            is_suspect = candidate - control > FAILURE_RATE_MARGIN
        else:
            is_worse = False
            is_suspect = candidate > OUTAGE_SHARE

        if is_worse or is_suspect:
            cause = "fails"
            if pair.control.summary:
                cause = "fails_more_without" if dominant else "fails_more"
            yield assessment.objection(
                cause, share=candidate, control_share=control, dominant=dominant, breaks=is_worse
            )
            return


def _route_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    calls = assessment.stats.calls
    names = assessment.names
    fallbacks = _value(calls.rates.get("fallback"))
    replaced_share = max(fallbacks, calls.control_route_share)
    drifted = assessment.observed.marks.get("route_drift", {}).get(names.control, 0)
    control_drift = drifted / max(assessment.observed.units[names.control], 1)

    if not assessment.stats.units.candidate:
        yield assessment.objection("no_exposure")
    elif calls.own_route_share < MIN_OWN_ROUTE_SHARE and replaced_share > MIN_OWN_ROUTE_SHARE / 2:
        yield assessment.objection(
            "mostly_fallbacks" if fallbacks >= calls.control_route_share else "mostly_control",
            own=calls.own_route_share,
            share=replaced_share,
            breaks=calls.own_route_share < DEAD_ROUTE_SHARE
            and assessment.stats.units.candidate >= MIN_UNITS_FOR_ABSENCE,
        )
    elif calls.own_route_share < MIN_OWN_ROUTE_SHARE:
        yield assessment.objection("other_route", variation=names.candidate, share=1 - calls.own_route_share)
    elif models := _models_that_never_ran(assessment):
        yield assessment.objection("never_ran", models=join_names(models))
    elif control_drift > 1 - MIN_OWN_ROUTE_SHARE:
        yield assessment.objection("other_route", variation=names.control, share=control_drift)
    elif calls.recent_own_route_share < MIN_OWN_ROUTE_SHARE and not _falls_back_lately(assessment):
        yield assessment.objection("other_route_lately", own=calls.recent_own_route_share)


def _models_that_never_ran(assessment: CandidateAssessment) -> list[str]:
    """Return all new models if none of them ran, or else the route's main model if it never ran.

    Other models that never ran may be aliases or backup models.
    """
    shares = assessment.stats.calls.difference.new_models
    unseen = [model for model, ran in shares.items() if not ran]
    if len(unseen) == len(shares):
        return unseen
    return [
        model for model in unseen if model == assessment.contract.variations[assessment.names.candidate].model_route
    ]


def _dilution_objections(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield the metrics whose non-inferiority cannot be shown, because the variations ran too similar routes."""
    for metric in filter(has_margin, assessment.deciding_metrics):
        if assessment.verdicts[metric.name].cause == "diluted":
            contrast = max(assessment.stats.metrics[metric.name].contrast, 0)
            cause = "diluted_by_units" if metric.unit else "diluted_by_calls"
            yield assessment.objection(
                cause if contrast < MIN_CONTRAST else "diluted_quantile",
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
    if sample.summary is None or sample.summary.count < 2:  # noqa: PLR2004 - no variance
        return 0.0
    bounds, _ = mean_bounds(
        sample.summary, sample.summary, assessment.budget.recent(1).critical_value(sample.summary.count), rare=1
    )
    return bounds.value - bounds.down


def _value(sample: MetricSample | None) -> float:
    return sample.summary.value if sample and sample.summary else 0.0
