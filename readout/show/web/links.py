"""Turns commands in a readout's sentences into links, if `evidence serve` has a page with the same content."""

import re
from typing import Final

from markupsafe import Markup

from readout.show.web.site import path_segment

_COMMAND: Final = re.compile(
    r"(evidence dlq (?:replay|history|waive (?:--[a-z]+ \S+ )+?--why TEXT)"
    r"|evidence (?:dlq ls|signals ack \w+ --why TEXT|signals|doctor|verify|status|respond|release advance [\w.-]*\w)"
    r"|(?<!\S)--[a-z-]+ [\w:=-]+)\b"
)


def with_links(text: str, flag_key: str, home: str | None) -> Markup:
    """Return a sentence as HTML. Commands become links only if `home`, the URL of the overview, is given."""
    pages = {
        "evidence dlq ls": (f"dead-letters/{path_segment(flag_key)}", "the dead letters"),
        "evidence signals": ("signals/", "the signals"),
    }

    def mark_up(command: str) -> Markup:
        if home and command in pages:
            path, name = pages[command]
            return Markup('<a href="{}">{}</a>').format(home + path, name)
        return Markup("<code>{}</code>").format(command)

    parts = _COMMAND.split(text)  # text and commands in turn
    return Markup().join(mark_up(part) if number % 2 else part for number, part in enumerate(parts))
