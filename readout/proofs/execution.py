"""Execution: the candidate's route really ran, and answered."""

from collections.abc import Iterator
from typing import Final

from contracts.margins import Margin
from readout.assessment import Assessment
from readout.format import amount, plain, share
from readout.observed import MANY, Pair, Sample
from readout.proofs.proof import Objection, Proof, share_metric
from readout.result import Rule
from readout.statistics import mean_reaches
from readout.verdicts import TOLERATED, Standard, compare, contrast_needed

UNANSWERED: Final = share_metric("failed or cancelled calls", Margin(TOLERATED, is_relative=False))

_MOSTLY: Final = 0.5
_HARDLY: Final = 0.05
_MOST_UNANSWERED: Final = 0.1
"""The share of calls that may fail where there is nothing to compare with."""


def prove_execution(assessment: Assessment) -> Proof:
    calls = assessment.trial.calls
    figure = f"{share(calls.own_route)} of {assessment.names.candidate}'s calls ran its route"
    if calls.unanswered.overall.candidate.arm:
        figure += f"; {_unanswered(assessment, calls.unanswered.overall)}"

    objections = [*_outage_objections(assessment), *_failure_objections(assessment), *_route_objections(assessment)]
    return Proof("execution", f"{figure}.", objections or [*_dilution_objections(assessment)])


def _outage_objections(assessment: Assessment) -> Iterator[Objection]:
    """Yield the faults of the candidate's last day. Comparisons miss them once control has few units or none."""
    calls, names = assessment.trial.calls, assessment.names
    if not assessment.is_comparable:
        return

    def broken(rule: Rule, sample: Sample, what: str) -> Objection:
        text = f"In its last day of traffic, {share(_value(sample))} of {names.candidate}'s calls {what}."
        return Objection(rule, text, breaks=True)

    usual = max(_value(calls.unanswered.overall.control), _value(calls.latest_unanswered.control))
    if _at_least(assessment, calls.latest_unanswered.candidate) > usual + _MOST_UNANSWERED:
        yield broken("failures", calls.latest_unanswered.candidate, "failed or were cancelled")
    if calls.own_route >= _MOSTLY and _falls_back_lately(assessment):
        yield broken("route", calls.latest_fallbacks, "used a fallback")


def _failure_objections(assessment: Assessment) -> Iterator[Objection]:
    pair = assessment.trial.calls.unanswered.overall
    text = f"Of {assessment.names.candidate}'s calls, {_unanswered(assessment, pair)}."
    if not assessment.is_comparable:
        if _value(pair.candidate) > _MOST_UNANSWERED:
            yield Objection("failures", text)
        return

    if compare(pair, UNANSWERED, Standard(assessment.budget.calls())).verdict == "worse":
        yield Objection("failures", text, breaks=True)
    elif _value(pair.candidate) - _value(pair.control) > TOLERATED:
        yield Objection("failures", text)


def _route_objections(assessment: Assessment) -> Iterator[Objection]:
    calls, names = assessment.trial.calls, assessment.names
    fallbacks = _value(calls.rates.get("fallback"))
    drifted = assessment.observed.marks.get("route_drift", {}).get(names.control, 0)
    control_drift = drifted / max(assessment.observed.units[names.control], 1)

    if not assessment.trial.units.candidate:
        yield Objection("route", f"No exposure of {names.candidate} has come.")
    elif calls.own_route < _MOSTLY and max(fallbacks, calls.control_route) > _MOSTLY / 2:
        instead = "used a fallback" if fallbacks >= calls.control_route else f"ran that of {names.control}"
        yield Objection(
            "route",
            f"Only {share(calls.own_route)} of {names.candidate}'s calls ran its route; "
            f"{share(max(fallbacks, calls.control_route))} {instead}.",
            breaks=calls.own_route < _HARDLY and assessment.trial.units.candidate >= MANY,
        )
    elif calls.own_route < _MOSTLY:
        yield _other_route(names.candidate, 1 - calls.own_route)
    elif control_drift > _MOSTLY:
        yield _other_route(names.control, control_drift)
    elif calls.own_route_lately < _MOSTLY and not _falls_back_lately(assessment):
        yield Objection(
            "route",
            f"In the last day, only {share(calls.own_route_lately)} of {names.candidate}'s calls ran its route. Look "
            "for fallbacks; if the route was replaced, name the new one in the flag file.",
        )


def _other_route(variation: str, units: float) -> Objection:
    return Objection(
        "route",
        f"{share(units)} of {variation}'s units ran another route than the flag file names. If only the names differ, "
        "correct them in the flag file; see evidence doctor.",
    )


def _dilution_objections(assessment: Assessment) -> Iterator[Objection]:
    """Yield the metrics that must be shown to be no worse, and cannot be, because the variations ran too much alike."""
    for metric in assessment.deciding if assessment.is_comparable else ():
        row = assessment.rows[metric.name]
        needs_margin = metric.role == "guardrail" or metric.margin is not None
        if needs_margin and row.verdict == "open" and row.contrast < contrast_needed(metric):
            cause = f"each {metric.unit} meets both variations" if metric.unit else "of fallbacks or crossover"
            yield Objection(
                "dilution",
                f"Non-inferiority on {plain(metric.name)} cannot be shown because {cause}: the contrast between the "
                f"routes that ran is {share(max(row.contrast, 0))}, and it needs {share(contrast_needed(metric))}.",
                metrics=[metric.name],
            )


def _unanswered(assessment: Assessment, pair: Pair) -> str:
    candidate, control = (amount(_value(sample), "proportion") for sample in reversed(pair))
    against = f", against {control} in {assessment.names.control}" if pair.control.arm else ""
    return f"{candidate} failed or were cancelled{against}"


def _falls_back_lately(assessment: Assessment) -> bool:
    """Return whether most calls of the candidate's last day are shown to have used a fallback."""
    return _at_least(assessment, assessment.trial.calls.latest_fallbacks) > _MOSTLY


def _at_least(assessment: Assessment, sample: Sample) -> float:
    """Return the lower confidence limit of a share of recent calls."""
    if sample.arm is None or sample.arm.count < 2:  # noqa: PLR2004 - no variance
        return 0.0
    reach, _ = mean_reaches(sample.arm, sample.arm, assessment.budget.recent(1).errors(sample.arm.count), rare=1)
    return reach.value - reach.down


def _value(sample: Sample | None) -> float:
    return sample.arm.value if sample and sample.arm else 0.0
