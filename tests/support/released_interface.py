"""Compares what programs can use today with `interface.txt`, which lists what the manual of the last release documents.

The list has a line for each thing, such as `command dlq ls`, and below it a line for each member, such as an option. A
`*` marks what a program must give. Members may be added and requirements dropped, but not the other way round.
`make release` sets RELEASE=1, which adds what is new to the list.
"""

import os
import re
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

from readout.show.web.manual import manual_pages
from tests.support import ROOT

LIST: Final = ROOT / "tests" / "public_interface" / "interface.txt"
REMEDY: Final = (
    "Programs that were written for a released version need it. If users gain by its removal, "
    "delete its line from tests/public_interface/interface.txt, and say in docs/upgrading.md what replaces it."
)
_COLUMN: Final = re.compile(r"\w+ (?:[A-Z]{3,}|(?:bool|date|double|float|string|binary|u?int|timestamp|map<|list<)).*")
BY_DATA: Final = frozenset(
    {
        "by_variation",
        "calls",
        "counts",
        "lag",
        "means",
        "next_steps",
        "proposals",
        "rates",
        "totals",
        "units",
        "values_per",
        "variations",
    }
)
"""Fields of JSON output that are objects with a key for each topic, variation and the like."""


def assert_kept(things: Mapping[str, Iterable[str]]) -> None:
    """Assert that all things of these kinds are there, with the members that they had, and demand nothing more.

    The first word of a thing is its kind.
    """
    kinds = {thing.split()[0] for thing in things}
    gone = [thing for thing in _released() if thing.split()[0] in kinds and thing not in things]
    assert not gone, f"gone: {', '.join(gone)}. {REMEDY}"
    for thing, members in things.items():
        _compare(thing, {*members})


def assert_fields_kept(command: str, documents: Iterable[Any]) -> None:
    """Assert the same for the fields of the JSON that a command prints. Objects without an example are not checked."""
    objects: dict[str, set[str]] = {}
    for document in documents:
        _collect(document, "", objects)
    now = {f"{place}.{name}" for place, names in objects.items() for name in names}
    unseen = {path for path in _released().get(f"json {command}", set()) if path.rpartition(".")[0] not in objects}
    _compare(f"json {command}", now | unseen)


def is_documented(name: str) -> bool:
    """Return whether the manual has the last word of a name, such as `letters` of `.decisions[].letters`."""
    words = re.findall(r"[\w-]+", name.split(" ", maxsplit=1)[0] if _COLUMN.fullmatch(name) else name)
    return not words or words[-1].lower().removesuffix("_support_answer_model_route") in _words_of_manual()


@cache
def _words_of_manual() -> set[str]:
    """Return the words that make a name public. The changelog and the contributors' guides also have private names."""
    pages = (path for path in manual_pages().values() if not path.name.startswith(("CHANGELOG", "contributing-")))
    text = " ".join(path.read_text() for path in pages).lower()
    return {*re.findall(r"[\w-]+", text), *re.findall(r"\w+", text)}


def _compare(thing: str, now: set[str]) -> None:
    before = _released().get(thing, set())
    if "RELEASE" in os.environ:
        if is_documented(thing):
            _release(thing, {*filter(is_documented, now)} | before)
        return
    gone = {name for name in before if not {name, _optional(name), f"{name}*"} & now}
    demanded = {name for name in now - before if before and name != _optional(name) and is_documented(name)}
    if thing.startswith(("client ", "api ", "flag-file")):  # a new method or optional block may have required parts
        additions = now - before
        demanded = {name for name in demanded if name.rpartition(".")[0].removesuffix("[]") not in additions}
    assert not gone, f"gone from {thing}: {', '.join(sorted(gone))}. {REMEDY}"
    assert not demanded, f"{thing} did not need {', '.join(sorted(demanded))}; make it optional"


def _collect(value: Any, place: str, objects: dict[str, set[str]]) -> None:
    """Add the names in each object below the value, by its place, such as `.checks[]`."""
    if isinstance(value, list):
        for each in value:
            _collect(each, f"{place}[]", objects)
    elif isinstance(value, dict):
        by_data = place.rpartition(".")[2] in BY_DATA
        if not by_data:
            objects.setdefault(place, set()).update(value)
        for name, each in value.items():
            _collect(each, f"{place}.{'<name>' if by_data else name}", objects)


def _optional(name: str) -> str:
    return name.removesuffix("*")


def _released() -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for block in LIST.read_text().split("\n\n"):
        thing, *members = map(str.strip, block.strip().splitlines())
        found[thing] = {*members}
    return found


def _release(thing: str, members: set[str]) -> None:
    """Write the members of a thing to the list. What was optional once stays so."""
    members = {name for name in members if name == _optional(name) or _optional(name) not in members}
    released = sorted((_released() | {thing: members}).items())
    LIST.write_text("\n".join("\n  ".join([name, *sorted(each)]) + "\n" for name, each in released))
