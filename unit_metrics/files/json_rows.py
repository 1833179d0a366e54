"""Reads the objects of JSON Lines, or of a JSON array, without holding the file in memory."""

import json
import re
from collections.abc import Generator, Iterator, Mapping
from contextlib import closing
from itertools import count, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from pydantic_core import from_json

from contracts.errors import UnreadableTable
from contracts.wire.limits import MAX_LINE_LENGTH
from contracts.wire.surrogates import replace_half_pairs
from unit_metrics.files.delimited import BadRow, BadRowHandler
from unit_metrics.files.listing import DataFile
from unit_metrics.files.text import read_lines, read_pieces

_SUFFIX: Final = re.compile(r".*\.(json|jsonl|ndjson)(\.gz|\.zst)?", re.IGNORECASE | re.DOTALL)
_OBJECT_OR_ARRAY: Final = re.compile(r'\s*(\[\s*)?\{\s*"')
_NOT_JSON_LINES: Final = re.compile(r"\s*(\[|\{\s*\n)")
_BETWEEN_ELEMENTS: Final = re.compile(r"[\s,\[\]]*")


class JsonRow(NamedTuple):
    """A JSON object from a file. In an array, `line` is the number of the element."""

    line: int
    fields: dict[str, Any]
    text: str


def is_json(file: DataFile) -> bool:
    """Return whether a text file is JSON, by its name or its first characters."""
    if _SUFFIX.fullmatch(file.name):
        return True
    is_pipe = file.bucket is None and not Path(file.name).is_file()  # a pipe can be read only once
    return not is_pipe and not file.is_parquet() and bool(_OBJECT_OR_ARRAY.match(_read_start(file)))


def read_objects(file: DataFile, reject: BadRowHandler) -> Generator[JsonRow]:
    """Yield all objects. A bad line is rejected; an array that is broken raises UnreadableTable."""
    if _NOT_JSON_LINES.match(_read_start(file)):
        yield from _read_elements(file, reject)
        return
    for number, line in enumerate(read_lines(file), 1):
        if text := line.strip():
            fields = parse_json(text)
            if isinstance(fields, dict):
                yield JsonRow(number, fields, text)
            else:
                reject(BadRow(file.name, number, "the line is not a JSON object; write one object per line"))


def flatten(fields: Mapping[str, Any], prefix: str = "") -> dict[str, str | None]:
    """Return the values as text, keyed by their dotted paths. A list counts as one value."""
    cells: dict[str, str | None] = {}
    for name, value in fields.items():
        if isinstance(value, dict):
            cells |= flatten(value, f"{prefix}{name}.")
        elif value is not None:
            cells[prefix + name] = value if isinstance(value, str) else json.dumps(value)
    return cells


def _read_start(file: DataFile) -> str:
    with closing(read_pieces(file)) as pieces:
        return "".join(islice(pieces, 2))


def parse_json(text: str) -> object:
    """Return the value of a JSON text; None if it is invalid."""
    try:
        return from_json(replace_half_pairs(text.encode(errors="replace")))
    except ValueError:
        return None


def _read_elements(file: DataFile, reject: BadRowHandler) -> Iterator[JsonRow]:
    decoder = json.JSONDecoder()
    pieces = read_pieces(file)
    text = ""
    start = 0
    for number in count(1):
        while len(text) - start <= MAX_LINE_LENGTH and (piece := next(pieces, None)) is not None:
            text = text[start:] + piece
            start = 0
        start = _BETWEEN_ELEMENTS.match(text, start).end()  # type: ignore[union-attr]  # it matches empty text
        if start == len(text):
            return
        try:
            _, end = decoder.raw_decode(text, start)
        except ValueError, RecursionError:
            problem = f"element {number:,} is not valid JSON, or has over {MAX_LINE_LENGTH:,} characters"
            raise UnreadableTable(f"{file.name}: {problem}; export an array of objects, or one per line") from None

        fields = parse_json(text[start:end])
        if isinstance(fields, dict):
            yield JsonRow(number, fields, text[start:end])
        else:
            reject(BadRow(file.name, number, "the element is not an object; export an array of objects"))
        start = end
