"""Reads the lines of a text file in UTF-8, whatever its line endings and compression."""

import io
import re
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, cast

import pyarrow as pa

from contracts.errors import UnreadableTable
from contracts.text.one_line import shorten
from contracts.wire.limits import MAX_LINE_LENGTH, MAX_QUOTED_LENGTH
from unit_metrics.files.listing import DataFile

_BUFFER_BYTES: Final = 1 << 22  # each read from a bucket is a request
_COMPRESSIONS: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
_WORKBOOKS: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_ESCAPED_BYTE: Final = re.compile("[\udc80-\udcff]")


def read_lines(file: DataFile) -> Generator[str]:
    """Yield the lines, each ending in a line feed except perhaps the last."""
    with _open_text(file) as text:
        for number, line in enumerate(iter(partial(text.readline, MAX_LINE_LENGTH + 1), ""), 1):
            if len(line) > MAX_LINE_LENGTH:
                raise UnreadableTable(
                    f"{file.name}:{number}: the line has over {MAX_LINE_LENGTH:,} characters; shorten it"
                )
            yield line.removeprefix("\ufeff")  # concatenated files have several byte order marks


def read_pieces(file: DataFile) -> Generator[str]:
    """Yield the text in pieces of any length, for formats that have no lines."""
    with _open_text(file) as text:
        yield from iter(partial(text.read, MAX_LINE_LENGTH), "")


def cite(value: object) -> str:
    """Return a value for an error message: quoted, escaped and short."""
    return shorten(repr(str(value)), MAX_QUOTED_LENGTH)


@contextmanager
def _open_text(file: DataFile) -> Iterator[io.TextIOWrapper]:
    try:
        with _open_bytes(file) as data:
            yield io.TextIOWrapper(data, "utf-8-sig")
    except UnicodeDecodeError:
        raise _not_utf_8(file, _first_invalid_line(file)) from None


@contextmanager
def _open_bytes(file: DataFile) -> Iterator[Any]:
    with file.open() as stream:
        data = io.BufferedReader(cast("Any", stream), _BUFFER_BYTES)  # a file of Python, fsspec or Arrow
        for magic, compression in _COMPRESSIONS.items():
            if data.peek().startswith(magic):
                data = io.BufferedReader(pa.CompressedInputStream(data, compression), _BUFFER_BYTES)

        head = data.peek()[:4]
        if head in _WORKBOOKS:
            raise UnreadableTable(f"{file.name} is a workbook; save it as CSV")
        if b"\0" in head:  # UTF-16 without a byte order mark would pass as UTF-8
            raise _not_utf_8(file, line=1)
        yield data


def _first_invalid_line(file: DataFile) -> int:
    """Read the file again to find the line. The decoder works on blocks, and does not know it."""
    with _open_bytes(file) as data:
        lines = io.TextIOWrapper(data, "utf-8", "surrogateescape")
        return next((number for number, line in enumerate(lines, 1) if _ESCAPED_BYTE.search(line)), 1)


def _not_utf_8(file: DataFile, line: int) -> UnreadableTable:
    return UnreadableTable(f"{file.name}:{line}: the text is not UTF-8; save it as UTF-8")
