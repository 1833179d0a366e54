"""Reads the lines of a text file, whatever its encoding, line endings and compression."""

import codecs
import io
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import pyarrow as pa

from contracts.errors import UnreadableTable
from contracts.text.one_line import shorten
from contracts.wire.limits import MAX_LINE_LENGTH, MAX_QUOTED_LENGTH
from unit_metrics.files.listing import DataFile

_BUFFER_BYTES: Final = 1 << 22  # each read from a bucket is a request
_COMPRESSIONS: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
_WORKBOOKS: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_CP1252_FALLBACK: Final = "evidence-cp1252"


def read_lines(file: DataFile) -> Generator[str, None, None]:
    """Yield the lines, each ending in a line feed except perhaps the last."""
    with _open_text(file) as text:
        for number, line in enumerate(iter(partial(text.readline, MAX_LINE_LENGTH + 1), ""), 1):
            if len(line) > MAX_LINE_LENGTH:
                raise UnreadableTable(
                    f"{file.name}:{number}: the line has over {MAX_LINE_LENGTH:,} characters; shorten it"
                )
            yield line.removeprefix("\ufeff")  # concatenated files have several byte order marks


def read_pieces(file: DataFile) -> Generator[str, None, None]:
    """Yield the text in pieces of any length, for formats that have no lines."""
    with _open_text(file) as text:
        yield text.read(1).removeprefix("\ufeff")
        yield from iter(partial(text.read, MAX_LINE_LENGTH), "")


def cite(value: object) -> str:
    """Return a value for an error message: quoted, escaped and short."""
    return shorten(repr(str(value)), MAX_QUOTED_LENGTH)


@contextmanager
def _open_text(file: DataFile) -> Iterator[io.TextIOWrapper]:
    with file.open() as stream, _decode(file.name, stream) as text:
        try:
            yield text
        except UnicodeError:
            raise UnreadableTable(f"{file.name} is not valid {text.encoding.upper()}; save it as UTF-8") from None


def _decode(name: str, stream: Any) -> io.TextIOWrapper:  # noqa: ANN401 - a file of Python, fsspec or Arrow
    data = io.BufferedReader(stream, _BUFFER_BYTES)
    for magic, compression in _COMPRESSIONS.items():
        if data.peek().startswith(magic):
            data = io.BufferedReader(pa.CompressedInputStream(data, compression), _BUFFER_BYTES)

    head = data.peek()[:4]
    if head in _WORKBOOKS:
        raise UnreadableTable(f"{name} is a workbook; save it as CSV")
    if head in {codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE}:
        return io.TextIOWrapper(data, "utf-32")
    if head.startswith(codecs.BOM_UTF16_LE) or head[1::2] == b"\0\0":
        return io.TextIOWrapper(data, "utf-16-le")
    if head.startswith(codecs.BOM_UTF16_BE) or head[::2] == b"\0\0":
        return io.TextIOWrapper(data, "utf-16-be")
    return io.TextIOWrapper(data, "utf-8", _CP1252_FALLBACK)


def _read_as_cp1252(error: UnicodeError) -> tuple[str, int]:
    """Decode invalid UTF-8 bytes as Windows-1252, which Excel on Windows writes, anywhere in the file."""
    if not isinstance(error, UnicodeDecodeError):
        raise error
    return error.object[error.start : error.end].decode("cp1252", "replace"), error.end


codecs.register_error(_CP1252_FALLBACK, _read_as_cp1252)
