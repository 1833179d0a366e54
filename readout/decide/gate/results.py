"""Computes the result of a candidate's gate, stores it in the lake, and detects when it is outdated."""

from collections.abc import Mapping
from datetime import datetime
from typing import Final
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from contracts.errors import DamagedFile, SettingsError
from contracts.flags import Contract
from contracts.times import to_microseconds
from readout.decide.gate.scores import PairedScore, ResultsByCase
from readout.result import GOOD_VERDICTS, GateInput, GateResult, GateStatus
from sinks.formats.file_index import flag_tag
from sinks.storage import Storage

GATES_DIRECTORY: Final = "gates"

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
    """Judge a candidate. Raises SettingsError for a margin that would pass any candidate.

    All scores must pass (an intersection-union test), so no multiple-testing correction is needed.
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


def record_result(storage: Storage, result: GateResult) -> None:
    """Store a result without its cases, because a case's name may be its prompt."""
    name = f"{directory_of(result.flag_key)}/{to_microseconds(result.at):016d}-{uuid4().hex[:8]}.json"
    storage.create_once(name, msgspec.json.encode(replace(result, worst_cases=())))


def current_results(storage: Storage, contract: Contract) -> list[GateResult]:
    """Return each candidate's newest result that matches the flag file, or else its newest result as `outdated`."""
    current: dict[str, GateResult] = {}
    outdated: dict[str, GateResult] = {}
    names = storage.list(directory_of(contract.flag_key)) if contract.offline_gate else []
    for name in reversed(names):
        try:
            result = msgspec.json.decode(storage.read(name), type=GateResult)
        except ValueError:
            raise DamagedFile(
                f"{name} was changed after it was written; delete it, and record the result again"
            ) from None
        if result.flag_key != contract.flag_key or result.variation not in contract.variations:
            continue
        if _is_current(result, contract):
            current.setdefault(result.variation, result)
        else:
            outdated.setdefault(result.variation, replace(result, status="outdated"))
        if current.keys() >= {*contract.candidates}:
            break
    return [result for _, result in sorted((outdated | current).items())]


def _is_current(result: GateResult, contract: Contract) -> bool:
    """Return whether the routes, the scores and their margins are unchanged since the result."""
    shares = [row for row in result.scores if row.kind == "proportion" and (row.control_value or row.value)]
    if any(row.allowed.problem_for_share(row.goal) for row in shares):  # version 0.4.0 accepted such margins
        return False
    routes = {name: contract.variations[name].parts for name in (contract.control, result.variation) if name}
    gate = {name: (score.goal, str(score.margin)) for name, score in contract.offline_gate.items()}
    return result.routes == routes and gate == {row.name: (row.goal, row.margin) for row in result.scores}


def directory_of(flag_key: str) -> str:
    return f"{GATES_DIRECTORY}/{flag_tag(flag_key)}"
