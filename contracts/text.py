"""Formats values for one-line messages, so that any terminal prints them safely."""

import unicodedata
from typing import Final

_HARMFUL: Final = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})
"""Unicode categories: control, format (among them bidirectional overrides), surrogates, private, unassigned, breaks."""

_UNITS: Final = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))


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


def elapsed(microseconds: int) -> str:
    """Return a span of time in its largest unit, such as `3 h`; less than a second is `0 s`."""
    seconds = max(microseconds, 0) // 1_000_000
    return next((f"{seconds // size} {name}" for name, size in _UNITS if seconds >= size), "0 s")
