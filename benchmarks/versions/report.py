"""The differences between two versions as text, with one example for each field."""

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
        if all(result.get("exit_code") and not result["output"] for result in (results.before, results.after)):
            self.shared_errors.append(results.input)

    def lines(self) -> Iterator[str]:
        """Yield the changed fields, the names of the new fields, and the commands that were refused."""
        yield f"# {self.title}: {_count_inputs(self.changes):,} of {self.inputs:,} results differ"
        for name, alike in _by_field(self.changes).items():
            example = alike[0]
            yield f"\n{name}, in {_count_inputs(alike):,}. Example: {textwrap.shorten(example.input, _WIDTH)}"
            yield from _lines("-", example.before)
            yield from _lines("+", example.after)

        if self.new_fields:
            yield "\n" + textwrap.fill(f"New fields: {', '.join(_by_field(self.new_fields))}", _WIDTH)
        if self.shared_errors:
            yield "\nBoth versions refuse these commands:"
            yield from (f"  {textwrap.shorten(command, _WIDTH)}" for command in self.shared_errors)


def _count_inputs(found: Iterable[Difference]) -> int:
    return len({difference.input for difference in found})


def _by_field(found: Iterable[Difference]) -> dict[str, list[Difference]]:
    """Group the differences. The positions in a list count as one field."""
    groups = defaultdict(list)
    for difference in found:
        groups[re.sub(r"\[[^]]*\d[^]]*\]", "[]", difference.field)].append(difference)
    return groups


def _lines(sign: str, value: Any) -> Iterator[str]:
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    lines = [part for line in text.splitlines() for part in textwrap.wrap(line, _WIDTH)]
    for line in lines[:_LINES]:
        yield f"  {sign} {line}"
    if len(lines) > _LINES:
        yield f"  {sign} ... {len(lines) - _LINES:,} more lines"
