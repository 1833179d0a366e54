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
    additions: list[Difference] = field(default_factory=list)
    shared_errors: list[str] = field(default_factory=list)
    """The commands that both versions refuse. They agree, but show nothing about the results."""

    def add(self, results: Results) -> None:
        self.inputs += 1
        for difference in differences(results):
            (self.additions if difference.is_addition else self.changes).append(difference)
        if results.is_refused:
            self.shared_errors.append(results.input)

    def lines(self) -> Iterator[str]:
        """Yield the changed fields, the added keys, and the commands that were refused."""
        changed, added = _count_inputs(self.changes), _count_inputs(self.additions)
        yield f"# {self.title}: of {self.inputs:,} results, {changed:,} have changed values and {added:,} added keys"
        for section, alike in _group(self.changes, depth=2).items():
            yield f"\n## {section}, in {_count_inputs(alike):,}"
            if inner_fields := _innermost_names(alike):
                yield from textwrap.wrap(f"Fields: {', '.join(inner_fields)}", _WIDTH)
            example = alike[0]
            yield textwrap.shorten(f"Example: {example.field.lstrip('.')} of {example.input}", _WIDTH)
            yield from _lines("-", example.before)
            yield from _lines("+", example.after)

        if self.additions:
            yield "\n## Added keys, with their longest value"
        for key, alike in _group(self.additions).items():
            longest = max((json.dumps(addition.after, ensure_ascii=False) for addition in alike), key=len)
            yield textwrap.shorten(f"{key}, in {_count_inputs(alike):,}: {longest}", _WIDTH)
        if self.shared_errors:
            yield "\n## Commands that both versions refuse"
            yield from (textwrap.shorten(command, _WIDTH) for command in self.shared_errors)


def _count_inputs(found: Iterable[Difference]) -> int:
    return len({difference.input for difference in found})


def _group(found: Iterable[Difference], depth: int | None = None) -> dict[str, list[Difference]]:
    """Group the differences by their path. The depth 2 gives `readout.metrics`: one cause changes many values."""
    groups = defaultdict(list)
    for difference in found:
        groups[".".join(_path(difference)[:depth])].append(difference)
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
