"""Combines the files of an evaluation, and groups their results by the variations of a flag file."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from contracts.errors import UnreadableTable
from operations.gate.answers import EvaluationAnswer, EvaluationColumns
from operations.gate.cases import AnswersByCase, check_cases, merge_runs
from operations.gate.inspect_logs import is_inspect_log, read_log
from operations.gate.labels import VariationLabels
from operations.gate.tables import read_table
from readout.decide.gate.results import Evaluation
from readout.decide.gate.scores import ResultsByCase
from readout.format import shortlist
from readout.result import GateInput
from unit_metrics.files.listing import find_files
from unit_metrics.files.text import cite


class LoadedEvaluation(NamedTuple):
    """The results that were read from the files, with counts of their rows."""

    results: Evaluation
    inputs: Mapping[str, GateInput]
    skipped: Counter[str]
    """The number of skipped rows, for each label that matches no variation."""
    totals: Counter[str]
    """The number of rows of totals, by their name."""


def read_evaluation(labels: VariationLabels, arguments: Iterable[str], columns: EvaluationColumns) -> LoadedEvaluation:
    """Read the result files, and return each variation's scores by case. Raises UnreadableTable.

    Each argument is a path or pattern, which may begin with `VARIATION=`. Control and a candidate must have results.
    """
    runs = defaultdict(list)
    skipped = Counter[str]()
    totals = Counter[str]()
    for variation, answers in _read_runs(labels, arguments, columns, totals):
        if variation:
            runs[variation].append(answers)
        else:
            skipped[cite(answers[0].label)] += len(answers)

    control = labels.contract.control or ""
    if control not in runs or len(runs) == 1:
        problem = f"the results cover {' and '.join(runs) or 'no variation'}"
        if skipped:
            fix = "add --label VARIATION=LABEL, or write VARIATION=FILE"
            raise UnreadableTable(
                f"{problem}, and a label does not identify a variation: {shortlist([*skipped])}; {fix}"
            )
        fix = "change --where" if columns.where else "add files"
        raise UnreadableTable(f"{problem}; {fix}, so that {control} and a candidate have results")

    variations = {name: merge_runs(files) for name, files in runs.items()}
    for name in sorted(variations.keys() - {control}):
        check_cases({control: variations[control], name: variations[name]}, columns.repeats)

    results = {
        name: {score: _scores_by_case(cases, score) for score in columns.scores} for name, cases in variations.items()
    }
    return LoadedEvaluation(results, {name: _count_rows(cases) for name, cases in variations.items()}, skipped, totals)


def _read_runs(
    labels: VariationLabels, arguments: Iterable[str], columns: EvaluationColumns, totals: Counter[str]
) -> Iterator[tuple[str | None, list[EvaluationAnswer]]]:
    """Yield the variation and the rows for each label of each file. The variation is None for an unknown label.

    Rows of totals are only counted, in `totals`.
    """
    for argument in arguments:
        stated_variation, _, path = argument.partition("=")
        if not (path and stated_variation in labels.contract.variations):  # any `=` is part of the path
            stated_variation = ""
            path = argument

        for file in find_files(path):
            if is_inspect_log(file):
                answers = read_log(file, columns)
            else:
                has_variation = bool(stated_variation) or len(labels.in_file_name(file.name)) == 1
                answers, names = read_table(file, columns, labels, has_variation=has_variation)
                totals.update(map(cite, names))

            by_label = defaultdict(list)
            for answer in answers:
                by_label[answer.label].append(answer)
            for label, rows in by_label.items():
                if len(by_label) > 1:
                    yield labels.of_row(file.name, label), rows
                else:
                    yield labels.of_file(file.name, label, stated_variation), rows


def _scores_by_case(cases: AnswersByCase, score: str) -> ResultsByCase:
    return {case: [answer.scores[score] for answer in answers] for case, answers in cases.items()}


def _count_rows(cases: AnswersByCase) -> GateInput:
    rows = [answer for answers in cases.values() for answer in answers]
    errors = sum(row.has_error for row in rows)
    return GateInput(len(cases), len(rows), errors, unscored=sum(not row.is_scored for row in rows))
