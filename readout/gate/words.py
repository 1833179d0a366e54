"""What the result of a gate says, the same for the command, the readout and its page."""

import math
from collections.abc import Mapping
from typing import Final

from readout.format import change, join_names, plain
from readout.result import GateResult, GateStatus

_HEADLINES: Final[Mapping[GateStatus, str]] = {
    "passed": "{} has passed the offline gate",
    "worse": "{} has failed the offline gate",
    "open": "{} has not passed the offline gate yet",
    "outdated": "{} needs a new result of the offline gate",
}


def headline(result: GateResult) -> str:
    return _HEADLINES[result.status].format(result.variation)


def summary(result: GateResult) -> str:
    """Explain the result, and say what to do next."""
    match result.status:
        case "outdated":
            return "A route or the gate has changed since. Evaluate again, and run evidence gate --record."
        case "passed":
            sentences = [f"Every score is within its margin, on {result.cases:,} cases."]
        case "worse":
            worse = [f"{plain(row.name)} ({change(row)})" for row in result.scores if row.verdict == "worse"]
            sentences = [f"It is worse than {result.control} on {join_names(worse)}."]
        case "open":
            undecided = [plain(row.name) for row in result.scores if row.verdict == "open"]
            sentences = [f"It could still be worse than allowed on {join_names(undecided)}.", _what_is_needed(result)]

    if incomplete := max(row.incomplete_cases for row in result.scores):
        sentences.append(f"Errors or missing results in {incomplete:,} of the cases count against it.")
    return " ".join(sentences)


def _what_is_needed(result: GateResult) -> str:
    rows = [row for row in result.scores if row.verdict == "open"]
    needed = max(row.cases_needed or math.inf for row in rows)
    if needed <= result.cases or any(row.incomplete_cases == row.units for row in rows):
        return "Run the cases without a result again."
    if needed == math.inf:
        return "Even a thousand times the cases would not settle that; check the margin."
    step = 10 ** max(len(str(needed)) - 2, 0)
    return f"More cases are needed: about {math.ceil(needed / step) * step:,} instead of {result.cases:,}."
