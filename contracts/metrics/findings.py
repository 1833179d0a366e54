"""Says which guardrail events are findings, for rollback rules and readouts. Other events are checks that passed."""

from typing import Final

MIN_FINDING_SCORE: Final = 0.5
"""A guardrail's value is a boolean, a count or a score. From this size on, it reports a finding."""
