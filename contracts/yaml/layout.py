"""Gives edited YAML the layout of its original, which a YAML writer would normalize."""

import re
from difflib import SequenceMatcher
from typing import Final

_TOKEN: Final = re.compile(r"\s*(?:#.*|\w+|\S)|\s+")
"""A comment, a word or a sign, with the white space before it."""


def keep_layout(original: str, before: str, after: str) -> str:
    """Apply to `original` the edits that lead from `before` to `after`.

    `before` is what the writer makes of `original` without any edit. For example, `{ a: 1 }`, `{a: 1}` and `{a: 2}`
    give `{ a: 2 }`. The result may be invalid if an edit touches a part that the writer has rearranged.
    """
    old = _TOKEN.findall(before)
    new = _TOKEN.findall(after)
    authored = _authored_text(old, _TOKEN.findall(original))

    pieces = []
    matcher = SequenceMatcher(a=[*map(_without_alignment, old)], b=[*map(_without_alignment, new)], autojunk=False)
    for action, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        edited = "".join(new[new_start:new_end])
        if action == "equal":
            pieces += authored[old_start:old_end]
        elif action == "replace" and _leading_space(old[old_start]) == _leading_space(edited):
            pieces.append(_leading_space(authored[old_start]) + edited.lstrip())
        else:
            pieces.append(edited)
    return "".join([*pieces, authored[-1]])


def _authored_text(written: list[str], original: list[str]) -> list[str]:
    """Return the original's text for each token of the writer, and finally the text that follows the last token."""
    authored = [""] * (len(written) + 1)
    matcher = SequenceMatcher(a=[*map(str.strip, written)], b=[*map(str.strip, original)], autojunk=False)
    for action, start, _, original_start, original_end in matcher.get_opcodes():
        tokens = original[original_start:original_end]
        if action == "equal":
            for position, token in enumerate(tokens, start):
                authored[position] += token
        else:
            authored[start] += "".join(tokens)
    return authored


def _without_alignment(token: str) -> str:
    """Return a token without the spaces before a comment, which the writer changes with the length of the line."""
    return token.lstrip(" ") if "#" in token else token


def _leading_space(text: str) -> str:
    return text.removesuffix(text.lstrip())
