"""Identifies duplicates among events without a flag. These events bypass the join, so readers deduplicate them."""

from typing import Final

import duckdb
import pyarrow as pa

UNIT_EVENT_KEY: Final = """
    CASE
        WHEN event_id IS NULL THEN hash(kind, event, guardrail, event_time, "values", attributes)
        ELSE hash(kind, event, guardrail, event_id)
    END
"""
"""The duplicate key in SQL. Among a unit's events with the same key, only the first to arrive counts."""

_IS_DUPLICATE: Final = f"""
    SELECT row_number() OVER (PARTITION BY unit_id, {UNIT_EVENT_KEY} ORDER BY record_time, "offset") > 1
    FROM unit_events
    ORDER BY number
"""  # noqa: S608 - our own text


def find_duplicates(unit_events: pa.Table) -> list[bool]:
    """Return for each row whether it repeats an earlier one."""
    with duckdb.connect() as connection:
        connection.register("unit_events", unit_events.append_column("number", pa.arange(0, len(unit_events))))
        return [is_duplicate for (is_duplicate,) in connection.sql(_IS_DUPLICATE).fetchall()]
