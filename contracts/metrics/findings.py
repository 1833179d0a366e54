"""Says which guardrail events are findings, for rollback rules and readouts. Other events are checks that passed."""

from typing import Final, Literal

from contracts.flags import Contract

MIN_FINDING_SCORE: Final = 0.5
"""A guardrail's value is a boolean, a count or a score. From this size on, it is a finding."""

LOW_VALUE_QUESTION: Final = f"Are values under {MIN_FINDING_SCORE} findings?"
"""What to ask about a check that `has_high_passes`, or sends such a value as `severe` beside milder events."""

MIN_EVENTS_TO_ASK: Final = 20


def has_high_passes(high_passes: float, events: float) -> bool:
    """Return whether most of a check's events are `info`, although their value would be a finding.

    A judge of faithfulness passes an answer with 0.9. Its failures will be low scores, which are no findings.
    """
    return events >= MIN_EVENTS_TO_ASK and high_passes > events / 2


def describe_high_passes(guardrail: str) -> str:
    return (
        f"most events of {guardrail} are info with a value of at least {MIN_FINDING_SCORE}, "
        "but a severe event with a lower value is no finding"
    )


def min_finding_size(contract: Contract, guardrail: str | None) -> float:
    """Return the least size of a value that is a finding: 0 if the flag file says that the severity decides."""
    return 0.0 if contract.flag.findings.get(guardrail or "") == "severity" else MIN_FINDING_SCORE


def low_value_answers(guardrail: str) -> str:
    """Return both answers to the `LOW_VALUE_QUESTION`."""
    return f"If so, {declare_findings(guardrail, 'severity')}. If not, {declare_findings(guardrail, 'value')}"


def declare_findings(guardrail: str, decided_by: Literal["severity", "value"]) -> str:
    """Return the edit that says what makes a check's event a finding."""
    return f"add findings: {{{guardrail}: {decided_by}}} to the flag"
