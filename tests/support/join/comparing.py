"""Compares two runs of the join; rows are compared as multisets."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from operations.audit.rows import is_rewritten_record
from tests.support.join.oracle import Rows, TableRow

TABLES: Final = ("facts", "events", "unjoined", "dead_letters")


def frozen(cell: Any) -> Any:
    """Return a cell or a row in a hashable form."""
    if isinstance(cell, dict):
        return tuple(sorted((name, frozen(inner)) for name, inner in cell.items()))
    if isinstance(cell, list | tuple):
        return tuple(frozen(inner) for inner in cell)
    return cell


def row_differences(title: str, expected: Iterable[TableRow], actual: Iterable[TableRow]) -> list[str]:
    """Return a line for each row that only one of the two multisets has."""
    left, right = Counter(map(frozen, expected)), Counter(map(frozen, actual))
    signed = [("missing", left - right), ("unexpected", right - left)]
    return [f"{title}: {sign} {dict(row)}" for sign, rows in signed for row in rows.elements()]


def differences(expected: Rows, actual: Rows, tables: Sequence[str] = TABLES) -> list[str]:
    """Return a line for each row that only one of the two runs published."""
    expected = replace(expected, unjoined=_with_rewritten_values(expected.unjoined, actual.unjoined))
    return [
        line for table in tables for line in row_differences(table, getattr(expected, table), getattr(actual, table))
    ]


def _with_rewritten_values(expected: Iterable[TableRow], actual: Iterable[TableRow]) -> list[TableRow]:
    """Accept a record that the close has written anew, as the audit does. Made-up values are no standard JSON."""
    values = {(row["topic"], row.get("offset")): row["value"] for row in actual}
    pairs = ((row, values.get((row["topic"], row.get("offset")), "")) for row in expected)
    return [row | {"value": value} if is_rewritten_record(value, row) else row for row, value in pairs]


def without_offsets(rows: Rows) -> Rows:
    """Return the rows without offsets, because these depend on the order of arrival."""

    def strip(table: Iterable[TableRow]) -> list[TableRow]:
        return [{name: cell for name, cell in row.items() if name != "offset"} for row in table]

    return Rows(*(strip(getattr(rows, table)) for table in TABLES))


def fates(rows: Rows) -> Counter[tuple[str, int]]:
    """Return the number of fates of each record, by topic and offset."""
    return Counter((row["topic"], row["offset"]) for row in rows.events + rows.unjoined)
