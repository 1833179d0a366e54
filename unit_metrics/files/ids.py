"""Reads IDs from a list with one ID per line, or from a column of a table."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from contracts.errors import UnreadableTable
from contracts.wire.limits import MAX_UNIT_ID_LENGTH
from unit_metrics.files.cells import ID
from unit_metrics.files.listing import DataFile
from unit_metrics.files.sheets import open_sheets
from unit_metrics.files.text import read_lines

_QUOTED: Final = re.compile(r'"((?:[^"]|"")*)"')


def read_ids(path: str | Path, column: str | None = None) -> list[str]:
    """Return the distinct IDs in a file, in order.

    Without a column, each line is one ID, which may be quoted. Lines are not split: an ID may contain a comma, and its
    first part may be somebody else's ID.
    """
    file = DataFile(str(path))
    if column is None and not file.is_parquet():
        return [*dict.fromkeys(_read_list(file))]
    return [*dict.fromkeys(_read_column(file, column))]


def _read_list(file: DataFile) -> Iterator[str]:
    for number, line in enumerate(read_lines(file), 1):
        unit = line.strip()
        if match := _QUOTED.fullmatch(unit):
            unit = match[1].replace('""', '"')
        if len(unit) > MAX_UNIT_ID_LENGTH:
            raise UnreadableTable(
                f"{file.name}:{number}: an ID has at most {MAX_UNIT_ID_LENGTH:,} characters; write one ID per line"
            )
        if unit:
            yield unit


def _read_column(file: DataFile, title: str | None) -> Iterator[str]:
    with open_sheets([file], [] if title is None else [title]) as sheets:
        for sheet in sheets:
            if title is None and len(sheet.columns) > 1:
                raise UnreadableTable(f"{file.name} has several columns; name the column with the IDs")
            ids = sheet.read(title or sheet.columns[0].title, ID)
            for batch in sheet.batches(ids.value):
                yield from batch[0].drop_null().to_pylist()
