"""Formats values for one-line messages, so that any terminal prints them safely."""

import unicodedata
from typing import Final

_HARMFUL: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
"""Unicode categories: control, format (among them bidirectional overrides), surrogates, private, unassigned, breaks."""


def safe(text: str) -> str:
    r"""Return the text with every control or invisible character escaped, as `\n`, `\x1b` or `\u202e`.

    Nothing in it can then move the cursor, set colours or hide other text.
    """
    if text.isascii() and text.isprintable():
        return text
    return "".join(
        each.encode("unicode_escape").decode() if unicodedata.category(each) in _HARMFUL else each for each in text
    )


def safe_bytes(data: bytes | None) -> str:
    r"""Return bytes as safe text: UTF-8 is decoded, other bytes become `\xff`; no bytes are `(none)`."""
    return "(none)" if data is None else safe(data.decode("utf-8", errors="backslashreplace"))


def shortened(text: str, most: int) -> str:
    """Return at most `most` characters of the text; an ellipsis replaces the last one if some are missing."""
    return text if len(text) <= most else f"{text[: most - 1]}…"
