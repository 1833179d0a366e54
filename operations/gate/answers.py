"""The input and output types of the readers of evaluation results."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from contracts.metrics.conditions import Condition


class EvaluationColumns(NamedTuple):
    """The names of the columns that the gate reads."""

    scores: Mapping[str, str]
    """The column of each score, by the score's name in the flag file."""
    case: Sequence[str] = ("case",)
    """The columns that together identify a case."""
    variation: str | None = None
    error: str | None = None
    """If `variation` or `error` is None, a column with that name is used if it exists."""
    where: Sequence[Condition] = ()
    repeats: Sequence[str] = ()
    """Columns in which the rows of one case may differ."""

    @property
    def identifying(self) -> list[str]:
        """The columns that identify a row: its case, its variation, and the columns that --where names."""
        return [*self.case, self.variation or "variation", *(condition.field for condition in self.where)]


class EvaluationAnswer(NamedTuple):
    """The result of running one evaluation case once."""

    case: str
    label: str | None
    """The variation that gave the answer, identified by its name or by its model."""
    scores: Mapping[str, float | None]
    has_error: bool
    details: Mapping[str, int | None]
    """The hashes of the row's other cells, by column. They show whether two rows belong to the same case."""

    @property
    def is_scored(self) -> bool:
        """Whether the answer has all scores."""
        return None not in self.scores.values()
