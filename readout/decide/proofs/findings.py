"""Compares the variations' severe findings, with or without a rollback rule. It is part of the safety proof."""

from collections.abc import Iterator

from contracts.flag_files.fields import GuardrailRule
from contracts.flags import Contract
from contracts.metrics.findings import LOW_VALUE_QUESTION, declare_findings, describe_high_passes
from readout.decide.assessment import CandidateAssessment
from readout.decide.objections import Cause, ReleaseObjection
from readout.decide.question import Question
from readout.decide.questions import objection_of
from readout.format import capitalize_first, plain, shortlist, unit_name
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


def ask_about_low_values(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Ask about each check whose low values would hold the candidate, if its severity decided what is a finding.

    They would if the candidate has significantly more of them, or has more of them and a rule fires for a single one.
    """
    all_values = assessment.stats.low_values if assessment.is_comparable else ()
    level = assessment.budget.calls(max(len(all_values), 1))
    holding = (values for values in all_values if _is_excess(values, level) or _would_fire(assessment.contract, values))
    for guardrail, values in {values.guardrails[0]: values for values in holding}.items():
        question = _question(guardrail, seen=f"The check {guardrail} has events of several severities.")
        yield objection_of(question, f"there are more: {_count_units(assessment, values)}")


def ask_about_high_passes(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Ask about each check that seems to pass with high values. That holds nothing, since no harm is needed for it."""
    asked = {objection.question.id for objection in ask_about_low_values(assessment) if objection.question}
    for guardrail in assessment.observed.high_passes:
        question = _question(guardrail, seen=f"{capitalize_first(describe_high_passes(guardrail))}.")
        if question.id not in asked:
            yield objection_of(question, "a severe event can stop a candidate")


def ask_about_earlier_findings(assessment: CandidateAssessment) -> Iterator[ReleaseObjection]:
    """Ask about findings that no rule has seen, because `findings: {CHECK: severity}` was declared after them."""
    contract, name = assessment.contract, assessment.names.candidate
    of_one_check = (findings for findings in assessment.stats.findings if len(findings.guardrails) == 1)
    missed = {findings.guardrails[0]: findings for findings in of_one_check if _would_fire(contract, findings)}
    for guardrail, findings in missed.items():
        question = Question(
            "Do you accept these findings?",
            yes="",
            no=f"stop {name}, and change its route",
            condition="by their severity",
            rule="findings",
            seen=f"Rollback rules did not count the earlier low values of {guardrail}.",
            subjects=(f"{name} has findings of {guardrail}",),
        )
        is_late = guardrail in assessment.observed.late_severities
        if is_late and not assessment.comparison_context.is_acknowledged(question):
            yield objection_of(question, f"they are findings: {_count_units(assessment, findings)}")


def summarise_findings(assessment: CandidateAssessment) -> str:
    """State each variation's units with severe findings; the text is empty if neither has any."""
    all_findings = assessment.stats.findings
    return f" {_describe(assessment, all_findings[0])}." if all_findings else ""


def _question(guardrail: str, seen: str) -> Question:
    return Question(
        LOW_VALUE_QUESTION,
        yes=declare_findings(guardrail, "severity"),
        no=declare_findings(guardrail, "value"),
        condition="with its low values as findings",
        rule="findings",
        seen=seen,
    )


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


def _would_fire(contract: Contract, values: SevereFindings) -> bool:
    control, candidate = (sample.units_with_rows / max(sample.units, 1) for sample in values.units)
    rules = (rule for rule in contract.rollback_rules.values() if isinstance(rule, GuardrailRule))
    counting = (rule for rule in rules if values.is_confirmed or not rule.confirmed)
    return candidate > control and any(
        {*values.guardrails} <= {*(rule.guardrails or values.guardrails)} for rule in counting
    )


def _describe(assessment: CandidateAssessment, findings: SevereFindings) -> str:
    kind = "Confirmed severe findings" if findings.is_confirmed else "Severe findings"
    guardrails = shortlist([*map(plain, findings.guardrails)])
    return f"{kind} of {guardrails}: {_count_units(assessment, findings)}"


def _count_units(assessment: CandidateAssessment, findings: SevereFindings) -> str:
    control, candidate = findings.units
    unit = unit_name(assessment.contract.assignment_unit)
    return (
        f"{candidate.units_with_rows:,} of {assessment.names.candidate}'s {candidate.units:,} "
        f"{unit}, against {control.units_with_rows:,} of {control.units:,} in {assessment.names.control}"
    )
