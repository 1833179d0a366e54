"""Says which guardrail events are findings, for rollback rules and readouts. Other events are checks that passed."""

import math
from typing import Final

MIN_FINDING_SCORE: Final = 0.5
"""A guardrail's value is a boolean, a count or a score. If its severity never varies, this size is a finding."""


def min_finding_size(*, has_info: bool, has_milder_zero: bool) -> float:
    """Return the least size of a severe event's value that is a finding, if the check also has milder events.

    The severity then decides: a judge may send `severe` for a faithfulness of 0.2. The value `false` or 0 usually means
    that the check has passed. It is a finding only if passes are sent as `info`, and never have that value.
    """
    return 0.0 if has_info and not has_milder_zero else math.ulp(0)
