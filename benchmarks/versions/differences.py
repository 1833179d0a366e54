"""Finds the differences between two results, which are JSON values or texts."""

import difflib
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

ABSENT: Final = "(absent)"

_TOLERANCE: Final = 1e-6
"""Relative. Sums depend on the order of their terms."""
_NAMING_FIELDS: Final = ("name", "rule", "check", "unit_id", "kind")
"""A list's items are paired by the first such field that identifies all of them, and otherwise by position."""


class Results(NamedTuple):
    """What both versions have made of one input."""

    input: str
    """Such as `seed 17, day 4`."""
    subject: str
    """What the results are, such as `readout`. Differences are grouped by it."""
    before: Any
    after: Any

    @property
    def is_refused(self) -> bool:
        """Whether this is a command that has failed in both versions, without any output."""
        return all(result.get("exit_code") and not result["output"] for result in (self.before, self.after))


@dataclass(frozen=True, slots=True)
class Difference:
    """One value that differs."""

    input: str
    subject: str
    field: str
    """Such as `.metrics[cost].verdict`."""
    before: Any
    after: Any
    is_addition: bool = False
    """Whether an object has a further key. That is a new field, or a new entry of a map, such as a further reason."""


def differences(results: Results) -> Iterator[Difference]:
    """Yield each innermost value that differs. Of a text, those are the runs of changed lines."""
    difference = partial(Difference, results.input, results.subject)

    def compare(field: str, before: Any, after: Any) -> Iterator[Difference]:
        if isinstance(before, dict) and isinstance(after, dict):
            for key in before:
                yield from compare(f"{field}.{key}", before[key], after.get(key, ABSENT))
            for key in [key for key in after if key not in before]:
                yield difference(f"{field}.{key}", ABSENT, after[key], is_addition=True)
        elif isinstance(before, list) and isinstance(after, list):
            old, new = _by_label(before, after)
            for label in {**old, **new}:
                yield from compare(f"{field}[{label}]", old.get(label, ABSENT), new.get(label, ABSENT))
        elif isinstance(before, str) and isinstance(after, str):
            for removed, added in _changed_lines(before, after):
                yield difference(field, removed, added)
        elif not _is_same(before, after):
            yield difference(field, before, after)

    return compare("", results.before, results.after)


def _by_label(before: Sequence[Any], after: Sequence[Any]) -> tuple[Mapping[Any, Any], Mapping[Any, Any]]:
    """Label the items of both lists, so that an inserted item does not shift the others."""
    for field in _NAMING_FIELDS:
        if _identifies(field, before) and _identifies(field, after):
            return {item[field]: item for item in before}, {item[field]: item for item in after}
    return dict(enumerate(before)), dict(enumerate(after))


def _identifies(field: str, items: Sequence[Any]) -> bool:
    labels = {item[field] for item in items if isinstance(item, dict) and isinstance(item.get(field), str)}
    return len(labels) == len(items)


def _changed_lines(before: str, after: str) -> Iterator[tuple[str, str]]:
    old, new = before.splitlines(), after.splitlines()
    for tag, old_start, old_end, new_start, new_end in difflib.SequenceMatcher(None, old, new).get_opcodes():
        if tag != "equal":
            yield "\n".join(old[old_start:old_end]), "\n".join(new[new_start:new_end])


def _is_same(before: Any, after: Any) -> bool:
    types = {type(before), type(after)}
    if float in types and types <= {int, float}:
        return math.isclose(before, after, rel_tol=_TOLERANCE, abs_tol=1e-12)
    return len(types) == 1 and bool(before == after)
