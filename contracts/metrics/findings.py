"""Says which guardrail events are findings, for rollback rules and readouts. Other events are checks that passed."""

from typing import Final, Literal

from contracts.flags import Contract

MIN_FINDING_SCORE: Final = 0.5
"""A guardrail's value is a boolean, a count or a score. From this size on, it is a finding."""

LOW_VALUE_QUESTION: Final = f"Are values under {MIN_FINDING_SCORE} findings?"
"""What to ask about a check that sends such a value as `severe`, and other values with a milder severity."""


def min_finding_size(contract: Contract, guardrail: str | None) -> float:
    """Return the least size of a value that is a finding: 0 if the flag file says that the severity decides."""
    return 0.0 if contract.flag.findings.get(guardrail or "") == "severity" else MIN_FINDING_SCORE


def low_value_answers(guardrail: str) -> str:
    """Return both answers to the `LOW_VALUE_QUESTION`."""
    return f"If so, {declare_findings(guardrail, 'severity')}. If not, {declare_findings(guardrail, 'value')}"


def declare_findings(guardrail: str, decided_by: Literal["severity", "value"]) -> str:
    """Return the edit that says what makes a check's event a finding."""
    return f"add findings: {{{guardrail}: {decided_by}}} to the flag"
