"""The input and output types of the readers of evaluation results."""

from collections.abc import Mapping
from typing import NamedTuple


class EvaluationColumns(NamedTuple):
    """The names of the columns that the gate reads."""

    scores: Mapping[str, str]
    """The column of each score, by the score's name in the flag file."""
    case: str = "case"
    variation: str | None = None
    error: str | None = None
    """If `variation` or `error` is None, a column with that name is used if it exists."""


class EvaluationAnswer(NamedTuple):
    """One repeat of one case."""

    case: str
    label: str | None
    """The name or the model of its variation."""
    scores: Mapping[str, float | None]
    """Empty after an error."""
