"""Reads evaluation results from a table with a row for each case, variation and repeat."""

from collections.abc import Iterator
from typing import Final

from contracts.errors import UnreadableTable
from operations.gate.answers import EvaluationAnswer, EvaluationColumns
from operations.importing.columns import read_number
from unit_metrics.files.cells import ID
from unit_metrics.files.listing import DataFile
from unit_metrics.files.sheets import DataSheet, SheetColumn, read_sheets, scratch_database
from unit_metrics.files.text import cite

_NO_ERROR: Final = "('', 'false', '0', '0.0', 'no', 'ok', '[]')"


def read_table(file: DataFile, columns: EvaluationColumns) -> list[EvaluationAnswer]:
    """Return the rows of a file in any format that `evidence import` reads. Raises UnreadableTable."""
    with scratch_database() as connection:
        sheets = read_sheets(connection, [file], [columns.case], keep_others=True)
        return [answer for sheet in sheets for answer in _answers(sheet, columns)]


def _answers(sheet: DataSheet, columns: EvaluationColumns) -> Iterator[EvaluationAnswer]:
    case = sheet.read(columns.case, ID).value
    label = next((column.text for column in _find_columns(sheet, columns.variation, "variation")), "NULL")
    errors = [
        f"lower({column.cell}::VARCHAR) NOT IN {_NO_ERROR}" for column in _find_columns(sheet, columns.error, "error")
    ]
    scores = [read_number(sheet, title).value for title in columns.scores.values()]

    cells = ["line", case, label, " OR ".join(errors) or "false", *scores]
    for line, name, variation, has_failed, *values in sheet.select(", ".join(cells)):
        if name is None and variation is not None:
            raise UnreadableTable(f"{sheet.name}:{line}: the column {cite(columns.case)} is empty; name the case")
        if name is not None:  # otherwise it is a row of totals
            yield EvaluationAnswer(
                name, variation, {} if has_failed else dict(zip(columns.scores, values, strict=True))
            )


def _find_columns(sheet: DataSheet, title: str | None, default: str) -> list[SheetColumn]:
    """Return the column that the user named, or else all columns under the default name, such as `error.message`."""
    if title is not None:
        return [sheet.column(title)]
    return [column for column in sheet.columns if column.title.lower().partition(".")[0] == default]
