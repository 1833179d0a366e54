"""The texts about a gate's result, shared by the command, the readout and its page."""

import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from contracts.releases.commands import flag_command
from contracts.text.formatting import count_of
from readout.format import change, join_names, plain
from readout.result import GateResult, GateStatus, looks_better

_HEADLINES: Final[Mapping[GateStatus, str]] = {
    "passed": "{} has passed the offline gate",
    "worse": "{} has failed the offline gate",
    "open": "{} has not passed the offline gate yet",
    "outdated": "{} needs a new result of the offline gate",
}


def ask_for_result(flag_key: str, candidates: Iterable[str]) -> str:
    return f"The offline gate has no result yet for {join_names(candidates)}: run {_record_command(flag_key)}."


def headline(result: GateResult) -> str:
    return _HEADLINES[result.status].format(result.variation)


def summary(result: GateResult) -> str:
    """Explain the result, and say what to do next."""
    match result.status:
        case "outdated":
            record = _record_command(result.flag_key)
            return f"A route or the gate has changed since the result. Evaluate again, and run {record}."
        case "passed":
            sentences = [f"Every score is within its margin, on {count_of(result.cases, 'case')}."]
        case "worse":
            worse = [f"{plain(row.name)} ({change(row)})" for row in result.scores if row.verdict == "worse"]
            sentences = [f"It is worse than {result.control} on {join_names(worse)}."]
        case "open":
            sentences = [*_explain_open_scores(result)]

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


def _record_command(flag_key: str) -> str:
    return f"{flag_command('gate --record', flag_key)} FILE"


def _explain_open_scores(result: GateResult) -> Iterator[str]:
    """Name the undecided scores, the margins with which they would pass, and how many cases they need."""
    open_rows = [row for row in result.scores if row.verdict == "open"]
    if at_risk := [plain(row.name) for row in open_rows if not looks_better(row)]:
        yield f"It could still be worse than allowed on {join_names(at_risk)}."
    if ahead := [plain(row.name) for row in open_rows if looks_better(row)]:
        yield f"It is ahead on {join_names(ahead)}, but missing results could explain that."

    passing_margins = [f"{row.margin_shown} for {plain(row.name)}" for row in open_rows if row.margin_shown]
    if passing_margins:
        yield f"These cases would pass with a margin of {join_names(passing_margins)}."

    cases_needed = max(row.cases_needed or math.inf for row in open_rows)  # None: no number of cases is enough
    yield _advise_on_cases(cases_needed, result.cases)


def _advise_on_cases(needed: float, present: int) -> str:
    """Say whether a pass needs a rerun of the present cases, needs more cases, or is out of reach."""
    if needed <= present:
        return "Rerun the cases with an error or without a result."
    if needed == math.inf:
        return "If the difference stays as it is, more cases will not give a pass."

    rounding_step = 10 ** max(len(str(needed)) - 2, 0)  # keeps two significant digits
    rounded_up = math.ceil(needed / rounding_step) * rounding_step  # 1,234 becomes 1,300
    return (
        f"About {rounded_up:,} cases instead of {present:,} would give an even chance "
        "to pass, if any loss so far is real and any gain is chance."
    )
