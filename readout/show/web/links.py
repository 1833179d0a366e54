"""Marks commands and flag files in a sentence as code, or links a command to its page in `evidence serve`."""

import re
from typing import Final
from urllib.parse import quote

from markupsafe import Markup

_WORD: Final = r"""(?:(?:'[^']*'|"'")+|[\w@%+=:,./-]*[\w%])"""
"""An argument as `shlex.quote` writes it. Punctuation at its end belongs to the sentence."""

_SWITCH: Final = r"--(?:all-flags|apply|dismiss|json|lake-only|local|record|retire|retry|single-look)(?![\w-])"
_OPTION: Final = rf"(?:{_SWITCH}|--[a-z][a-z-]*[ =]{_WORD})"
_OPTIONS: Final = rf"(?: {_OPTION})*"

_WITH_ARGUMENT: Final = (
    "release (?:advance|adopt|exclude|finish|history|next|status|stop)|readout|gate|signals ack|dlq show"
)
_WITHOUT_ARGUMENT: Final = (
    "dlq (?:history|ls|replay|waive)|contracts check|topics (?:adopt|create)|export tables"
    "|correct|doctor|forget|relay|respond|signals|status|verify|worker"
)

_EDIT: Final = (
    r"(?<=\b[Aa]dd ).+?(?= to the list \S+\.\w)|(?<= to the list )\w+(?:\.\w+)+"
    r"|\b(?:aggregate|bills|cuped|findings|kind|missing|models|states|values): (?:\{.*?\}|\[.*?\]|\w+)"
)
"""An edit of a flag file, as the answers to questions write it."""

_CODE: Final = re.compile(
    rf"(evidence (?:{_WITH_ARGUMENT}){_OPTIONS}(?: --)? {_WORD}(?: FILE)?{_OPTIONS}"
    rf"|evidence import --local(?: {_WORD})+? --flag={_WORD}"
    rf"|evidence (?:{_WITHOUT_ARGUMENT})\b{_OPTIONS}"
    rf"|(?<!\S){_OPTION}"
    rf"|{_EDIT}|\bmargin: [\d.e-]*[\d%]|(?<!\S)\S+\.ya?ml\b)"
)


def with_links(text: str, flag_key: str | None = None, home: str | None = None) -> Markup:
    """Return a sentence as HTML. Commands become links only if `home`, the URL of the overview, is given."""
    pages = {
        "evidence dlq ls": (f"dead-letters/{quote(flag_key or '', safe='')}", "the dead letters"),
        "evidence signals": ("signals/", "the signals"),
    }

    def mark_up(command: str) -> Markup:
        if home and command in pages:
            path, name = pages[command]
            return Markup('<a href="{}">{}</a>').format(home + path, name)
        return Markup("<code>{}</code>").format(command)

    parts = _CODE.split(text)  # text and commands in turn
    return Markup().join(mark_up(part) if number % 2 else part for number, part in enumerate(parts))
