"""Finds the units to forget by an attribute, such as a customer's ID."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec
import pyarrow as pa

from contracts.wire.forms import standardize
from contracts.wire.surrogates import replace_half_pairs
from unit_metrics.views import read_with_retries

Attribute = tuple[str, str]
"""An attribute's name and value."""

_UNITS: Final = """
WITH attributes AS (
    SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM source.facts
    UNION ALL SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM events
    UNION ALL SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM unjoined
    UNION ALL SELECT unit_id, unnest(map_entries(attributes), recursive := true) FROM unit_events
    UNION ALL SELECT unit_id, unnest(attributes, recursive := true) FROM source.segments
)
SELECT DISTINCT unit_id, value FROM attributes SEMI JOIN wanted USING (key, value)
"""
# Unjoined records of formats 1 and 2 have their attributes only in the raw text.
_RAW_RECORDS: Final = "SELECT unit_id, value FROM unjoined WHERE kind IS NULL"
_FETCH_ROWS: Final = 10_000


def units_with_attributes(lake: str, attributes: Collection[Attribute]) -> set[tuple[str, str]]:
    """Return the units that have one of the attributes in any row of the lake, each with the value."""
    if not attributes:
        return set()

    def search(connection: Any) -> set[tuple[str, str]]:  # noqa: ANN401 - a DuckDB connection
        connection.register("wanted", pa.table([*zip(*attributes, strict=True)], names=["key", "value"]))
        units = set(connection.execute(_UNITS).fetchall())
        connection.execute(_RAW_RECORDS)
        while records := connection.fetchmany(_FETCH_ROWS):
            for unit, text in records:
                units.update((unit, value) for name, value in _attributes_in(text) if (name, value) in attributes)
        return units

    with read_with_retries(lake, search, flag_views=False) as units:
        return units


def _attributes_in(text: str) -> Iterator[Attribute]:
    """Yield the attributes in the JSON of a record, as the worker reads them; the event may be in an envelope."""
    with suppress(ValueError, RecursionError):
        # Search every nested object, since any of them may be the event.
        pending = [msgspec.json.decode(replace_half_pairs(text.encode()))]
        while pending:
            if isinstance(body := pending.pop(), dict):
                attributes = standardize("exposure", body)[0].get("attributes")
                if isinstance(attributes, dict):
                    yield from ((name, str(value)) for name, value in attributes.items())
                pending += body.values()
