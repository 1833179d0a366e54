"""Plans the import of tables with one set of options: their flag file, their events, and the open questions."""
# ruff: noqa: S608 - SQL is composed of our own names

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from contracts.errors import UnreadableTable
from contracts.flags import Contract
from contracts.wire.column_names import leaf_name
from operations.importing import names
from operations.importing.choices import ImportAnswer, ImportChoices, ImportQuestion, MetricChoice
from operations.importing.columns import TableLayout, check_filter, find_layout, frequent_values
from operations.importing.differences import ColumnDifferences
from operations.importing.shape import TableShape
from operations.importing.starter import FieldProfile, FlagProfile, StarterFile, generate_starter
from operations.importing.tables import IMPORTED_OUTCOME, TableImport
from operations.importing.variations import (
    count_variations,
    match_variations,
    no_variation_error,
    respell,
    variation_sql,
)
from operations.importing.visits import VisitQuery
from unit_metrics.files.sheets import DataSheet, SheetColumn
from unit_metrics.files.text import cite

if TYPE_CHECKING:
    from contracts.flag_files.fields import Goal

_MAX_UNUSED_QUESTIONS: Final = 2  # more unused columns than this share one question
_MAX_CATEGORIES: Final = 5  # a text column with more distinct values is not offered as a metric
_KEY_ROLES: Final = ("unit", "variation", "time")
_NAMES_A_VARIATION: Final = re.compile(
    "|".join([*names.CERTAIN_ROLES["variation"], *names.MAYBE_VARIATION, names.EXPERIMENT.pattern])
)


@dataclass(slots=True)
class ImportPlan:
    """What an import would write. An open question with the severity `unfit` blocks the whole import."""

    tables: list[TableImport] = field(default_factory=list)
    starters: list[StarterFile] = field(default_factory=list)
    questions: list[ImportQuestion] = field(default_factory=list)


def interpret_tables(sheets: Sequence[DataSheet], contract: Contract, choices: ImportChoices) -> list[TableImport]:
    """Find the layout of each table, and match its variations to those of an existing flag file."""
    fields = [metric.field or metric.name for metric in contract.outcome_metrics]
    layouts = [find_layout(sheet, choices, fields, contract.variations) for sheet in sheets]
    return [TableImport(layout, contract, match_variations(layout, contract), choices.attributes) for layout in layouts]


def plan_for_flag(sheets: Sequence[DataSheet], contract: Contract, choices: ImportChoices) -> ImportPlan:
    """Plan the import of tables into a flag that has a file."""
    check_filter(sheets, choices.conditions())
    tables = interpret_tables(sheets, contract, choices)
    for table in tables:
        if table.has_exposures and not table.variations:
            known = ", ".join(contract.variations)
            raise UnreadableTable(
                f"{table.layout.sheet.name} has none of the variations of the flag {contract.flag_key} ({known}); "
                "check --variation, or name a new flag with --flag"
            )
    questions = [question for table in tables for question in table.layout.questions]
    for table in tables:
        if table.has_exposures:
            shape = TableShape(table.layout, table.variation, choices)
            questions += shape.questions()
            questions += _unused_column_questions(table, shape, metrics=None)
    return ImportPlan(tables, [], _prioritize(questions))


def plan_new_flag(sheets: Sequence[DataSheet], flag_key: str, file: Path, choices: ImportChoices) -> ImportPlan:
    """Plan the import of tables into a new flag, whose file is generated from the data.

    If a table is not one test of independent units, the plan has only that question.
    """
    check_filter(sheets, choices.conditions())
    layouts = [find_layout(sheet, choices, fields=(), variations=()) for sheet in sheets]
    profile = FlagProfile(count_variations(layouts))
    if not profile.variations:
        titles = ", ".join(cite(parsed.column.title) for role, parsed in layouts[0].roles.items() if role in _KEY_ROLES)
        raise UnreadableTable(f"no row of {sheets[0].name} has values in all of {titles}; name other columns")
    # Without a variation column, each file is one variation, so a single file has nothing to compare.
    if len(profile.variations) == 1 and "variation" not in layouts[0].roles:
        raise no_variation_error(layouts[0])

    shapes = []
    for layout in layouts:
        spellings = respell(layout, profile.variations)
        shapes.append(TableShape(layout, variation_sql(layout.variation, spellings), choices))
    questions = [question for layout in layouts for question in layout.questions]
    for shape in shapes:
        questions += shape.questions()
        _add_to_profile(profile, shape)
    if any(question.severity == "unfit" for question in questions):
        return ImportPlan(questions=_prioritize(questions))

    starter = generate_starter(flag_key, profile, choices, file)
    questions += starter.questions
    tables = []
    for shape in shapes:
        variations = match_variations(shape.layout, starter.contract)
        tables.append(TableImport(shape.layout, starter.contract, variations, choices.attributes))
        questions += _unused_column_questions(tables[-1], shape, starter.metrics)
    return ImportPlan(tables, [starter], _prioritize(questions))


def _prioritize(questions: Sequence[ImportQuestion]) -> list[ImportQuestion]:
    """Return the distinct questions, the most severe first. If a question blocks the import, return it alone."""
    unfit = [question for question in questions if question.severity == "unfit"]
    if unfit:
        return unfit[:1]

    distinct = {question.text: question for question in questions}
    return sorted(distinct.values(), key=lambda question: question.severity == "unused")


def _add_to_profile(profile: FlagProfile, shape: TableShape) -> None:
    """Add a table to a flag's profile: whether each number is binary, repeats or varies per unit, and the time span."""
    layout = shape.layout
    rows = shape.rows
    has_repeated_units = "unit" in layout.roles and bool(rows.select("1", "GROUP BY unit HAVING count(*) > 1 LIMIT 1"))
    differences = ColumnDifferences(rows)
    for name, number in layout.numbers.items():
        value = number.parsed.value
        difference = partial(differences.in_number, value) if shape.variation_count > 1 else None
        field_profile = profile.fields.setdefault(
            (IMPORTED_OUTCOME, name), FieldProfile(goal=number.goal, difference=difference)
        )
        field_profile.is_binary &= not rows.select("1", f"WHERE {value} NOT IN (0, 1) LIMIT 1")
        visits = f"SELECT unit, variation, {value} AS answer FROM {rows.rows}"
        field_profile.visits.append(VisitQuery(rows.connection, visits))
        if has_repeated_units:
            field_profile.repeats |= bool(rows.select("1", f"GROUP BY unit HAVING count({value}) > 1 LIMIT 1"))
            field_profile.varies |= bool(rows.select("1", f"GROUP BY unit HAVING min({value}) <> max({value}) LIMIT 1"))

    if has_repeated_units and "time" in layout.roles:
        time = f"epoch_us({layout.value('time')})"
        spans = f"(SELECT max({time}) - min({time}) AS span FROM {rows.rows} GROUP BY unit)"
        [(span,)] = replace(rows, rows=spans).select("max(span)")
        profile.span = max(profile.span, span or 0)


def _unused_column_questions(
    table: TableImport, shape: TableShape, metrics: Sequence[MetricChoice] | None
) -> Iterator[ImportQuestion]:
    """Yield a question for each unused column that differs between the variations; from three on, one for all.

    `metrics` are the metrics of a generated flag file, or None if the user wrote the flag file.
    """
    if shape.variation_count <= 1:
        return
    numbers = {number.parsed.column: number.parsed.value for number in table.layout.numbers.values()}
    differences = ColumnDifferences(shape.rows)
    questions = {}
    for column in table.unused_columns:
        # A second name for the variation differs between the variations by definition.
        if _NAMES_A_VARIATION.fullmatch(leaf_name(column.title)) and shape.is_variation_alias(column):
            continue
        difference = differences.in_number(numbers[column]) if column in numbers else differences.in_text(column)
        if difference is None:
            continue
        text = f"The column {cite(column.title)} is not used, but differs between the variations: {difference}."
        answers = [ImportAnswer(ImportChoices(ignored=(column.title,)))]
        if later := names.measured_before(column.title, table.metric_columns):
            answers.insert(0, ImportAnswer(ImportChoices(before=((later, column.title),))))
        if metrics is None:
            text += f" To use it, add a metric to {table.contract.file}."
        else:
            uses = _possible_metrics(table.layout, column, is_number=column in numbers)
            answers += [ImportAnswer(ImportChoices(metrics=(metric,)), metrics) for metric in uses]
        questions[column.title] = ImportQuestion(text, answers, "unused")

    if len(questions) <= _MAX_UNUSED_QUESTIONS:
        yield from questions.values()
        return
    titles = ", ".join(map(cite, questions))
    text = f"The columns {titles} are not used, but differ between the variations."
    answers = [ImportAnswer(ImportChoices(ignored=tuple(questions)))]
    if metrics is None:
        text += f" To use such a column, add a metric to {table.contract.file}."
    elif outcomes := tuple(MetricChoice(column.title) for column in numbers if column.title in questions):
        answers.append(ImportAnswer(ImportChoices(metrics=outcomes), metrics))
    yield ImportQuestion(text, answers, "unused")


def _possible_metrics(layout: TableLayout, column: SheetColumn, *, is_number: bool) -> list[MetricChoice]:
    """Return the metrics that a column could be: a number, or the share of its most frequent word."""
    goals: Sequence[Goal] = ("decrease", "increase")
    if is_number:
        return [MetricChoice(column.title, goal) for goal in goals]
    values = frequent_values(layout.sheet, column, _MAX_CATEGORIES + 1)
    if not 1 < len(values) <= _MAX_CATEGORIES:
        return []
    return [MetricChoice(column.title, goal, value=values[0]) for goal in reversed(goals)]
