"""Parts of the SQL queries that show what is behind a signal."""

from contracts.durations import Duration
from contracts.times import format_time
from signals.signal import Signal


def signal_window_sql(signal: Signal, before: Duration = 0, after: Duration = 0) -> str:
    """Return an SQL condition for the time of a signal's window, extended by `before` and `after`."""
    since = signal.evidence.since - before
    until = signal.evidence.until + after
    return f"event_time >= '{format_time(since)}' AND event_time < '{format_time(until)}'"


def by_variation_sql(units: str, value: str) -> str:
    """Return a query for each variation's unit count and `value`. `units` is a WITH clause that defines the units."""
    columns = f"variation, count(DISTINCT unit_id) AS units, {value}"
    return f"{units}\nSELECT {columns}\nFROM units GROUP BY variation ORDER BY variation"
