"""The `where` of metrics in SQL. `sinks.formats.arrays.meet` is the same in Arrow."""

from collections.abc import Callable

from contracts.conditions import OF_GUARDRAILS, Condition
from contracts.flags import Metric
from sinks.query.sql_text import literal, quoted

Lookup = Callable[[str, str], str]
"""Returns the entry of a column with a name, both given as SQL."""


def in_map(column: str, name: str) -> str:
    return f"{column}[{name}]"


def in_entries(column: str, name: str) -> str:
    """Look a name up in a list of entries, as the view `source.records` has them."""
    return f"source.value_of({column}, {name})"


def meets(metric: Metric, lookup: Lookup = in_map) -> str:
    """Return whether an event meets all conditions of a metric; NULL if that is unknown, because it lacks a field."""
    tests = []
    for condition in metric.where:
        if metric.reads == "guardrail" and condition.field in OF_GUARDRAILS:
            tests.append(is_among(quoted(condition.field), condition))
            continue
        text = lookup("attributes", literal(condition.field))
        number = lookup('"values"', literal(condition.field))
        tests.append(f"coalesce({_is_number_among(number, condition)}, {_is_text_among(text, condition)})")
    return " AND ".join(tests) or "true"


def is_among(cell: str, condition: Condition) -> str:
    """Return whether a cell of any type has one of a condition's values; NULL if it is empty."""
    number = f"coalesce(TRY_CAST({cell} AS DOUBLE), TRY_CAST({cell} AS BOOLEAN)::DOUBLE)"
    return f"({_is_text_among(f'{cell}::VARCHAR', condition)} OR ({_is_number_among(number, condition)}) IS TRUE)"


def _is_text_among(text: str, condition: Condition) -> str:
    return f"{text} IN ({', '.join(map(literal, condition.texts))})"


def _is_number_among(number: str, condition: Condition) -> str:
    listed = [f"'{value!r}'::DOUBLE" for value in condition.numbers] or ["'NaN'::DOUBLE"]  # which no event has
    return f"{number} IN ({', '.join(listed)})"
