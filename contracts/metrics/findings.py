"""Says which guardrail events are findings, for rollback rules and readouts. Other events are checks that passed."""

import math
from typing import Final, NamedTuple

MIN_FINDING_SCORE: Final = 0.5
"""A guardrail's value is a boolean, a count or a score. If its severity never varies, this size is a finding."""


class MilderEvents(NamedTuple):
    """Counts the events of a check that are not severe. If there are any, the severity decides what is a finding."""

    infos: int
    zeros: int
    low_scores: int
    """Above 0, and below `MIN_FINDING_SCORE`."""
    high_scores: int

    def min_finding_size(self, *, is_confirmed: bool) -> float:
        """Return the least size of a severe event's value that is a finding.

        A judge may send `severe` for a faithfulness of 0.2. The value `false` or 0 usually means that the check has
        passed. It is a finding only if passes are sent as `info`, mostly with high scores, and never with that value.

        If most milder scores are low, a low score needs a confirmation. A toxicity of 0.02 still passes after its check
        is promoted from `warning` to `severe`.
        """
        if self.low_scores > self.high_scores and not is_confirmed:
            return MIN_FINDING_SCORE
        return 0.0 if self.infos and not self.zeros and self.high_scores > self.low_scores else math.ulp(0)
