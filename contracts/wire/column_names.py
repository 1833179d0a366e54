"""Reads the titles of an imported table's columns, and finds the columns that hold a field of a call outcome."""

import re
from collections.abc import Collection
from typing import Final

CALL_COLUMNS: Final = {
    "estimatedCost": "((total_|estimated_)?cost|(response|call|request|llm)_(cost|spend))(_(in_)?(usd|eur))?",
    "latencyMs": "((total|response|call|request|llm)_)?(latency|response_time)_(in_)?ms",
    "inputTokens": "(input|prompt)_tokens|tokens_in",
    "cachedInputTokens": "cached(_input|_prompt)?_tokens",
    "outputTokens": "(output|completion)_tokens|tokens_out",
}
"""Patterns for the columns that hold a field of a call outcome. A name with another unit, such as cents, is none.
Nor is a plain `spend`, which may be a customer's."""


def snake_case(title: str) -> str:
    """Return a title in snake case: `Latency (ms)` and `latencyMs` both give `latency_ms`."""
    words = re.sub("(?<=[a-z])(?=[A-Z])", "_", title).lower()
    return re.sub(r"[\W_]+", "_", words).strip("_")


def leaf_name(title: str) -> str:
    """Return the name of a column in snake case. For a nested field, return only the last part of its path."""
    return snake_case(title.rpartition(".")[2] if re.fullmatch(r"\w+(\.[^\W\d]\w+)+", title) else title)


def call_columns(titles: Collection[str]) -> dict[str, str]:
    """Return the column of each call field, such as `cost_usd` for `estimatedCost`, if exactly one column matches."""
    matches = {
        field: [title for title in titles if re.fullmatch(pattern, leaf_name(title))]
        for field, pattern in CALL_COLUMNS.items()
    }
    return {field: columns[0] for field, columns in matches.items() if len(columns) == 1}
