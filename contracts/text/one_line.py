"""Formats values for one-line messages, so that any terminal prints them safely."""

import unicodedata
from typing import Final

_UNSAFE_CATEGORIES: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
"""Unicode categories: control, format (among them bidirectional overrides), surrogates, private, unassigned, breaks."""


def safe_text(text: str) -> str:
    r"""Return the text with every control or invisible character escaped, as `\n`, `\x1b` or `\u202e`.

    Nothing in it can then move the cursor, set colours or hide other text.
    """
    if text.isascii() and text.isprintable():
        return text
    return "".join(
        char.encode("unicode_escape").decode() if unicodedata.category(char) in _UNSAFE_CATEGORIES else char
        for char in text
    )


def safe_bytes(data: bytes | None) -> str:
    """Return bytes as safe text: UTF-8 is decoded, invalid bytes are escaped, and None becomes `(none)`."""
    return "(none)" if data is None else safe_text(data.decode("utf-8", errors="backslashreplace"))


def shorten(text: str, max_length: int) -> str:
    """Return at most `max_length` characters of the text. A shortened text ends with an ellipsis."""
    return text if len(text) <= max_length else f"{text[: max_length - 1]}…"
