"""Detects names that look like other names: near misspellings, and names with invisible characters.

YAML treats invisible characters and typographic quotes as part of a name, so such a name matches no event.
"""

import re
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Final

_MIN_SIMILARITY: Final = 0.65
"""How much two names must have in common, from 0 to 1, as `difflib` measures it."""

_MIN_SUBSTRING_LENGTH: Final = 4
"""A name of this length also resembles any name that contains it, as `cost` resembles `estimatedCost`."""

_QUOTES: Final = "“”„‟«»‹›‘’‚‛＂＇"  # noqa: RUF001 - these are meant
_IN_QUOTES: Final = re.compile(f"[{_QUOTES}][^{_QUOTES}]*[{_QUOTES}]")


def hidden_in_name(name: str) -> str | None:
    """Return what is wrong with a name, or None."""
    if (invisible := _find_invisible(name)) is not None:
        return f"has the invisible character {invisible}; type the name again"
    if name != name.strip():
        return "begins or ends with a space; remove it"
    return _check_quote(name[0] if name[0] in _QUOTES else name[-1]) if name else None


def hidden_in_text(text: str) -> str | None:
    """Return what is wrong with a sentence, or None. It may contain typographic quotes, but not be enclosed in them."""
    return _check_quote(text[0]) if _IN_QUOTES.fullmatch(text.strip()) else None


def hidden_in_line(line: str) -> str | None:
    """Return a likely reason why a line is not valid YAML, or None."""
    code = line.partition(" #")[0]
    if code.startswith("```"):
        return "has a line that begins with ```; remove it"
    if "\t" in code:
        return "has a tab; use spaces"
    if (invisible := _find_invisible(code)) is not None:
        return f"has the invisible character {invisible}; type the line again"
    return next((problem for character in code if (problem := _check_quote(character))), None)


def _find_invisible(text: str) -> str | None:
    hidden = next((character for character in text if not character.isprintable()), None)
    return None if hidden is None else f"U+{ord(hidden):04X}"


def _check_quote(character: str) -> str | None:
    return f"has the typographic quote {character}; use ' or \", or none" if character in _QUOTES else None


def closest_name(name: str, names: Iterable[str]) -> str | None:
    """Return the name that is most easily confused with `name`: in another case or style, misspelt, or longer."""
    originals = {_normalise(other): other for other in sorted(names) if other != name}
    target = _normalise(name)

    matches = get_close_matches(target, originals, n=1, cutoff=_MIN_SIMILARITY)
    matches += [other for other in originals if _one_contains_the_other(target, other)]
    return originals[matches[0]] if matches else None


def _one_contains_the_other(first: str, second: str) -> bool:
    shorter, longer = sorted((first, second), key=len)
    return len(shorter) >= _MIN_SUBSTRING_LENGTH and shorter in longer


def _normalise(name: str) -> str:
    return re.sub(r"[\W_]", "", name).lower()
