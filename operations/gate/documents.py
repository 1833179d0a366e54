"""Finds the rows of evaluation results in a JSON document, by looking for lists or objects whose items have a score."""

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

from operations.gate.answers import EvaluationColumns
from operations.gate.labels import VariationLabels
from unit_metrics.files.delimited import normalise_title, refuse
from unit_metrics.files.json_rows import flatten, parse_json, read_objects
from unit_metrics.files.listing import DataFile
from unit_metrics.files.text import read_pieces

Cells = dict[str, str | None]


class _Row(NamedTuple):
    cells: Cells
    key: str | None
    """The row's key in its JSON object; None if the row is in a list."""


def read_rows(file: DataFile, columns: EvaluationColumns, labels: VariationLabels) -> list[Cells]:
    """Return the rows of a JSON document or of JSON Lines.

    If no row has a case column, each row's key in the enclosing JSON object is used as its case name.
    """
    document = parse_json("".join(read_pieces(file)))
    if document is None:  # not one JSON value, so read it as JSON Lines
        document = [row.fields for row in read_objects(file, refuse)]

    case = columns.case[0]
    rows = _RowFinder(columns, labels).find(document, {}, "")
    if not rows and isinstance(document, dict) and _has_column(flatten(document), case):  # a single line
        return [flatten(document)]
    rows = rows or _largest_collection(document, next(iter(columns.scores.values())))

    # If some rows name their case, keep only the parts of the document that have such rows.
    if sections := {row.cells.get("$path") for row in rows if _has_column(row.cells, case)}:
        return [row.cells | {"$key": row.key} for row in rows if row.cells.get("$path") in sections]
    are_most_in_lists = 2 * sum(row.key is None for row in rows) > len(rows)
    if are_most_in_lists:  # a list has no keys, so the user must pass --case
        return [row.cells for row in rows if row.key is None]
    return [row.cells | {case: row.key} for row in rows if row.key is not None]


class _RowFinder:
    """Searches a JSON document for the objects that are rows of results."""

    def __init__(self, columns: EvaluationColumns, labels: VariationLabels) -> None:
        scores = {*map(normalise_title, columns.scores.values())}

        def is_score(title: str) -> bool:
            return normalise_title(title) in scores or any(labels.in_title(title, score) for score in scores)

        self._is_label = cache(labels.matching)
        self._is_score = cache(is_score)
        self._variation = columns.variation or "variation"
        self._case = columns.case[0]
        self._inheritable = {*map(normalise_title, ("model", "task", *columns.identifying))}

    def find(self, node: object, inherited: Cells, path: str) -> list[_Row]:
        """Return the rows below a node, whose place in the document is `path`.

        The node's own members are the rows if more of them have a score than there are rows deeper down. Rows inherit
        identifying fields, such as `model`, from enclosing objects, and a key such as `control` becomes their
        variation.
        """
        members = _members(node)
        scalars = {key: value for key, value in members if key and not isinstance(value, dict | list)}
        inherited = inherited | flatten(
            {key: value for key, value in scalars.items() if normalise_title(key) in self._inheritable}
        )
        containers = [(key, value) for key, value in members if isinstance(value, dict | list)]
        is_by_variation = any(key and self._is_label(key) for key, _ in containers)

        rows = []
        nested_rows = []
        scored_count = 0
        for key, value in containers:
            member_fields = inherited | {self._variation: key} if is_by_variation else inherited
            cells = flatten(value) if isinstance(value, dict) else {}
            is_scored = any(map(self._is_score, cells))
            scored_count += is_scored
            if isinstance(value, dict):
                rows.append(_Row(member_fields | cells | {"$path": path}, key))
            is_complete_row = is_scored and _has_column(cells, self._case)
            if not is_complete_row:
                rows_below = self.find(value, member_fields, f"{path}.{key}".lstrip(".") if key else path)
                # A summary with a score may itself contain the rows.
                if not is_scored or any(_has_column(row.cells, self._case) for row in rows_below):
                    nested_rows += rows_below

        # If only one member of an object has a score, that member is a summary and not a row.
        is_summary = scored_count == 1 and not isinstance(node, list)
        outnumbers_nested_rows = scored_count > len(nested_rows)
        return rows if outnumbers_nested_rows and not is_summary else nested_rows


def _largest_collection(document: object, score: str) -> list[_Row]:
    """Find rows in a document in which no field has a score's name.

    A flat object such as `{"case_1": 0.8}` holds one score per case. Otherwise the largest collection is returned, so
    that the error message can list its columns.
    """
    members = _members(document)
    if all(isinstance(value, str | int | float | None) for _, value in members):
        return [_Row(flatten({score: value}), key) for key, value in members]
    return [_Row(flatten(value), key) for key, value in max(_collections(document), key=len)]


def _collections(node: object) -> Iterator[list[tuple[str | None, Any]]]:
    """Yield the members that are objects, for a node and for each node that is nested in it through objects."""
    members = _members(node)
    yield [(key, value) for key, value in members if isinstance(value, dict)]
    for key, value in members:
        if key is not None:
            yield from _collections(value)


def _members(node: object) -> list[tuple[str | None, Any]]:
    """Return the keys and values of an object, or the items of a list with the key None; nothing for a scalar."""
    if isinstance(node, Mapping):
        return [*node.items()]
    return [(None, value) for value in node] if isinstance(node, list) else []


def _has_column(cells: Cells, title: str) -> bool:
    return title in cells or normalise_title(title) in map(normalise_title, cells)
