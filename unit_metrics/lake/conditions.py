"""Translates the `field` and `where` of metrics to SQL. `sinks.formats.arrays` has the equivalent for Arrow."""

from collections.abc import Callable, Iterable
from typing import Final

from contracts.flags import Metric
from contracts.metrics.conditions import BOOLEAN_WORDS, GUARDRAIL_CONDITION_FIELDS, Condition
from contracts.wire.markers import UNREADABLE_PREFIX
from contracts.wire.spellings import call_field, normalise_name
from sinks.sql_text import literal, quote_identifier

_MAX_EXACT_INT: Final = 2**53  # a double cannot represent every larger integer

Lookup = Callable[[str, str], str]
"""Takes a column and a key as SQL, and returns the SQL that looks the key up."""


def in_map(column: str, name: str) -> str:
    return f"{column}[{name}]"


def in_entries(column: str, name: str) -> str:
    """Return SQL that looks up a key in a list of key-value pairs, which `source.records` uses instead of maps."""
    return f"source.value_of({column}, {name})"


def number_sql(field: str, lookup: Lookup) -> str:
    """Return SQL that looks up a field among an event's values, in any accepted spelling."""
    number = lookup('"values"', literal(field))
    if not call_field(field):
        return number
    entries = 'map_entries("values")' if lookup is in_map else '"values"'
    is_spelling = f"lower(replace(replace(entry.key, '_', ''), '-', '')) = {literal(normalise_name(field))}"
    return f"coalesce({number}, list_sort(list_filter({entries}, lambda entry: {is_spelling}))[1].value)"


def field_sql(metric: Metric, lookup: Lookup) -> str:
    """Return `Metric.read` in SQL."""
    if metric.field is None:
        return "1::DOUBLE"
    number = number_sql(metric.field, lookup)
    if metric.default is not None:
        is_readable = f"{number_sql(UNREADABLE_PREFIX + metric.field, lookup)} IS NULL"
        number = f"coalesce({number}, if({is_readable}, '{metric.default!r}'::DOUBLE, NULL))"
    return f"if({number} >= 0, {number}, NULL)" if metric.reads_cost else number


def conditions_sql(metric: Metric, lookup: Lookup = in_map) -> str:
    """Return whether an event meets all conditions of a metric; NULL if that is unknown, because it lacks a field."""
    tests = []
    for condition in metric.where:
        if metric.reads == "guardrail" and condition.field in GUARDRAIL_CONDITION_FIELDS:
            tests.append(cell_matches_sql(quote_identifier(condition.field), condition))
            continue
        text = lookup("attributes", literal(condition.field))
        number = number_sql(condition.field, lookup)
        is_text = f"{number} IS NULL"
        if condition.quoted_numbers:
            is_text += f" OR {number} = {_as_number(text)}"
        is_listed = f"if({is_text}, {_is_text_listed(text, condition)}, {_is_number_listed(number, condition)})"
        tests.append(_apply_null_and_not(is_listed, condition))
    return " AND ".join(tests) or "true"


def cell_matches_sql(cell: str, condition: Condition) -> str:
    """Return whether a cell of any type meets a condition; NULL if it is empty, and the condition needs a value."""
    text = f"{cell}::VARCHAR"
    is_listed = _is_text_listed(text, condition)
    if condition.quoted_numbers:
        is_listed += f" OR (typeof({cell}) <> 'VARCHAR' AND {_equals_any_number(text, condition.quoted_numbers)})"
    return _apply_null_and_not(f"({is_listed})", condition)


def _apply_null_and_not(is_listed: str, condition: Condition) -> str:
    """Apply a condition's `null` and `not` to the SQL test `is_listed`, which is NULL for a missing value."""
    if condition.needs_field:
        return is_listed
    return f"(coalesce({is_listed}, {condition.has_null}) <> {condition.is_negated})"


def _is_text_listed(text: str, condition: Condition) -> str:
    is_listed = f"nullif({text}, '') IN ({', '.join(map(literal, condition.texts or ['']))})"
    if condition.numbers:
        is_listed += f" OR {_equals_any_number(text, condition.numbers)}"
    return is_listed


def _is_number_listed(number: str, condition: Condition) -> str:
    listed = [f"'{value!r}'::DOUBLE" for value in (*condition.numbers, *condition.quoted_numbers)]
    return f"{number} IN ({', '.join(listed)})" if listed else "false"


def _equals_any_number(text: str, numbers: Iterable[float]) -> str:
    """Return whether a text is one of these numbers."""
    tests = []
    for number in numbers:
        if isinstance(number, int) and abs(number) >= _MAX_EXACT_INT:
            tests.append(f"{text} = '{number}'")
        else:
            tests.append(f"{_as_number(text)} = '{number!r}'::DOUBLE")
    return f"({' OR '.join(tests)}) IS TRUE"


def _as_number(text: str) -> str:
    words = ", ".join(f"'{word}': {number:g}" for word, number in BOOLEAN_WORDS.items())
    return f"coalesce(TRY_CAST({text} AS DOUBLE), MAP {{{words}}}[lower(trim({text}))])"
