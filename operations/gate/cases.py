"""Checks that rows with the same case name describe the same case, and replaces failed rows with their reruns."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import median_low
from typing import Final

from contracts.errors import UnreadableTable
from contracts.wire.column_names import snake_case
from operations.gate.answers import EvaluationAnswer
from unit_metrics.files.delimited import normalise_title
from unit_metrics.files.text import cite

AnswersByCase = Mapping[str, Sequence[EvaluationAnswer]]
_ValuesByCase = Mapping[str, frozenset[int]]

_REPEAT: Final = re.compile(
    r"(\w+_)?(repeat|repetition|replicate|rep|epoch|run|round|seed|trial|attempt|try|sample|iteration|time|timestamp|date|at)"
    r"(_(id|idx|index|no|number))?"
)
_QUESTION: Final = re.compile(r"(\w+_)?question|doc_hash")
_INPUT: Final = re.compile(rf"{_QUESTION.pattern}|input|prompt|vars_\w+|task|subject|category|dataset|suite")
"""Matches the names of columns that hold a case's input.

The question must be the same for all variations. Other inputs, such as the prompt, may differ.
"""


def merge_runs(files: Sequence[Sequence[EvaluationAnswer]]) -> AnswersByCase:
    """Group one variation's rows by case. If a case was rerun, its extra rows replace its rows that lack a score.

    For example, an evaluation has 3 rows per case, and one case has 2 scores and an error. A fourth row with a score
    then replaces the error.
    """
    repeats = max(map(_usual_repeats, files))
    merged = {}
    for case, answers in _by_case(answer for file in files for answer in file).items():
        scored = [answer for answer in answers if answer.is_scored]
        unscored = [answer for answer in answers if not answer.is_scored]
        missing_scores = max(repeats - len(scored), 0)
        merged[case] = scored + unscored[:missing_scores]
    return merged


def check_cases(variations: Mapping[str, AnswersByCase], repeat_columns: Collection[str]) -> None:
    """Raise UnreadableTable unless two variations have cases in common, and each case name stands for one case.

    A name stands for several cases if its rows differ in an input, or in a column that marks different measurements.
    Columns that number the repeats are exempt, as are `repeat_columns`.
    """
    control, candidate = variations.values()
    if control.keys().isdisjoint(candidate):
        examples = " and ".join(f"{name} has {cite(min(cases))}" for name, cases in variations.items())
        fix = "name the column that pairs them, such as --case id"
        raise UnreadableTable(f"the results have no case in common: {examples}; {fix}")

    rows = [*control.values(), *candidate.values()]
    has_repeats = any(len(answers) > 1 for answers in rows)
    for title in dict.fromkeys(title for answers in rows for answer in answers for title in answer.details):
        name = snake_case(title)
        if _REPEAT.fullmatch(name) or normalise_title(title) in map(normalise_title, repeat_columns):
            continue
        if _INPUT.fullmatch(name):
            _check_input(title, _values_by_case(control, title), _values_by_case(candidate, title))
        elif has_repeats:
            _check_repeats(
                title, _values_by_case(control, title, min_rows=2), _values_by_case(candidate, title, min_rows=2)
            )


def _check_input(title: str, control: _ValuesByCase, candidate: _ValuesByCase) -> None:
    """Raise UnreadableTable if an input column shows that rows were wrongly paired.

    That is so if one case has several values, if its question differs between the variations, or if the candidate's
    value is that of another case of control.
    """
    for case, values in (*control.items(), *candidate.items()):
        if len(values) > 1:
            raise _mixed_rows_error(case, title)

    is_question = _QUESTION.fullmatch(snake_case(title))
    control_values = {*control.values()}
    for case, values in candidate.items():
        differs_from_control = control.get(case, values) != values
        if differs_from_control and (is_question or values in control_values):
            problem = f"the case {cite(case)} has a different {cite(title)} in each variation"
            raise UnreadableTable(f"{problem}; pair the rows with --case COLUMN, or allow it with --repeat COLUMN")


def _check_repeats(title: str, control: _ValuesByCase, candidate: _ValuesByCase) -> None:
    """Raise an error if a column shows that the rows of a case are different measurements, and not repeats.

    For example, each case may have one row with `judge=a` and one with `judge=b`. Such a column has the same set of
    values in all cases, or in both variations. The model's answer also differs between rows, but has no such pattern.
    """
    for repeated in (control, candidate):
        if repeated and all(len(values) > 1 for values in repeated.values()):
            is_same_in_all_cases = len(repeated) > 1 and len({*repeated.values()}) == 1
            if is_same_in_all_cases or control == candidate:
                raise _mixed_rows_error(min(repeated), title)


def _mixed_rows_error(case: str, title: str) -> UnreadableTable:
    return UnreadableTable(
        f"the rows of the case {cite(case)} differ in the column {cite(title)}; select one value with --where "
        "COLUMN=VALUE, separate the cases with a further --case COLUMN, or average the rows with --repeat COLUMN"
    )


def _values_by_case(cases: AnswersByCase, title: str, min_rows: int = 1) -> _ValuesByCase:
    """Return the distinct hashed values of a column, for each case that has at least `min_rows` values in it."""
    values = {}
    for case, answers in cases.items():
        cells = [cell for answer in answers if (cell := answer.details.get(title)) is not None]
        if len(cells) >= min_rows:
            values[case] = frozenset(cells)
    return values


def _usual_repeats(answers: Iterable[EvaluationAnswer]) -> int:
    """Return the median number of rows per case, among the fully scored cases if there are any."""
    cases = [*_by_case(answers).values()]
    complete = [rows for rows in cases if all(row.is_scored for row in rows)]
    return median_low(map(len, complete or cases))


def _by_case(answers: Iterable[EvaluationAnswer]) -> AnswersByCase:
    cases = defaultdict(list)
    for answer in answers:
        cases[answer.case].append(answer)
    return cases
