"""The user's options for reading a table, and the questions that are still open. An answer adds options."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple, Self, cast, get_args

from contracts.errors import SettingsError
from contracts.flag_files.fields import Goal
from contracts.metrics.conditions import Condition
from unit_metrics.files.cells import DateOrder

ColumnRole = Literal["unit", "variation", "time", "model", "failed", "request"]
UnitAggregate = Literal["sum", "mean", "any", "all", "first", "last", "max", "min", "each"]
"""How several values of one unit are aggregated. With `each`, every value counts by itself."""

_MAX_COMMANDS: Final = 4
_LITERALS: Final = {"true": True, "false": False, "null": None}


@dataclass(frozen=True, slots=True)
class MetricChoice:
    """The option `--metric COLUMN[=VALUE][:GOAL][:AGGREGATE]`."""

    column: str
    goal: Goal | None = None
    aggregate: UnitAggregate | None = None
    value: str | None = None
    """The cell value that counts as yes. All other values count as no."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the option's value, such as `cost:decrease:sum` or `status=solved:increase`.

        The goal and the aggregate are taken from the end, in either order. Any other colon is part of the column's
        name.
        """
        goal = aggregate = None
        while True:
            rest, _, word = text.rpartition(":")
            if rest and goal is None and word in get_args(Goal):
                goal = cast("Goal", word)
            elif rest and aggregate is None and word in get_args(UnitAggregate):
                aggregate = cast("UnitAggregate", word)
            else:
                break
            text = rest
        column, _, value = text.partition("=")
        # Without text on both sides, a `=` is part of the column's name.
        return cls(column, goal, aggregate, value) if column and value else cls(text, goal, aggregate)

    @property
    def field(self) -> str:
        """The name of the outcome field that holds the metric's value."""
        return self.column if self.value is None else f"{self.column}={self.value}"

    def __str__(self) -> str:
        return ":".join(filter(None, (self.field, self.goal, self.aggregate)))


@dataclass(frozen=True, slots=True)
class ImportChoices:
    """The options that say what the data means."""

    columns: Mapping[ColumnRole, str] = field(default_factory=dict)
    rows_are_units: bool = False
    control: str | None = None
    metrics: tuple[MetricChoice, ...] = ()
    """The first metric is the primary metric."""
    attributes: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    where: tuple[tuple[str, str], ...] = ()
    """The (column, value) pairs of --where. Values of one column are alternatives. A `!` after the column negates."""
    before: tuple[tuple[str, str], ...] = ()
    """The (metric, column) pairs of --before. The column has each unit's value before the test."""
    dates: DateOrder | None = None
    source: str | None = None
    """A source file that maps the rows to events. It replaces all options about columns."""
    single_look: bool = False
    """Whether the test is over, and its end did not depend on its results."""

    def conditions(self) -> list[Condition]:
        """Return the conditions of --where, one for each column: `a=1` and `a=2` mean that `a` is 1 or 2."""
        values: dict[str, list[object]] = {}
        for column, text in self.where:
            values.setdefault(column, []).append(_LITERALS.get(text, text))
        return [
            # `a!=1` was split at the `=`, so its column ends in `!`.
            Condition.of(column.removesuffix("!"), {"not": listed} if column.endswith("!") else listed)
            for column, listed in values.items()
        ]

    def required_columns(self) -> list[str]:
        """Return the columns that a table must have."""
        named = [*self.columns.values(), *self.attributes, *(condition.field for condition in self.conditions())]
        return named + [metric.column for metric in self.metrics] + [column for _, column in self.before]

    def arguments(self) -> Iterator[str]:
        """Yield the options as they are typed."""
        options: list[tuple[str, str | None]] = [*self.columns.items(), ("control", self.control)]
        options += [("metric", str(metric)) for metric in self.metrics]
        options += [("attribute", title) for title in self.attributes]
        options += [("ignore", title) for title in self.ignored]
        options += [("where", f"{column}={value}") for column, value in self.where]
        options += [("before", f"{metric}={column}") for metric, column in self.before]
        for name, value in (*options, ("dates", self.dates), ("source", self.source)):
            if value is not None:
                yield from (f"--{name}", value)
        if self.rows_are_units:
            yield "--rows-are-units"
        if self.single_look:
            yield "--single-look"

    def with_answer(self, answer: ImportAnswer) -> Self:
        """Return the options with an answer added."""
        change = answer.change
        # Start from the user's --metric options, or without any from the metrics that were detected automatically.
        metrics = {metric.field: metric for metric in self.metrics or answer.assumed_metrics}
        for metric in change.metrics:
            # An answer may give only the goal or only the aggregate; the other setting is kept.
            previous = metrics.get(metric.field, metric)
            metrics[metric.field] = replace(
                metric, goal=metric.goal or previous.goal, aggregate=metric.aggregate or previous.aggregate
            )

        # With any --metric option, only the named columns become metrics. So the metrics that were detected
        # automatically then need a --metric option too.
        named_metrics = metrics.values() if change.metrics or self.metrics else ()
        non_metric_columns = {*change.ignored, *change.columns.values(), *(column for _, column in change.before)}
        remaining_metrics = tuple(metric for metric in named_metrics if metric.column not in non_metric_columns)
        return replace(
            self,
            columns={**self.columns, **change.columns},
            rows_are_units=self.rows_are_units or change.rows_are_units,
            control=change.control or self.control,
            metrics=remaining_metrics,
            attributes=self.attributes + change.attributes,
            ignored=self.ignored + change.ignored,
            where=self.where + change.where,
            before=self.before + change.before,
        )


class ImportAnswer(NamedTuple):
    """The options that one answer adds."""

    change: ImportChoices
    assumed_metrics: Sequence[MetricChoice] = ()

    def __str__(self) -> str:
        return shlex.join(self.change.arguments())


class ImportQuestion(NamedTuple):
    """A question for the user, which the data cannot answer."""

    text: str
    answers: Sequence[ImportAnswer]
    severity: Literal["unused", "open", "unfit"] = "open"
    """What the question blocks while it is unanswered.

    `unused` blocks the recommendation "Expand", `open` blocks any recommendation, and `unfit` blocks the import.
    """
    takes_several: bool = False
    """Whether the user may give several answers. The question's text then says how."""

    def __str__(self) -> str:
        if self.takes_several or not self.answers:
            return self.text
        return f"{self.text} Answer with {' or '.join(map(str, self.answers))}."


def choices_per_answer(choices: ImportChoices, questions: Sequence[ImportQuestion]) -> list[ImportChoices]:
    """Return one set of options for each possible answer to the first question. Later questions stay open."""
    answers = next((question.answers for question in questions if question.answers), ())
    return [choices.with_answer(answer) for answer in answers[:_MAX_COMMANDS]]


def combine_answers(answers: Sequence[ImportAnswer]) -> ImportAnswer:
    """Merge answers that each name a metric into one answer. The named metrics come before the assumed metrics."""
    named = tuple(metric for answer in answers for metric in answer.change.metrics)
    return ImportAnswer(ImportChoices(metrics=named), [*named, *answers[0].assumed_metrics])


def parse_before(text: str) -> tuple[str, str]:
    """Split `METRIC=COLUMN` into its two parts. Raises SettingsError if a part is missing."""
    metric, _, column = text.partition("=")
    if not metric or not column:
        raise SettingsError(f"--before {text} needs a metric and a column; write it as --before revenue=revenue_before")
    return metric, column


def parse_condition(text: str) -> tuple[str, str]:
    """Split `COLUMN=VALUE` into its two parts. Raises SettingsError if a part is missing."""
    column, _, value = text.partition("=")
    if not column or not value:
        raise SettingsError(f"--where {text} is not a condition; write COLUMN=VALUE")
    return column, value
