"""Reads evaluation results from a table that has either separate rows or separate columns for each variation."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from contracts.errors import UnreadableTable
from operations.gate.answers import EvaluationAnswer, EvaluationColumns
from operations.gate.documents import Cells, read_rows
from operations.gate.labels import VariationLabels
from operations.gate.totals import split_off_totals
from operations.importing.columns import filter_rows, frequent_values, read_number
from readout.format import finite_or_none
from unit_metrics.files.cells import ID
from unit_metrics.files.delimited import normalise_title
from unit_metrics.files.json_rows import is_json
from unit_metrics.files.listing import DataFile
from unit_metrics.files.sheets import DataSheet, SheetColumn, load_rows, read_sheets, scratch_database
from unit_metrics.files.text import cite

_NO_ERROR: Final = "('', 'false', '0', '0.0', 'no', 'ok', '[]')"
_ERROR_WORDS: Final = r"(?i)^\W?(err|error|errored|exception|timed?[ _]?out|skip|skipped)\b"
_MAX_OTHER_COLUMNS: Final = 200  # objects with arbitrary keys can give each row its own columns


def read_table(
    file: DataFile, columns: EvaluationColumns, labels: VariationLabels, *, has_variation: bool
) -> tuple[list[EvaluationAnswer], list[str]]:
    """Return a file's answers, and the names of its rows of totals. Raises UnreadableTable.

    `has_variation` means that the whole file is one variation's.
    """
    with scratch_database() as connection:
        if is_json(file):
            rows = _without_rare_columns(read_rows(file, columns, labels), columns)
            sheets = [*load_rows(connection, "results", file, enumerate(rows, 1))]
        else:
            sheets = read_sheets(connection, [file], columns.case, keep_others=True)

        answers: list[EvaluationAnswer] = []
        totals: list[str] = []
        for sheet in sheets:
            selected, names = split_off_totals(filter_rows(sheet, columns.where), columns.case)
            totals += names
            by_label = _columns_by_label(sheet, columns, labels)
            for label, own_columns in by_label.items():
                answers += [answer._replace(label=label) for answer in _answers(selected, own_columns, label="NULL")]
            if not by_label:  # each row is one variation's
                answers += _answers(selected, columns, _label_sql(selected, columns, has_variation=has_variation))
        return answers, totals


def _without_rare_columns(rows: list[Cells], columns: EvaluationColumns) -> Iterator[Cells]:
    """Drop the unused columns that under 1% of the rows have. Top-level columns come first, for error messages."""
    counts = Counter(title for row in rows for title in row)
    named = {*map(normalise_title, (*columns.identifying, *columns.scores.values(), columns.error or "error"))}
    kept = {title for title, count in counts.most_common(_MAX_OTHER_COLUMNS) if count * 100 >= len(rows)}
    kept.update(title for title in counts if normalise_title(title) in named or title.lower().startswith("error."))
    titles = sorted(kept, key=lambda title: (title.count("."), title))
    for row in rows:
        yield {title: row[title] for title in titles if row.get(title) is not None}


def _columns_by_label(
    sheet: DataSheet, columns: EvaluationColumns, labels: VariationLabels
) -> Mapping[str, EvaluationColumns]:
    """Return the score and error columns of each label, for a table with columns such as `control_cost`.

    The result is empty if the table has plain score columns, and so a row for each variation.
    """
    titles = [column.title for column in sheet.columns]
    if {*map(normalise_title, columns.scores.values())} & {*map(normalise_title, titles)}:
        return {}

    scores: dict[str, dict[str, str]] = defaultdict(dict)
    errors = {}
    # Longer titles win: if both columns exist, `control_correct` has the score and `control` may have the answer's
    # text.
    for title in sorted(titles, key=len):
        for name, source in columns.scores.items():
            label = labels.in_title(title, source)
            # A title that is only a label, such as `control`, is a score only if there is just one score.
            if label and (label != title or len(columns.scores) == 1):
                scores[label][name] = title
        if (label := labels.in_title(title, columns.error or "error")) != title:  # such as `control_error`
            errors[label] = title
    return {
        label: columns._replace(scores={**columns.scores, **own_scores}, error=errors.get(label, columns.error))
        for label, own_scores in scores.items()
    }


def _label_sql(sheet: DataSheet, columns: EvaluationColumns, *, has_variation: bool) -> str:
    """Return the SQL for a row's label: the variation column, or else the model column.

    If a file belongs to one variation, different models in it are fallbacks, and are not used as labels.
    """
    for column in _find_columns(sheet, columns.variation, "variation"):
        return column.text
    for column in sheet.columns:
        if normalise_title(column.title) == "model":
            models = frequent_values(sheet, column, 2)
            if len(models) == 1:  # rows with an empty cell get that model too
                return f"max({column.text}) OVER ()"
            return "NULL" if has_variation else column.text
    return "NULL"


def _answers(sheet: DataSheet, columns: EvaluationColumns, label: str) -> Iterator[EvaluationAnswer]:
    """Yield an answer for each row that names a case. `label` is the SQL for the label of a row's variation."""
    case_sql = ", ".join(sheet.read(title, ID).value for title in columns.case)
    error_columns = _find_columns(sheet, columns.error, "error")
    score_columns = {*map(sheet.column, columns.scores.values())}
    other_columns = [column for column in sheet.columns if column not in {*error_columns, *score_columns}]
    detail_columns = other_columns[:_MAX_OTHER_COLUMNS]  # only their hashes are kept, to compare rows

    sheet = _with_errors(sheet, error_columns, score_columns)
    scores = ", ".join(read_number(sheet, title).value for title in columns.scores.values())
    hashes = ", ".join(f"nullif(hash({column.text}), hash(NULL))" for column in detail_columns)
    titles = [column.title for column in detail_columns]

    cells = f"line, concat_ws('/', {case_sql}), {label}, has_error, [{scores}], [{hashes}]"
    for line, case_name, variation, has_error, values, details in sheet.select(cells):
        if not case_name and variation is not None:
            fix = "name the case, or write Total in a row of totals"
            raise UnreadableTable(f"{sheet.name}:{line}: the column {cite(columns.case[0])} is empty; {fix}")
        if case_name:  # otherwise it is a row of totals
            measured = dict(zip(columns.scores, map(finite_or_none, values), strict=True))
            detail_hashes = dict(zip(titles, details, strict=True))
            yield EvaluationAnswer(case_name, variation, measured, bool(has_error), detail_hashes)


def _with_errors(sheet: DataSheet, errors: list[SheetColumn], scores: set[SheetColumn]) -> DataSheet:
    """Add the column `has_error`, and clear the scores that are words such as `ERROR`."""
    is_word = {column.cell: f"regexp_matches({column.cell}::VARCHAR, '{_ERROR_WORDS}')" for column in scores}
    reported = [f"lower({column.cell}::VARCHAR) NOT IN {_NO_ERROR}" for column in errors if column not in scores]
    cleared = ", ".join(f"if({condition}, NULL, {cell}) AS {cell}" for cell, condition in is_word.items())
    has_error = " OR ".join([*reported, *is_word.values()])
    return replace(sheet, rows=f"(FROM {sheet.rows} SELECT * REPLACE ({cleared}), {has_error} AS has_error)")


def _find_columns(sheet: DataSheet, title: str | None, default: str) -> list[SheetColumn]:
    """Return the column that the user named, or else all columns under the default name, such as `error.message`."""
    if title is not None:
        return [sheet.column(title)]
    return [column for column in sheet.columns if column.title.lower().partition(".")[0] == default]
