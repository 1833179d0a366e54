"""Finds the variations among the names that a table has, in whatever spelling."""

import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from contracts.errors import UnreadableTable
from contracts.flags import Contract, serving
from contracts.limits import MESSAGE_LENGTH
from contracts.text import shortened
from operations.importing.columns import TableLayout
from sinks.sql_text import literal

MOST_NAMES: Final = 1_000

_STRAY_SHARE: Final = 0.01
_STRAY_ROWS: Final = 10


def count_variations(layouts: Iterable[TableLayout]) -> Counter[str]:
    """Count the rows of each variation, under its most frequent spelling.

    A name of a few stray rows is none: those rows are skipped, and count as missing.
    """
    rows = sum((layout.variation_counts(MOST_NAMES) for layout in layouts), Counter[str]())
    spellings: dict[str, str] = {}
    merged = Counter[str]()
    for name, count in rows.most_common():
        merged[spellings.setdefault(_folded(name), name)] += count
    fewest = min(_STRAY_SHARE * merged.total(), _STRAY_ROWS)
    kept = Counter({name: count for name, count in merged.items() if count >= fewest})
    return kept if len(kept) > 1 else merged


def match_variations(layout: TableLayout, contract: Contract) -> dict[str, str]:
    """Return the flag's variations by the names in a table, which may also be what a variation serves."""
    routes = contract.variations
    variations = {}
    for name in layout.variation_counts(MOST_NAMES):
        respelt = [key for key in routes if _folded(key) == _folded(name)]
        by_model = [key for key, route in routes.items() if route.model_pattern and route.accepts_model(name)]
        matches = [name] if name in routes else serving(contract, name) or respelt or by_model
        if len(matches) == 1:
            variations[name] = matches[0]
    return variations


def respell(layout: TableLayout, variations: Iterable[str]) -> dict[str, str]:
    """Return these variations by the names in a table."""
    known = {_folded(name): name for name in variations}
    return {name: known[_folded(name)] for name in layout.variation_counts(MOST_NAMES) if _folded(name) in known}


def lookup(name: str, variations: Mapping[str, str]) -> str:
    """Return the variation of a name in SQL, or NULL."""
    cases = [f"WHEN {literal(key)} THEN {literal(value)}" for key, value in variations.items()]
    return f"CASE {name} {' '.join(cases)} END" if cases else "NULL::VARCHAR"


def no_variation(layout: TableLayout) -> UnreadableTable:
    titles = shortened(", ".join(column.title for column in layout.sheet.columns), MESSAGE_LENGTH)
    fix = "name it with --variation, or import one file per variation"
    return UnreadableTable(f"{layout.sheet.name} has no column for the variation among: {titles}; {fix}")


def _folded(name: str) -> str:
    words = unicodedata.normalize("NFKC", name).casefold().replace("_", " ").split()
    return " ".join(words).strip(".*") or name
