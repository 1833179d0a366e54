"""Tells old conversations, which keep their variation, from new users of a route that should have none."""

from collections.abc import Collection
from typing import Final

from contracts.durations import HOUR
from contracts.planned_flags import PlannedFlag
from readout.observe.early_traffic import PROPAGATION
from sinks.sql_text import literal
from sinks.time_selection import TimeSelection
from unit_metrics.history.calendar import look_back
from unit_metrics.history.traffic import ALL_TIME, TrafficCounts
from unit_metrics.kernel.eligibility import is_excluded_sql
from unit_metrics.tasks.reader import SnapshotReader

_LATEST_UNITS: Final = 20

_ASSIGNMENTS: Final = """
    WITH exposures AS (
        SELECT unit_id, epoch_us(event_time) AS time, variation = {variation} AS has_variation
        FROM source.records
        WHERE flag_key = {flag_key} AND kind = 'exposure' AND NOT ({is_excluded})
    ),
    -- A row is one of the variation's latest units, with the time at which it last had another variation.
    units AS (
        SELECT unit_id, max(time) AS seen_at, coalesce(max(time) FILTER (NOT has_variation), 0) AS had_other_at
        FROM exposures
        GROUP BY unit_id
        HAVING seen_at > greatest({since}, had_other_at)
        ORDER BY seen_at DESC
        LIMIT {limit}
    )
    SELECT any_value(seen_at), min(time) AS assigned_at
    FROM exposures JOIN units USING (unit_id)
    WHERE time > had_other_at
    GROUP BY unit_id
"""


def find_resumed(
    reader: SnapshotReader, traffic: TrafficCounts, flag: PlannedFlag, served: Collection[str]
) -> list[str]:
    """Return the former variations whose latest 20 units have all kept them since before the last step took effect.

    `served` are the variations that the flag service still assigns.
    """
    step = flag.history.last_taken
    if step is None:
        return []

    since = max(step.since_us, int(traffic.last.max(initial=0)) - HOUR)
    resumed = []
    for name in sorted(flag.former_variations.difference(served)):
        if traffic.last[traffic.is_variation(name)].max(initial=0) <= since:
            continue
        with reader.reopen(TimeSelection([(step.since_us - look_back(flag.file), ALL_TIME.until)])) as with_past:
            assigned_at = _read_assignments(with_past, flag, name, since)
        if assigned_at and min(assigned_at) <= step.since_us and max(assigned_at) <= step.since_us + PROPAGATION:
            resumed.append(name)
    return resumed


def _read_assignments(reader: SnapshotReader, flag: PlannedFlag, variation: str, since: int) -> list[int]:
    """Return since when each of a variation's latest units has had it without a break, in µs."""
    query = _ASSIGNMENTS.format(
        variation=literal(variation),
        flag_key=literal(flag.file.flag_key),
        is_excluded=is_excluded_sql(flag.contract()),
        since=since,
        limit=_LATEST_UNITS,
    )
    return [assigned_at for _, assigned_at in sorted(reader.query(query))[-_LATEST_UNITS:]]
