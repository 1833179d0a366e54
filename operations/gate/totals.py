"""Finds the rows in which a spreadsheet sums up its cases. As a case, such a row could outweigh all other cases."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from unit_metrics.files.sheets import DataSheet

_TOTAL: Final = re.compile(r"\W*((grand|sub)[ _-]?)?totals?\W*(\(.*\))?", re.IGNORECASE)
_STATISTIC: Final = re.compile(
    r"\W*((all|cases|overall|total|summary|sum|averages?|avg|mean|median|min|max|std|stdev|count|accuracy|pass.rate)"
    r"\b\W*){1,3}(\(.*\))?",
    re.IGNORECASE,
)


def split_off_totals(sheet: DataSheet, case_titles: Sequence[str]) -> tuple[DataSheet, list[str]]:
    """Return the table without its rows of totals, and the names of these rows."""
    columns = [*map(sheet.column, reversed(case_titles)), sheet.columns[0]]
    name_sql = f"coalesce({', '.join(column.text for column in columns)})"
    names = {line: name for line, name in sheet.select(f"line, {name_sql}") if name}
    lines = _lines_of_totals(names)
    if lines:
        sheet = replace(sheet, rows=f"(FROM {sheet.rows} WHERE line NOT IN ({', '.join(map(str, lines))}))")
    return sheet, [names[line] for line in lines]


def _lines_of_totals(names: Mapping[int, str]) -> list[int]:
    """Return the lines with totals, given the name of each line's case.

    A coding task may really be called `sum` or `median`. So such a name means a total only if it occurs after the last
    ordinary case, or if all ordinary cases are numbered.
    """
    cases = {line: name for line, name in names.items() if not (_TOTAL.fullmatch(name) or _STATISTIC.fullmatch(name))}
    if not cases:
        return []
    are_numbered = all(re.search(r"\d", name) for name in cases.values())
    last_case = max(cases)
    trailing = {name for line, name in names.items() if line > last_case}
    suspects = sorted(names.keys() - cases.keys())
    if are_numbered:
        return suspects
    return [line for line in suspects if names[line] in trailing or _TOTAL.fullmatch(names[line])]
