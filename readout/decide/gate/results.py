"""Computes the result of a candidate's gate, and detects when a result is outdated."""

from collections.abc import Mapping
from datetime import datetime

from msgspec.structs import replace

from contracts.errors import SettingsError
from contracts.flags import Contract
from readout.decide.gate.scores import PairedScore, ResultsByCase
from readout.result import GOOD_VERDICTS, GateInput, GateResult, GateStatus

Evaluation = Mapping[str, Mapping[str, ResultsByCase]]
"""The results of an evaluation run, by variation and score."""


def judge(  # noqa: PLR0913 - all are parts of the result
    contract: Contract,
    evaluation: Evaluation,
    control: str,
    candidate: str,
    now: datetime,
    *,
    inputs: Mapping[str, GateInput] | None = None,
) -> GateResult:
    """Judge each score of a candidate against control. The gate is passed if all scores are within their margins.

    Because all must pass (an intersection-union test), no multiple-testing correction is needed. Raises SettingsError
    for a margin that would pass any candidate.
    """
    inputs = {name: inputs[name] for name in (control, candidate)} if inputs else {}
    has_only_errors = any(counts.errors == counts.rows for counts in inputs.values())

    rows = []
    worst_cases = []
    for name, gate in contract.offline_gate.items():
        score = PairedScore(gate, evaluation[control][name], evaluation[candidate][name])
        if score.is_share and (problem := gate.margin.problem_for_share(gate.goal)):
            raise SettingsError(f"{contract.file}: offlineGate.{name}: {problem}")
        row = score.row(name, candidate)
        if has_only_errors and row.verdict != "worse":  # failed calls are free, and score 0 in both variations
            row = replace(row, verdict="open", cases_needed=row.units, margin_shown=None)
        rows.append(row)
        worst_cases += score.worst_cases(name)

    status: GateStatus = "open"
    if all(row.verdict in GOOD_VERDICTS for row in rows):
        status = "passed"
    elif any(row.verdict == "worse" for row in rows):
        status = "worse"
    routes = {name: contract.variations[name].parts for name in (control, candidate)}
    return GateResult(contract.flag_key, candidate, control, status, now, routes, rows, worst_cases, inputs)


def is_current(result: GateResult, contract: Contract) -> bool:
    """Return whether the routes, the scores and their margins are unchanged since the result."""
    # Version 0.4.0 accepted margins that any candidate would pass. Its results with such a margin do not count.
    proportions = [row for row in result.scores if row.kind == "proportion" and (row.control_value or row.value)]
    if any(row.allowed.problem_for_share(row.goal) for row in proportions):
        return False

    current_routes = {name: contract.variations[name].parts for name in (contract.control, result.variation) if name}
    current_scores = {name: (score.goal, str(score.margin)) for name, score in contract.offline_gate.items()}
    judged_scores = {row.name: (row.goal, row.margin) for row in result.scores}
    return result.routes == current_routes and judged_scores == current_scores
