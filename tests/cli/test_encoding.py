"""Commands print to outputs that are not UTF-8."""

import json
import sys
from collections.abc import Callable
from io import BytesIO, TextIOWrapper

import pytest

from cli.console import decode_argument, enable_encoding_fallback, enable_lossless_output

TEXT = 'Résolu ━●━ −2…  "→ \U0001f600"'


@pytest.fixture
def output(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], BytesIO]:
    """Give a function that replaces stdout by one with this encoding, and returns what is printed there."""

    def replaced(encoding: str) -> BytesIO:
        printed = BytesIO()
        monkeypatch.setattr(sys, "stdout", TextIOWrapper(printed, encoding=encoding, write_through=True))
        enable_encoding_fallback()
        return printed

    return replaced


@pytest.mark.parametrize(
    ("encoding", "shown"),
    [
        ("utf-8", TEXT),
        ("ascii", 'R\\u00e9solu =o= -2~  "> \\ud83d\\ude00"'),
        ("latin-1", 'Résolu =o= -2~  "> \\ud83d\\ude00"'),
        ("cp1252", 'Résolu =o= -2…  "> \\ud83d\\ude00"'),
    ],
)
def test_unencodable_characters_are_replaced_by_similar_characters(
    output: Callable[[str], BytesIO], encoding: str, shown: str
) -> None:
    printed = output(encoding)
    sys.stdout.write(TEXT)
    assert printed.getvalue().decode(encoding) == shown


@pytest.mark.parametrize("encoding", ["utf-8", "ascii", "latin-1", "cp1252"])
def test_json_is_exact_in_every_encoding(output: Callable[[str], BytesIO], encoding: str) -> None:
    printed = output(encoding)
    enable_lossless_output("ascii")
    sys.stdout.write(json.dumps(TEXT, ensure_ascii=False))
    assert json.loads(printed.getvalue().decode("utf-8")) == TEXT


def test_names_of_files_that_are_not_unicode_are_printed(output: Callable[[str], BytesIO]) -> None:
    printed = output("utf-8")
    sys.stdout.write("file\udcff")
    assert printed.getvalue() == b"file\\udcff"


def test_arguments_are_read_as_utf_8_where_the_locale_has_only_ascii() -> None:
    assert decode_argument("é") == "é"
    assert decode_argument("é".encode().decode("ascii", "surrogateescape")) == "é"
    assert decode_argument("\udcff") == "\\xff"
