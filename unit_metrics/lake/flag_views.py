"""Names the views of each flag and their columns, and defines `metrics_<flag key>`, which has the flag's facts.

A view's name depends only on its flag key, so a new flag never renames another flag's view. DuckDB ignores case, but
flag keys do not, so only a key in lower case is used unchanged.
"""

# ruff: noqa: S608 - SQL is composed of names and texts that `quote_identifier` or `literal` escaped

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from contracts.flags import Contract
from sinks.formats.tables import FACTS
from sinks.sql_text import literal, quote_identifier

_RESERVED_COLUMNS: Final = frozenset(
    {*FACTS.names, "dt", "epoch"}
    | {"known_until", "answered", "fallback", "failed", "route_drift", "crossover", "variation_mismatch"}  # of units
)
"""The other columns of the views. A metric with such a name gets a prefix."""

_SUFFIX: Final = re.compile(r"_x[0-9a-f]{8}$")


def view_name(kind: str, flag_key: str) -> str:
    """Return the name of a flag's view: `units_checkout` of the flag `checkout`.

    A key with capital letters gets a hash suffix, as in `units_Checkout_x99e71f48`, because DuckDB ignores case. A key
    that already ends in such a suffix gets another suffix.
    """
    plain = flag_key == _fold_case(flag_key) and not _SUFFIX.search(flag_key)
    return f"{kind}_{flag_key if plain else _add_hash_suffix(flag_key)}"


def fact_views(flags: Mapping[str, Sequence[Contract]]) -> Iterator[str]:
    """Yield the statement that creates the view `metrics_…` of each flag, given all versions of its contract."""
    for flag_key, versions in sorted(flags.items()):
        in_facts = {metric.name: metric for contract in versions for metric in contract.fact_metrics}
        measured = {metric.name: metric for contract in versions for metric in contract.plain_metrics}
        columns = metric_columns(measured)
        values = "".join(f", metrics[{literal(name)}] AS {quote_identifier(columns[name])}" for name in in_facts)
        yield (
            f"CREATE VIEW {quote_identifier(view_name('metrics', flag_key))} WITH (defer_binding) AS "
            f"SELECT *{values} FROM facts WHERE flag_key = {literal(flag_key)}"
        )


def metric_columns(metrics: Collection[str], taken: Collection[str] = _RESERVED_COLUMNS) -> dict[str, str]:
    """Return the column of each metric of a flag: its own name, unless that is taken.

    A metric `clean` becomes `metric_clean`, so `metric_clean` becomes `metric_metric_clean`. Metrics that differ only
    in capital letters all get a suffix, so a query with the plain name fails instead of reading the wrong metric.
    """
    spellings = Counter(map(_fold_case, metrics))
    columns = {}
    for name in metrics:
        column = f"metric_{name}" if re.sub("^(metric_)+", "", _fold_case(name)) in taken else name
        columns[name] = column if spellings[_fold_case(name)] == 1 else _add_hash_suffix(column)
    return columns


def added_columns(names: Collection[str], taken: Collection[str], prefix: str) -> dict[str, str]:
    """Return a column for each name, beside the columns that are `taken`. A name gets the prefix until it is free.

    Of names that differ only in capital letters, the first keeps its name. A name that is free never gets a prefix.
    """
    used = {*map(_fold_case, taken)}
    columns: dict[str, str] = {}
    waiting = {name: name for name in names}
    while waiting:
        for name, column in waiting.items():
            if _fold_case(column) not in used:
                columns[name] = column
                used.add(_fold_case(column))
        waiting = {name: prefix + column for name, column in waiting.items() if name not in columns}
    return {name: columns[name] for name in names}


def _add_hash_suffix(name: str) -> str:
    return f"{name}_x{hashlib.sha256(name.encode()).hexdigest()[:8]}"


def _fold_case(name: str) -> str:
    """Return the name as DuckDB compares it: only ASCII letters are case-insensitive."""
    return "".join(char.lower() if char.isascii() else char for char in name)
