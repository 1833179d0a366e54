"""Repairs JSON with half an emoji, which JavaScript writes for a text that was cut in the middle of a character."""

import re
from typing import Final

_ESCAPE: Final = re.compile(
    rb"""\\(?:
        \\                                                          # an escaped backslash, which starts no escape
        | u[dD][89abAB][0-9a-fA-F]{2} \\u[dD][c-fC-F][0-9a-fA-F]{2}  # a whole pair
        | (?P<half> u[dD][89a-fA-F][0-9a-fA-F]{2} )
    )""",
    re.VERBOSE,
)


def replace_half_pairs(text: bytes) -> bytes:
    r"""Return JSON in which each unpaired surrogate, such as `\ud83d`, is the replacement character U+FFFD.

    JSON's grammar allows such an escape, but UTF-8 cannot encode it. JavaScript's encoders replace it in the same way.
    """
    if b"\\u" not in text:
        return text
    return _ESCAPE.sub(lambda escape: rb"\ufffd" if escape["half"] else escape[0], text)
