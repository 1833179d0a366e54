"""Finds the role of each column of a table: from the user's options, or else from its name and values."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from contracts.errors import UnreadableTable
from contracts.events import Outcome
from contracts.flag_files.fields import Goal
from contracts.metrics.conditions import Condition
from contracts.wire.column_names import leaf_name, snake_case
from operations.importing import names
from operations.importing.choices import ColumnRole, ImportAnswer, ImportChoices, ImportQuestion, MetricChoice
from sinks.sql_text import literal
from unit_metrics.files.cells import ID, NUMBER, TIME, CellType, time_in_order
from unit_metrics.files.sheets import DataSheet, ParsedColumn, SheetColumn
from unit_metrics.files.text import cite
from unit_metrics.lake.conditions import cell_matches_sql

MAX_VARIATIONS: Final = 20

_ZERO_FRACTION: Final = re.compile(r"[.,]0+$")
_SAMPLE_ROWS: Final = 1_000
_FILE_NAME: Final = r"regexp_replace(parse_filename(file), '\.\w+(\.gz|\.zst)?$', '')"


class NumericColumn(NamedTuple):
    """A column that metrics can read."""

    parsed: ParsedColumn
    goal: Goal | None = None
    """The metric goal that the column's values imply. For example, `PASS` and `FAIL` imply `increase`."""


@dataclass(frozen=True, slots=True)
class TableLayout:
    """A table, and the meaning of its columns."""

    sheet: DataSheet
    roles: Mapping[ColumnRole, ParsedColumn]
    numbers: Mapping[str, NumericColumn]
    """The numeric columns, by their field name in outcomes."""
    ignored: Collection[SheetColumn]
    """The columns that the user has told the import to ignore, and those in which --where leaves only one value."""
    questions: Sequence[ImportQuestion]
    histories: Mapping[str, ParsedColumn]
    """The columns of --before, by the name of their metric."""

    def value(self, role: ColumnRole, otherwise: str = "NULL") -> str:
        """Return the SQL for the value of a role's column, or `otherwise` if the table has no such column."""
        return self.roles[role].value if role in self.roles else otherwise

    @property
    def variation(self) -> str:
        """The SQL for a row's variation, in the table's spelling. Without a variation column, it is the file's name."""
        return self.value("variation", _FILE_NAME)

    @property
    def other_columns(self) -> list[SheetColumn]:
        """The columns that have no role, and are not ignored."""
        taken = {*self.ignored, *(parsed.column for parsed in self.roles.values())}
        return [column for column in self.sheet.columns if column not in taken]

    def variation_counts(self, limit: int) -> Counter[str]:
        """Count rows by variation name, up to `limit` names. Skips rows without a unit or a time, such as totals."""
        cells = [parsed.column.cell for role, parsed in self.roles.items() if role in {"unit", "time"}]
        is_complete = " AND ".join(f"{cell} IS NOT NULL" for cell in ("name", *cells))
        clauses = f"WHERE {is_complete} GROUP BY name ORDER BY count(*) DESC, name LIMIT {limit}"
        return Counter(dict(self.sheet.select(f"{self.variation} AS name, count(*)", clauses)))


def find_layout(
    sheet: DataSheet, choices: ImportChoices, fields: Collection[str], variations: Collection[str]
) -> TableLayout:
    """Find which columns are the unit, variation, time, model and failure, and which are numbers for metrics.

    The user's options come first. Other roles are inferred from names and values, and an uncertain choice becomes a
    question. If a flag file exists, `fields` are its metrics' fields, and `variations` its variations.
    """
    sheet = filter_rows(sheet, choices.conditions())
    ignored = {column for column in sheet.columns if snake_case(column.title) in map(snake_case, choices.ignored)}
    constant = _constant_columns(sheet, choices.conditions())
    histories = {metric: read_number(sheet, title) for metric, title in choices.before}
    ignored.update(parsed.column for parsed in histories.values())
    reserved = ignored | {sheet.column(metric.column) for metric in choices.metrics}
    columns = {role: sheet.column(title) for role, title in choices.columns.items()}

    def available_for(role: ColumnRole) -> list[SheetColumn]:
        """Return the columns that may still get this role. Only the model and the variation may share a column.

        A constant column comes last: with `--where account=acme`, the unit is `user_id`.
        """
        taken = [column for taken_role, column in columns.items() if {role, taken_role} != {"model", "variation"}]
        free = [column for column in sheet.columns if column not in reserved and column not in taken]
        varying = [column for column in free if column not in constant]
        named = _columns_matching(free, names.CERTAIN_ROLES[role])
        return varying + named if constant.issuperset(named) else varying

    questions = []
    for role in names.CERTAIN_ROLES:
        if role in columns or (role == "unit" and choices.rows_are_units):
            continue
        if role == "variation":
            candidates, is_certain = _variation_columns(sheet, available_for(role), choices.control, variations)
            if candidates and not is_certain:
                answers = [ImportAnswer(ImportChoices({role: column.title})) for column in candidates]
                questions.append(
                    ImportQuestion(f"Is {cite(candidates[0].title)} the variation that was assigned?", answers)
                )
        else:
            candidates = [*_role_columns(sheet, available_for(role), role)]
        if role == "time":
            questions += _time_question(candidates)
        if candidates:
            columns[role] = sheet.column(candidates[0].title)

    roles = {role: _read_role(sheet, column, role, choices) for role, column in columns.items()}
    metric_names = {*map(snake_case, (*fields, *(metric.column for metric in choices.metrics)))}
    ignored.update(column for column in constant if snake_case(column.title) not in metric_names)
    others = [column for column in sheet.columns if column not in ignored and column not in columns.values()]
    numbers = dict(_numeric_columns(sheet, others, choices.metrics, fields))
    return TableLayout(sheet, roles, numbers, ignored, questions, histories)


def read_number(sheet: DataSheet, title: str) -> ParsedColumn:
    """Read a column of numbers, or of words such as `PASS` and `FAIL`. Any other value is an error."""
    column = sheet.column(title)
    words = None if _mostly_fits(sheet, column, NUMBER) else _read_words(sheet, column)
    return sheet.read(title, words.parsed.meaning if words else NUMBER)


def frequent_values(sheet: DataSheet, column: SheetColumn, limit: int) -> list[str]:
    """Return up to `limit` distinct values of a column as text, the most frequent first."""
    clauses = f"WHERE value IS NOT NULL GROUP BY value ORDER BY count(*) DESC, value LIMIT {limit}"
    return [value for (value,) in sheet.select(f"{column.text} AS value", clauses)]


def _time_question(candidates: Sequence[SheetColumn]) -> Iterator[ImportQuestion]:
    """Ask which of several time columns to use.

    Do not ask if the first candidate is the only column with an unambiguous name, such as `timestamp`.
    """
    distinct = [*dict.fromkeys(candidates)]
    unambiguous = _columns_matching(distinct, names.CERTAIN_ROLES["time"][:1])
    if len(distinct) > 1 and unambiguous != distinct[:1]:
        answers = [ImportAnswer(ImportChoices({"time": column.title})) for column in distinct]
        yield ImportQuestion("Which column has the event time?", answers)


def filter_rows(sheet: DataSheet, conditions: Sequence[Condition]) -> DataSheet:
    """Return the table with only the rows that meet all conditions."""
    if not conditions:
        return sheet
    is_wanted = " AND ".join(f"({_condition_sql(sheet, condition)})" for condition in conditions)
    return replace(sheet, rows=f"(FROM {sheet.rows} WHERE {is_wanted})")


def _constant_columns(sheet: DataSheet, conditions: Sequence[Condition]) -> set[SheetColumn]:
    """Return the columns in which their conditions have left only one value, in any spelling, and empty cells."""
    columns = set()
    for condition in conditions:
        column = sheet.column(condition.field)
        value = f"lower({_read_text(column).value})"
        if len(sheet.select(f"DISTINCT {value}", f"WHERE {value} <> '' LIMIT 2")) <= 1:
            columns.add(column)
    return columns


def check_filter(sheets: Sequence[DataSheet], conditions: Sequence[Condition]) -> None:
    """Raise UnreadableTable if no row of any table meets the conditions. The error shows their columns' values."""
    if not (sheets and conditions) or any(filter_rows(sheet, conditions).select("1", "LIMIT 1") for sheet in sheets):
        return
    sheet = sheets[0]
    contents = []
    for column in dict.fromkeys(sheet.column(condition.field) for condition in conditions):
        examples = ", ".join(map(cite, frequent_values(sheet, column, limit=5)))
        contents.append(f"{cite(column.title)} has {examples or 'no values'}")
    raise UnreadableTable(f"no row of {sheet.name} meets --where: {'; '.join(contents)}; change --where")


def _condition_sql(sheet: DataSheet, condition: Condition) -> str:
    column = sheet.column(condition.field)
    texts = tuple(spelling for text in condition.texts for spelling in _spellings(sheet, column, text))
    return cell_matches_sql(column.text, replace(condition, texts=texts))


def _spellings(sheet: DataSheet, column: SheetColumn, typed: str) -> list[str]:
    """Return a typed value, and the column's other spellings of that number: `0` also means `0.0`, `0,00` and `False`.

    If the column has the typed text itself, only a fraction of zeros may differ. So the versions 1.1 and 1.10 stay
    apart, and so do the IDs 7 and 007.
    """

    def as_number(text: str) -> str:
        number = f"TRY_CAST(replace({text}, ',', '.') AS DECIMAL(38, 15))"
        return f"CASE lower({text}) WHEN 'true' THEN 1 WHEN 'false' THEN 0 ELSE {number} END"

    is_equal = f"{as_number('spelling')} = {as_number(literal(typed))}"
    is_grouped = "regexp_full_match(spelling, '-?[1-9][0-9]{0,2},[0-9]{3}')"  # 1,000 is not 1
    distinct = replace(sheet, rows=f"(FROM {sheet.rows} SELECT DISTINCT {column.text} AS spelling)")
    spellings = [text for (text,) in distinct.select("spelling", f"WHERE {is_equal} AND NOT {is_grouped}")]
    if typed in spellings:
        return [text for text in spellings if _ZERO_FRACTION.sub("", text) == _ZERO_FRACTION.sub("", typed)]
    return [typed, *spellings]


def _columns_matching(columns: Iterable[SheetColumn], patterns: Iterable[str]) -> list[SheetColumn]:
    """Return the columns whose name matches a pattern, in the order of the patterns."""
    return [column for pattern in patterns for column in columns if re.fullmatch(pattern, leaf_name(column.title))]


def _role_columns(sheet: DataSheet, columns: Sequence[SheetColumn], role: ColumnRole) -> Iterator[SheetColumn]:
    """Yield the columns whose name and values both fit a role."""
    for column in _columns_matching(columns, names.CERTAIN_ROLES[role]):
        name = leaf_name(column.title)
        if role == "time" and name.endswith(("time", "day", "hour", "week")):
            # Numbers in such a column may be durations or weekdays. An `hour` or `week` must hold timestamps.
            is_period = name.endswith(("hour", "week"))
            is_fit = _mostly_fits(sheet, column, TIME) or not (is_period or _mostly_fits(sheet, column, NUMBER))
        elif role == "failed":  # a column `error` with fractions is a measurement, not a failure
            is_fraction = rf"regexp_full_match({column.text}, '-?\d*\.\d*[1-9]\d*')"
            is_fit = not _holds_for_most(sheet, column, is_fraction)
        else:
            is_fit = True
        if is_fit:
            yield column

    if role == "failed":
        yield from _status_columns(sheet, columns)


def _status_columns(sheet: DataSheet, columns: Sequence[SheetColumn]) -> Iterator[SheetColumn]:
    """Yield the columns such as `status` whose values all say whether a call failed, like `ok`, `timeout` or 500.

    A column with only 0 and 1 is left out, since either value could mean a failure.
    """
    for column in _columns_matching(columns, [names.STATUS.pattern]):
        is_known = f"regexp_full_match(lower({_read_text(column).value}), '{names.NO_FAILURE}|{names.FAILURE}')"
        [(is_status,)] = sheet.select(f"bool_and({is_known}) AND bool_or(lower({column.text}) NOT IN ('0', '1'))")
        if is_status:
            yield column


def _variation_columns(
    sheet: DataSheet, columns: Sequence[SheetColumn], control: str | None, variations: Collection[str]
) -> tuple[list[SheetColumn], bool]:
    """Return the columns that may be the variation, the most likely first, and whether the first is certain.

    A single column with a name such as `variant` is certain. Otherwise the columns that have the name of control, or of
    a known variation, among their values are preferred.
    """
    clearly_named = _columns_matching(columns, names.CERTAIN_ROLES["variation"])
    if len(clearly_named) == 1:
        return clearly_named, True

    candidates = clearly_named or _columns_matching(columns, names.MAYBE_VARIATION)
    known_names = {*map(snake_case, filter(None, (control, "control", *variations)))}
    with_control = []
    for column in clearly_named or columns:
        values = frequent_values(sheet, column, MAX_VARIATIONS + 1)
        has_known_name = not known_names.isdisjoint(map(snake_case, values))
        # Names such as `baseline` or `off` count only in the one column whose title suggests a variation.
        has_likely_control = candidates == [column] and bool(names.control_of(values))
        has_control = has_known_name or has_likely_control
        if len(values) <= MAX_VARIATIONS and has_control:
            with_control.append(column)

    likely = with_control or candidates
    # Several columns leave no doubt if they split the rows alike, as `variant_id` and `variant_name` do.
    are_all_equivalent = all(_are_equivalent(sheet, likely[0], other) for other in likely[1:])
    # A vague title alone, such as `group`, is not enough unless a flag file lists the variations.
    has_evidence = bool(with_control or clearly_named or variations)
    return likely, are_all_equivalent and has_evidence


def _are_equivalent(sheet: DataSheet, column: SheetColumn, other: SheetColumn) -> bool:
    """Return whether two columns divide the rows into the same groups, as an ID and a name do."""
    # The values correspond one to one if there are no more distinct pairs than distinct values in either column.
    [(values, other_values, pairs)] = sheet.select(
        f"count(DISTINCT ({column.text})), count(DISTINCT ({other.text})), "
        f"count(DISTINCT ({column.text}, {other.text}))"
    )
    return bool(values == other_values == pairs)


def _read_role(sheet: DataSheet, column: SheetColumn, role: ColumnRole, choices: ImportChoices) -> ParsedColumn:
    """Parse a column as its role needs: a unit as an ID, a time as a timestamp, and anything else as text."""
    if role == "unit":
        return sheet.interpret(column, ID)
    if role != "time":
        return _read_text(column)
    try:
        return sheet.interpret(column, time_in_order(choices.dates))
    except UnreadableTable as error:
        if "day first or month first" not in str(error):
            raise
        # Replace the error's advice by this command's option.
        problem, _, _ = str(error).rpartition("; ")
        raise UnreadableTable(f"{problem}; add --dates day-first or --dates month-first") from None


def _read_text(column: SheetColumn) -> ParsedColumn:
    """Read a column as text. 1.0 becomes 1, and a word such as `none` is kept instead of becoming null."""
    [as_id] = ID.notations(column.text, "VARCHAR").values()
    return ParsedColumn(column, ID, f"coalesce({as_id}, {column.text})", misfits=0)


def _numeric_columns(
    sheet: DataSheet, columns: Sequence[SheetColumn], metrics: Sequence[MetricChoice], fields: Collection[str]
) -> Iterator[tuple[str, NumericColumn]]:
    """Yield the name and the parsed column of everything that a metric could read.

    These are the columns of numbers, the columns of yes/no words, and a column of 0 and 1 for each `--metric
    COLUMN=VALUE`. A column that looks like an ID is skipped, unless a metric or `fields` names it.
    """
    wanted = {snake_case(name) for name in (*fields, *(metric.column for metric in metrics if metric.value is None))}
    for column in columns:
        name = snake_case(column.title)
        is_standard_field_or_id = name in Outcome.model_fields or names.IDENTIFIER.fullmatch(name)
        if is_standard_field_or_id and name not in wanted:
            continue
        is_number = _mostly_fits(sheet, column, NUMBER)
        if not is_number and (words := _read_words(sheet, column)):
            yield column.title, words
        elif is_number or name in wanted:
            try:
                yield column.title, NumericColumn(sheet.interpret(sheet.column(column.title), NUMBER))
            except UnreadableTable:
                may_be_metric = name in wanted or not wanted  # without named metrics, any column may become a metric
                if may_be_metric:
                    raise

    for metric in metrics:
        if metric.value is not None:
            yield metric.field, _indicator_column(sheet, metric.column, metric.value)


def _indicator_column(sheet: DataSheet, title: str, value: str) -> NumericColumn:
    """Return a column that is 1 where a cell has this value, and 0 for other values. Raises an error if none has it."""
    column = sheet.column(title)
    spellings = ", ".join(f"lower({literal(spelling)})" for spelling in _spellings(sheet, column, value))
    is_yes = f"lower({column.text}) IN ({spellings})"
    if not sheet.select("1", f"WHERE {is_yes} LIMIT 1"):
        examples = ", ".join(map(cite, frequent_values(sheet, column, limit=5)))
        raise UnreadableTable(f"no row has {cite(value)} in {cite(column.title)}; it has {examples}")
    return NumericColumn(ParsedColumn(column, NUMBER, f"({is_yes})::DOUBLE", misfits=0))


def _read_words(sheet: DataSheet, column: SheetColumn) -> NumericColumn | None:
    """Read a column whose two most frequent words stand for yes and no. Any other word is an invalid value."""
    if column.sql_type != "VARCHAR":
        return None
    word = f"replace(lower({column.cell}), ' ', '_')"
    frequent = sheet.select(f"{word} AS word", "WHERE word IS NOT NULL GROUP BY word ORDER BY count(*) DESC LIMIT 2")
    pair = names.yes_and_no([text for (text,) in frequent])
    if pair is None:
        return None
    yes, no, goal = pair
    value = f"CASE {word} WHEN '{yes}' THEN 1.0 WHEN '{no}' THEN 0.0 END::DOUBLE"
    meaning = CellType(f"{yes} or {no}", "one of these", lambda _cell, _type: {"words": value})
    return NumericColumn(sheet.interpret(column, meaning), goal)


def _mostly_fits(sheet: DataSheet, column: SheetColumn, meaning: CellType) -> bool:
    """Return whether most of a column's values can be parsed as this type."""
    notations = sheet.notations(column, meaning)
    return bool(notations) and _holds_for_most(sheet, column, f"coalesce({', '.join(notations.values())}) IS NOT NULL")


def _holds_for_most(sheet: DataSheet, column: SheetColumn, condition: str) -> bool:
    """Return whether an SQL condition holds for over half of the first 1,000 rows that have a value in the column."""
    sample = replace(sheet, rows=f"(FROM {sheet.rows} WHERE {column.cell} IS NOT NULL LIMIT {_SAMPLE_ROWS})")
    [(is_true,)] = sample.select(f"2 * count_if({condition}) > count(*)")
    return bool(is_true)
