"""Parts of the SQL queries that show what is behind a signal."""

from contracts.times import format_time
from signals.signal import Signal
from sinks.sql_text import literal


def events_of(signal: Signal, which: str, before: int = 0, after: int = 0) -> str:
    """Return the condition for the events of the signal's window, with so many µs before and after it, in SQL."""
    return f"flag_key = {literal(signal.flag_key)} AND {which}\n    AND {during(signal, before, after)}"


def during(signal: Signal, before: int = 0, after: int = 0) -> str:
    """Return the condition for the time of the signal's window, with so many µs before and after it, in SQL."""
    since, until = signal.evidence.since - before, signal.evidence.until + after
    return f"event_time >= '{format_time(since)}' AND event_time < '{format_time(until)}'"


def by_variation(units: str, value: str) -> str:
    """Return a query for the number of units in each variation, and a value; `units` is the start that defines them."""
    columns = f"variation, count(DISTINCT unit_id) AS units, {value}"
    return f"{units}\nSELECT {columns}\nFROM units GROUP BY variation ORDER BY variation"
