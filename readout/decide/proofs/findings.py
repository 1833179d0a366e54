"""Compares the variations' severe findings, with or without a rollback rule. It is part of the safety proof."""

from collections.abc import Iterator

from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import Cause, ReleaseObjection
from readout.format import plain, shortlist, unit_name
from readout.observed import SevereFindings
from readout.statistics import ANY_RATES, ConfidenceLevel, effect_of, mean_bounds, proportions_differ


def find_excess_findings(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Yield an objection if significantly more of the candidate's units have severe findings.

    It names as few guardrails as possible, and confirmed findings rather than all.
    """
    all_findings = assessment.stats.findings
    level = assessment.budget.calls(len(all_findings))
    excesses = [findings for findings in all_findings if assessment.is_comparable and _is_excess(findings, level)]
    if excesses:
        findings = min(excesses, key=lambda excess: (len(excess.guardrails), not excess.is_confirmed))
        yield assessment.objection(Cause.MORE_FINDINGS, counts=_describe(assessment, findings), stops_rollout=True)


def summarise_findings(assessment: CandidateAssessment) -> str:
    """State each variation's units with severe findings; the text is empty if neither has any."""
    all_findings = assessment.stats.findings
    return f" {_describe(assessment, all_findings[0])}." if all_findings else ""


def _is_excess(findings: SevereFindings, level: ConfidenceLevel) -> bool:
    """Return whether more of the candidate's units have findings, and not merely because they make more requests.

    For example, a classifier marks 3% of all answers. Users who come back twice as often then have more findings.
    """
    control, candidate = (sample.summary for sample in findings.units)
    control_rate, candidate_rate = (sample.summary for sample in findings.per_request)
    if control is None or candidate is None or control_rate is None or candidate_rate is None:
        return False

    marked = [round(summary.value * summary.count) for summary in (control, candidate)]
    units = [control.count, candidate.count]
    if candidate.value <= control.value or not proportions_differ(marked, units, level.alpha, ANY_RATES):
        return False
    standard_errors = level.critical_value(control.count + candidate.count)
    return effect_of(*mean_bounds(control_rate, candidate_rate, standard_errors)).absolute.low > 0


def _describe(assessment: CandidateAssessment, findings: SevereFindings) -> str:
    control, candidate = findings.units
    kind = "Confirmed severe findings" if findings.is_confirmed else "Severe findings"
    guardrails = shortlist([*map(plain, findings.guardrails)])
    unit = unit_name(assessment.contract.assignment_unit)
    return (
        f"{kind} of {guardrails}: {candidate.units_with_rows:,} of {assessment.names.candidate}'s {candidate.units:,} "
        f"{unit}, against {control.units_with_rows:,} of {control.units:,} in {assessment.names.control}"
    )
