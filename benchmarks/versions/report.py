"""The differences between two versions as text, with one example for each group of fields."""

import json
import re
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from benchmarks.versions.differences import Difference, Results, differences

_WIDTH: Final = 120
_LINES: Final = 12
"""Of an example's value."""


@dataclass
class Report:
    """Collects the results of one kind of input."""

    title: str
    inputs: int = 0
    changes: list[Difference] = field(default_factory=list)
    new_fields: list[Difference] = field(default_factory=list)
    shared_errors: list[str] = field(default_factory=list)
    """The commands that both versions refuse. They agree, but show nothing about the results."""

    def add(self, results: Results) -> None:
        self.inputs += 1
        for difference in differences(results):
            (self.new_fields if difference.is_new_field else self.changes).append(difference)
        if results.is_refused:
            self.shared_errors.append(results.input)

    def lines(self) -> Iterator[str]:
        """Yield the changed fields, the names of the new fields, and the commands that were refused."""
        yield f"# {self.title}: {_count_inputs(self.changes):,} of {self.inputs:,} results differ"
        for section, alike in _by_section(self.changes).items():
            yield f"\n## {section}, in {_count_inputs(alike):,}"
            if inner_fields := _innermost_names(alike):
                yield from textwrap.wrap(f"Fields: {', '.join(inner_fields)}", _WIDTH)
            example = alike[0]
            yield textwrap.shorten(f"Example: {example.field.lstrip('.')} of {example.input}", _WIDTH)
            yield from _lines("-", example.before)
            yield from _lines("+", example.after)

        if self.new_fields:
            names = {".".join(_path(difference)): None for difference in self.new_fields}
            yield "\n## New fields"
            yield from textwrap.wrap(", ".join(names), _WIDTH)
        if self.shared_errors:
            yield "\n## Commands that both versions refuse"
            yield from (textwrap.shorten(command, _WIDTH) for command in self.shared_errors)


def _count_inputs(found: Iterable[Difference]) -> int:
    return len({difference.input for difference in found})


def _by_section(found: Iterable[Difference]) -> dict[str, list[Difference]]:
    """Group the differences by their outermost field, such as `readout.metrics`: one cause changes many values."""
    groups = defaultdict(list)
    for difference in found:
        subject, *path = _path(difference)
        groups[".".join([subject, *path[:1]])].append(difference)
    return groups


def _innermost_names(found: Iterable[Difference]) -> list[str]:
    return [*{path[-1]: None for path in map(_path, found) if len(path) > 2}]


def _path(difference: Difference) -> list[str]:
    """Return the subject and the names of the fields, without the positions in lists."""
    names = re.sub(r"\[.*?\]", "", difference.field).split(".")
    return [difference.subject, *(name for name in names if name not in {"", "output"})]


def _lines(sign: str, value: Any) -> Iterator[str]:
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    lines = [part for line in text.splitlines() for part in textwrap.wrap(line, _WIDTH)]
    for line in lines[:_LINES]:
        yield f"  {sign} {line}"
    if len(lines) > _LINES:
        yield f"  {sign} ... {len(lines) - _LINES:,} more lines"
