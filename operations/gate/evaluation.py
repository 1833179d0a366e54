"""Combines the files of an evaluation, and groups their results by the variations of a flag file."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import PurePath

from contracts.errors import UnreadableTable
from contracts.flags import Contract
from operations.gate.answers import EvaluationAnswer, EvaluationColumns
from operations.gate.inspect_logs import is_inspect_log, read_log
from operations.gate.tables import read_table
from readout.gate.results import Evaluation
from unit_metrics.files.listing import DataFile, find_files
from unit_metrics.files.text import cite


def read_evaluation(contract: Contract, arguments: Iterable[str], columns: EvaluationColumns) -> Evaluation:
    """Read paths or patterns, each of which may begin with `VARIATION=`. Raises UnreadableTable."""
    evaluation: dict[str, dict[str, dict[str, list[float | None]]]] = {}
    for variation, answer in _read_answers(contract, arguments, columns):
        scores = evaluation.setdefault(variation, {name: defaultdict(list) for name in columns.scores})
        for name, results in scores.items():
            value = answer.scores.get(name)
            results[answer.case].append(value if value is not None and math.isfinite(value) else None)

    if contract.control not in evaluation or len(evaluation) == 1:
        present = " and ".join(evaluation) or "no variation"
        raise UnreadableTable(
            f"the results are of {present}; add files, so that {contract.control} and a candidate have some"
        )
    return evaluation


def _read_answers(
    contract: Contract, arguments: Iterable[str], columns: EvaluationColumns
) -> Iterator[tuple[str, EvaluationAnswer]]:
    for argument in arguments:
        stated_variation, _, path = argument.partition("=")
        if not (path and stated_variation in contract.variations):
            stated_variation = ""
            path = argument

        for file in find_files(path):
            answers = (read_log if is_inspect_log(file) else read_table)(file, columns)
            labels = {answer.label for answer in answers}
            if len(labels) > 1:
                variations = {label: _variation_of_row(contract, file, label) for label in labels}
            else:
                variations = {label: stated_variation or _variation_of_file(contract, file, label) for label in labels}
            yield from ((variations[answer.label], answer) for answer in answers)


def _variation_of_row(contract: Contract, file: DataFile, label: str | None) -> str:
    matching = _matching_variations(contract, label or "")
    if len(matching) != 1:
        known = ", ".join(contract.variations)
        raise UnreadableTable(f"{file.name}: {cite(label or '')} does not name one variation; write one of: {known}")
    return matching[0]


def _variation_of_file(contract: Contract, file: DataFile, label: str | None) -> str:
    """Return the variation that the file's only label names, or else the variation in the file's name."""
    stem = PurePath(file.name).name
    named = [name for name in contract.variations if re.search(rf"(?i)(?<![^\W_]){re.escape(name)}(?![^\W_])", stem)]
    for matching in (_matching_variations(contract, label or ""), named):
        if len(matching) == 1:
            return matching[0]
    fix = f"write it as {contract.control}={file.name}, or name a column with --variation"
    raise UnreadableTable(f"{file.name} does not say which variation it has; {fix}")


def _matching_variations(contract: Contract, label: str) -> list[str]:
    """Return the variations that have the label as their name, or else the tested variations with it as their model."""
    if named := [name for name in contract.variations if name.lower() == label.lower()]:
        return named
    tested = {name: contract.variations[name] for name in (contract.control, *contract.candidates) if name}
    return [name for name, route in tested.items() if route.model_route and route.accepts_model(label)]
