"""What the readers of evaluation results take and give."""

from collections.abc import Mapping
from typing import NamedTuple


class Columns(NamedTuple):
    """Where the files have what the gate needs."""

    scores: Mapping[str, str]
    """By the name in the flag file."""
    case: str = "case"
    variation: str | None = None
    error: str | None = None
    """For these two, None means a column of that name, if there is one."""


class Answer(NamedTuple):
    """One repeat of one case."""

    case: str
    label: str | None
    """What names its variation: the name, or the model."""
    scores: Mapping[str, float | None]
    """Empty after an error."""
