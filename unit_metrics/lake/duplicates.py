"""Defines in SQL which copy of an event counts. `tests/one_meaning/test_copies.py` compares that with the kernel."""

from typing import Final

import duckdb
import pyarrow as pa

from unit_metrics.kernel.duplicates import OFFSET_BITS

COPY_ORDER: Final = """
    source.value_of("values", 'evidence.version') DESC NULLS LAST, event_time, checksum, generation, "offset"
""".strip()
"""Among a unit's rows of `source.records` with the same `copy`, the first in this order counts."""

UNIT_EVENT_KEY: Final = """
    CASE
        WHEN event_id IS NULL THEN hash(kind, event, guardrail, event_time, "values", attributes, checksum)
        ELSE hash(kind, event, guardrail, event_id)
    END
"""
"""The duplicate key of events without a flag. They bypass the join, so readers deduplicate them."""

UNIT_EVENT_ORDER: Final = f'''(generation::BIGINT << {OFFSET_BITS}) + "offset"'''
"""Among a unit's events with the same `UNIT_EVENT_KEY`, the first to arrive counts: it has the lowest number."""

_IS_DUPLICATE: Final = f"""
    SELECT row_number() OVER (PARTITION BY unit_id, {UNIT_EVENT_KEY} ORDER BY {UNIT_EVENT_ORDER}) > 1
    FROM (SELECT *, 1 AS generation FROM unit_events)
    ORDER BY number
"""  # noqa: S608 - our own text


def find_duplicates(unit_events: pa.Table) -> list[bool]:
    """Return for each row whether it repeats an earlier one."""
    with duckdb.connect() as connection:
        connection.register("unit_events", unit_events.append_column("number", pa.arange(0, len(unit_events))))
        return [is_duplicate for (is_duplicate,) in connection.sql(_IS_DUPLICATE).fetchall()]
