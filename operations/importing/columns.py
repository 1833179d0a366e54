"""Finds what the columns of a table mean: as the user names them, or else by their usual names."""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal

from contracts.errors import UnreadableTable
from contracts.events import Outcome
from sinks.files.cells import ID, NUMBER, TIME, Meaning
from sinks.files.sheets import Column, Reading, Sheet

ColumnRole = Literal["unit", "variation", "time", "model", "failed"]

_USUAL_NAMES: Final[Mapping[ColumnRole, tuple[str, ...]]] = {
    "unit": (
        "unit(_?id)?",
        "(conversation|ticket|chat|thread)(_?id)?",
        "(user|customer|account|visitor)(_?id)?|uid",
        "session(_?id)?",
        "((request|call|trace)_?)?id",
    ),
    "variation": (
        "(variation|variant)(_name|_id|_key)?",
        "arm|treatment|(\\w+_)?group",
        "model(_name|_route)?",
        "provider|version",
    ),
    "time": (
        "(event_)?time_?stamp|(event_|date_?|start_)?time|ts|at",
        "\\w+_(at|time|timestamp)|created",
        "(\\w+_)?date|day",
    ),
    "model": ("model(_name|_route)?",),
    "failed": ("(is_)?failed|error(_code|_type|_message)?",),
}
"""Patterns for names in snake case, the most telling first."""

_NOT_METRICS: Final = re.compile(r"|(\w+_)?id|index(_level_\d+)?|unnamed_\d+|\w+_at|time|day")
_SAMPLE: Final = 1_000


@dataclass(frozen=True, slots=True)
class TableLayout:
    """A table, and the meaning of its columns."""

    sheet: Sheet
    roles: Mapping[ColumnRole, Reading]
    numbers: Mapping[str, Reading]
    """The columns that metrics can read, by title."""

    def value(self, role: ColumnRole, otherwise: str = "NULL") -> str:
        """Return a role's value in SQL."""
        return self.roles[role].value if role in self.roles else otherwise

    @property
    def variation(self) -> str:
        """A row's variation in SQL; without a column, the name of its file."""
        return self.value("variation", r"regexp_replace(parse_filename(file), '\.\w+(\.gz|\.zst)?$', '')")


def snake_case(title: str) -> str:
    words = re.sub("(?<=[a-z])(?=[A-Z])", "_", title).lower()
    return re.sub(r"[\W_]+", "_", words).strip("_")


def find_layout(sheet: Sheet, named: Mapping[ColumnRole, str], metrics: Collection[str]) -> TableLayout:
    """Interpret a table. `metrics` are columns that must be numbers, where they exist."""
    wanted = {*map(snake_case, metrics)}
    columns = {role: sheet.column(title) for role, title in named.items()}
    for role in _USUAL_NAMES:
        taken = [column for other, column in columns.items() if {role, other} != {"model", "variation"}]
        free = (column for column in _candidates(sheet, role) if column not in taken)
        if role not in columns and (column := next(free, None)):
            columns[role] = sheet.column(column.title)
    roles = {role: sheet.interpret(column, TIME if role == "time" else ID) for role, column in columns.items()}

    numbers = {}
    for column in sheet.columns:
        name = snake_case(column.title)
        is_other = column in columns.values() or name in Outcome.model_fields or _NOT_METRICS.fullmatch(name)
        if name in wanted or (not is_other and _mostly_fits(sheet, column, NUMBER)):
            try:
                numbers[column.title] = sheet.interpret(sheet.column(column.title), NUMBER)
            except UnreadableTable:
                if name in wanted or not wanted:
                    raise
    return TableLayout(sheet, roles, numbers)


def _candidates(sheet: Sheet, role: ColumnRole) -> Iterator[Column]:
    for pattern in _USUAL_NAMES[role]:
        for column in sheet.columns:
            name = snake_case(column.title)
            if not re.fullmatch(pattern, name):
                continue
            may_be_duration = name.endswith(("time", "day")) and _mostly_fits(sheet, column, NUMBER)
            if not may_be_duration or _mostly_fits(sheet, column, TIME):
                yield column


def _mostly_fits(sheet: Sheet, column: Column, meaning: Meaning) -> bool:
    notations = meaning.notations(column.cell, column.sql_type)
    if not notations:
        return False
    sample = replace(sheet, rows=f"(FROM {sheet.rows} WHERE {column.cell} IS NOT NULL LIMIT {_SAMPLE})")
    [(fits,)] = sample.select(f"2 * count(coalesce({', '.join(notations.values())})) > count(*)")
    return bool(fits)
