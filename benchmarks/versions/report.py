"""The differences between two versions as text, with one example for each field."""

import json
import re
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from benchmarks.versions.differences import Difference

_WIDTH: Final = 120
_LINES: Final = 12
"""Of an example's value."""


def report(title: str, inputs: int, differences: Sequence[Difference]) -> Iterator[str]:
    """Yield the lines for one kind of input: first the changed fields, then the names of the new fields."""
    changes = [difference for difference in differences if not difference.is_new_field]
    yield f"# {title}: {len({change.input for change in changes}):,} of {inputs:,} results differ"

    for field, alike in _by_field(changes).items():
        example = alike[0]
        yield f"\n{field}, in {len({change.input for change in alike}):,}. Example: {example.input}"
        yield from _lines("-", example.before)
        yield from _lines("+", example.after)

    if new_fields := _by_field(difference for difference in differences if difference.is_new_field):
        yield "\n" + textwrap.fill(f"New fields: {', '.join(new_fields)}", _WIDTH)
    yield ""


def _by_field(differences: Iterable[Difference]) -> dict[str, list[Difference]]:
    """Group the differences. The positions in a list count as one field."""
    groups = defaultdict(list)
    for difference in differences:
        groups[re.sub(r"\[[^]]*\d[^]]*\]", "[]", difference.field)].append(difference)
    return groups


def _lines(sign: str, value: Any) -> Iterator[str]:
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    lines = [part for line in text.splitlines() for part in textwrap.wrap(line, _WIDTH)]
    for line in lines[:_LINES]:
        yield f"  {sign} {line}"
    if len(lines) > _LINES:
        yield f"  {sign} ... {len(lines) - _LINES:,} more lines"
