"""Splits CSV into cells.

The header line and the separator are detected. The quote character is always `"`, and there are no comments.
"""

import csv
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from contracts.errors import UnreadableTable
from contracts.text.formatting import count_of
from contracts.wire.limits import MAX_HEADER_LINES, MAX_LINE_LENGTH, MAX_TABLE_COLUMNS

_SEPARATORS: Final = "\t;,|"
_DOTTED_DATE: Final = re.compile(r"\d\d?\.\d\d?\.(\d\d){1,2}([ ,].*)?")
_DECIMAL_COMMA: Final = re.compile(r"-?[\d.]+,\d\d?")

csv.field_size_limit(max(csv.field_size_limit(), MAX_LINE_LENGTH))


class BadRow(NamedTuple):
    """A row that cannot be read. In Parquet, `line` is the number of the row."""

    file: str
    line: int
    reason: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.reason}"


BadRowHandler = Callable[[BadRow], None]
"""Called for each bad row. If it returns, the row is skipped."""


def refuse(row: BadRow) -> None:
    """Refuse the whole file because of one row."""
    raise UnreadableTable(str(row))


def normalise_title(name: str) -> str:
    """Return a column name in lower case and without surrounding spaces, for comparisons."""
    return name.strip().casefold()


class _Layout(NamedTuple):
    """A possible header line and separator.

    The layout with the most known column names wins. The number of lines with the usual width breaks ties.
    """

    known_names: int
    regular_lines: int
    header_index: int
    separator: str


class CsvFile:
    """A CSV file whose header has been read."""

    def __init__(self, file: str, lines: Iterator[str], expected: Collection[str]) -> None:
        """Find the header, which may be below a title; `expected` are column names that help to recognise it."""
        head = [*islice(lines, MAX_HEADER_LINES)] or [""]
        names = {*map(normalise_title, expected)}
        layouts = [_try_separator(head, separator, names) for separator in _SEPARATORS]
        layout = max(layouts, key=lambda layout: (layout.known_names, layout.regular_lines))

        self.file = file
        self._separator = layout.separator
        self._skipped = layout.header_index
        lines = chain(head[self._skipped :], lines)
        self._reader = csv.reader(lines, delimiter=self._separator, skipinitialspace=True, strict=True)
        self._records = self._read_records()

        line, self.header = next(self._records, (1, []))
        if len(self.header) > MAX_TABLE_COLUMNS:
            refuse(BadRow(file, line, f"the header has over {MAX_TABLE_COLUMNS:,} columns; export fewer columns"))
        if any("\0" in name for name in self.header):
            raise UnreadableTable(f"{file} is not text; save it as CSV or Parquet")

        cells = (cell for line in head for cell in _split(line, self._separator))
        self.may_group_with_dots = self._separator == ";" or any(map(_is_continental, cells))
        """Whether the file may come from a locale that writes 1200 as `1.200`."""

    def rows(self, reject: BadRowHandler) -> Iterator[tuple[int, list[str]]]:
        """Yield the line number and cells of each row. Skips empty rows and repeated headers."""
        width = len(self.header)
        for line, cells in self._records:
            if not any(cells) or cells == self.header:
                continue
            if len(cells) > width and any(cells[width:]):
                problem = f"the row has {count_of(len(cells), 'cell')} and the header {width:,}"
                reject(BadRow(self.file, line, f"{problem}; quote cells that contain {self._separator!r}"))
                continue
            if len(cells) < width:
                cells.extend([""] * (width - len(cells)))
            yield line, cells

    def _read_records(self) -> Iterator[tuple[int, list[str]]]:
        """Yield each record with the number of its first line.

        A misplaced quote makes all later rows uncertain, so the whole file is refused.
        """
        fix = 'close the quote, and write a quote inside a cell as ""'
        line = self._skipped + 1
        try:
            for cells in self._reader:
                last_line = self._skipped + self._reader.line_num
                if last_line > line and self._swallows_rows(cells):
                    refuse(BadRow(self.file, line, f"a quote encloses the rows up to line {last_line}; {fix}"))
                yield line, cells
                line = last_line + 1
        except csv.Error:
            refuse(
                BadRow(
                    self.file, line, f"a quoted cell does not end properly within {MAX_LINE_LENGTH:,} characters; {fix}"
                )
            )

    def _swallows_rows(self, cells: Sequence[str]) -> bool:
        """Return whether two stray quotes have merged several rows into one record.

        That is assumed if each line of the record is a whole row, and some column starts with a digit in all lines.
        """
        rows = [line.split(self._separator) for line in self._separator.join(cells).split("\n")]
        if any(len(row) != len(cells) for row in rows):
            return False
        return any(all(cell[:1].isdigit() for cell in column) for column in zip(*rows, strict=True))


def _try_separator(head: Sequence[str], separator: str, names: set[str]) -> _Layout:
    rows = [_split(line, separator) for line in head]
    widths = Counter(len(row) for row in rows if len(row) > 1)
    [(width, regular_lines)] = widths.most_common(1) or [(1, 0)]

    known = [len(names.intersection(map(normalise_title, row))) for row in rows]
    is_full = [2 * sum(map(bool, row)) > width for row in rows]
    index = max(range(len(rows)), key=lambda index: (known[index], is_full[index]))
    if len(rows[index]) <= 1:  # the separator only occurs inside cells
        regular_lines = -regular_lines
    return _Layout(known[index], regular_lines, index, separator)


def _split(line: str, separator: str) -> list[str]:
    return next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])


def _is_continental(cell: str) -> bool:
    return bool(_DOTTED_DATE.fullmatch(cell) or _DECIMAL_COMMA.fullmatch(cell))
