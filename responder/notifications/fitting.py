"""Shortens a notification to the size that its service accepts. Sizes are in bytes of UTF-8, as some services count."""

from collections.abc import Collection, Sequence
from typing import Any, Final

_LIMITS: Final = {"NotifyTwilio": 1_600, "NotifyWorkflows": 20_000}
"""The services whose limit is not the `body_maxlen` of their plugin in Apprise. Teams allows 28 KB for a whole card."""

_SMS_PART: Final = 160
_LONG_SMS: Final = 1_000
"""Apprise states the size of one part of an SMS. Gateways send a longer text in several parts."""

_TITLE_MARKUP: Final = 16  # what Apprise adds when it puts the title into the body
_ELLIPSIS: Final = "…"


def body_limit(plugin: Any, title: str) -> int:  # noqa: ANN401 - Apprise is an extra
    """Return the size that a service leaves for a body with this title."""
    limit: int = _LIMITS.get(
        type(plugin).__name__, _LONG_SMS if plugin.body_maxlen == _SMS_PART else plugin.body_maxlen
    )
    counts_title = plugin.title_maxlen <= 0 or plugin.overflow_amalgamate_title
    return limit - _size(title) - _TITLE_MARKUP if counts_title else limit


def fit_body(lines: Sequence[str], actions: Collection[str], link: str, limit: int) -> str:
    """Join the lines and the link, within a limit. The link stays whole.

    The lines in `actions` get their space first, in equal parts if it is short. The others get the rest, in order.
    """
    space = limit - _size(link)
    kept = dict.fromkeys(range(len(lines)), "")
    action_numbers = sorted((number for number in kept if lines[number] in actions), key=lambda n: _size(lines[n]))
    other_numbers = [number for number in kept if number not in action_numbers]

    for done, number in enumerate([*action_numbers, *other_numbers]):
        sharers = max(len(action_numbers) - done, 1)
        if line := _cut(lines[number], space // sharers - 1):
            kept[number] = line
            space -= _size(line) + 1
    return "\n".join([*filter(None, kept.values()), link])


def _size(text: str) -> int:
    return len(text.encode())


def _cut(text: str, limit: int) -> str:
    """Return a text, or its beginning with an ellipsis; nothing if no character would remain."""
    if _size(text) <= limit:
        return text
    beginning = text.encode()[: max(limit - _size(_ELLIPSIS), 0)].decode(errors="ignore")
    return beginning and beginning + _ELLIPSIS
