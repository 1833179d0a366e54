"""Stores the results of the offline gate in the lake, and reads the current results."""

from uuid import uuid4

import msgspec
from msgspec.structs import replace

from contracts.errors import DamagedFile
from contracts.flags import Contract
from contracts.times import to_microseconds
from readout.decide.gate.results import is_current
from readout.result import GateResult
from sinks.folders import Folder
from sinks.formats.flag_tags import flag_tag
from sinks.storage import Storage


def record_result(storage: Storage, result: GateResult) -> None:
    """Store a result without its cases, because a case's name may be its prompt."""
    name = f"{gate_directory(result.flag_key)}/{to_microseconds(result.at):016d}-{uuid4().hex[:8]}.json"
    storage.create_once(name, msgspec.json.encode(replace(result, worst_cases=())))


def current_results(storage: Storage, contract: Contract) -> list[GateResult]:
    """Return each candidate's newest result that matches the flag file, or else its newest result as `outdated`.

    The candidates of earlier releases are left out. They are now control, or retired and without an allocation.
    """
    earlier = {contract.control, *(name for name in contract.flag.retired if name not in contract.allocation)}
    judged = contract.variations.keys() - earlier
    current: dict[str, GateResult] = {}
    outdated: dict[str, GateResult] = {}
    names = storage.list(gate_directory(contract.flag_key)) if contract.offline_gate else []
    for name in reversed(names):
        try:
            result = msgspec.json.decode(storage.read(name), type=GateResult)
        except ValueError:
            raise DamagedFile(
                f"{name} was changed after it was written; delete it, and record the result again"
            ) from None
        if result.flag_key != contract.flag_key or result.variation not in judged:
            continue
        if is_current(result, contract):
            current.setdefault(result.variation, result)
        else:
            outdated.setdefault(result.variation, replace(result, status="outdated"))
        if current.keys() >= {*contract.candidates}:
            break
    return [result for _, result in sorted((outdated | current).items())]


def gate_directory(flag_key: str) -> str:
    """Return the lake's directory for the gate results of a flag."""
    return f"{Folder.GATES}/{flag_tag(flag_key)}"
