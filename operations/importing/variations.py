"""Matches the variation names in a table to variations, ignoring differences in spelling."""

import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from contracts.errors import UnreadableTable
from contracts.flags import Contract, variations_serving
from contracts.text.one_line import shorten
from contracts.wire.limits import MAX_MESSAGE_LENGTH
from operations.importing.columns import TableLayout
from sinks.sql_text import literal

MAX_NAMES: Final = 1_000

_STRAY_SHARE: Final = 0.01
_STRAY_ROWS: Final = 10


def count_variations(layouts: Iterable[TableLayout]) -> Counter[str]:
    """Count the rows of each variation, under its most frequent spelling.

    A name with under 1% of the rows and under ten rows is not a variation. Its rows are skipped, and count as missing.
    """
    rows = sum((layout.variation_counts(MAX_NAMES) for layout in layouts), Counter[str]())
    spellings: dict[str, str] = {}
    merged = Counter[str]()
    for name, count in rows.most_common():
        usual_spelling = spellings.setdefault(_normalize(name), name)
        merged[usual_spelling] += count
    min_rows = min(_STRAY_SHARE * merged.total(), _STRAY_ROWS)
    frequent = Counter({name: count for name, count in merged.items() if count >= min_rows})
    # A test needs two variations, so keep the rare names if only one name is frequent.
    return frequent if len(frequent) > 1 else merged


def match_variations(layout: TableLayout, contract: Contract) -> dict[str, str]:
    """Map the names in a table to the flag's variations. A name may also be a variation's value or model."""
    routes = contract.variations
    variations = {}
    for name in layout.variation_counts(MAX_NAMES):
        by_spelling = [key for key in routes if _normalize(key) == _normalize(name)]
        by_model = [key for key, route in routes.items() if route.model_pattern and route.accepts_model(name)]
        by_name = [name] if name in routes else []
        matches = by_name or variations_serving(contract, name) or by_spelling or by_model
        if len(matches) == 1:  # an ambiguous name stays unmatched
            variations[name] = matches[0]
    return variations


def respell(layout: TableLayout, variations: Iterable[str]) -> dict[str, str]:
    """Map the spellings in a table to these variations."""
    known = {_normalize(name): name for name in variations}
    return {name: known[_normalize(name)] for name in layout.variation_counts(MAX_NAMES) if _normalize(name) in known}


def variation_sql(name: str, variations: Mapping[str, str]) -> str:
    """Return SQL that maps the expression `name` to its variation, or to NULL."""
    cases = [f"WHEN {literal(key)} THEN {literal(value)}" for key, value in variations.items()]
    return f"CASE {name} {' '.join(cases)} END" if cases else "NULL::VARCHAR"


def no_variation_error(layout: TableLayout) -> UnreadableTable:
    titles = shorten(", ".join(column.title for column in layout.sheet.columns), MAX_MESSAGE_LENGTH)
    fix = "name it with --variation, or import one file per variation"
    return UnreadableTable(f"{layout.sheet.name} has no column for the variation among: {titles}; {fix}")


def _normalize(name: str) -> str:
    """Return a name without differences of case, spacing and outer dots or stars: `Model_A*` gives `model a`."""
    words = unicodedata.normalize("NFKC", name).casefold().replace("_", " ").split()
    return " ".join(words).strip(".*") or name
