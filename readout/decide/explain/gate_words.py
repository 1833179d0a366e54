"""The texts about a gate's result, shared by the command, the readout and its page."""

import math
from collections.abc import Iterator, Mapping
from typing import Final

from contracts.formatting import count_of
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
            return "A route or the gate has changed since the result. Evaluate again, and run evidence gate --record."
        case "passed":
            sentences = [f"Every score is within its margin, on {result.cases:,} cases."]
        case "worse":
            worse = [f"{plain(row.name)} ({change(row)})" for row in result.scores if row.verdict == "worse"]
            sentences = [f"It is worse than {result.control} on {join_names(worse)}."]
        case "open":
            undecided = [plain(row.name) for row in result.scores if row.verdict == "open"]
            sentences = [f"It could still be worse than allowed on {join_names(undecided)}."]
            shown = [
                f"{row.margin_shown} for {plain(row.name)}"
                for row in result.scores
                if row.verdict == "open" and row.margin_shown
            ]
            if shown:
                sentences.append(f"These cases would pass with a margin of {join_names(shown)}.")
            sentences.append(_what_is_needed(result))

    if incomplete := max(row.incomplete_cases for row in result.scores):
        sentences.append(
            f"Results are missing in {incomplete:,} of the cases; changes use only cases that both variations have."
        )
    return " ".join(sentences)


def describe_inputs(result: GateResult) -> Iterator[str]:
    """Say for each variation how many rows there are per case, and how many rows have errors."""
    for name, counts in result.inputs.items():
        per_case = f"{counts.rows / counts.cases:.3g} per case" + (", averaged" if counts.rows > counts.cases else "")
        faults = f"{counts.errors:,} with an error, {counts.unscored:,} with a missing score"
        yield f"{name}: {count_of(counts.rows, 'row')} for {count_of(counts.cases, 'case')} ({per_case}); {faults}."


def _what_is_needed(result: GateResult) -> str:
    rows = [row for row in result.scores if row.verdict == "open"]
    needed = max(row.cases_needed or math.inf for row in rows)
    if needed <= result.cases:
        return "Rerun the cases with an error or without a result."
    if needed == math.inf:
        return "If the difference stays as it is, more cases will not give a pass."
    step = 10 ** max(len(str(needed)) - 2, 0)
    return (
        f"About {math.ceil(needed / step) * step:,} cases instead of {result.cases:,} would give an even chance "
        "to pass, if any loss so far is real and any gain is chance."
    )
