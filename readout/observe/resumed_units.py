"""Tells old conversations, which keep their variation, from new users of a route that should have none."""

from collections.abc import Collection, Iterator
from typing import Final

from contracts.durations import HOUR
from contracts.planned_flags import PlannedFlag
from contracts.release_steps import Step
from readout.observe.early_traffic import PROPAGATION
from sinks.sql_text import literal
from sinks.time_selection import TimeSelection
from unit_metrics.history.calendar import look_back
from unit_metrics.history.traffic import TrafficCounts
from unit_metrics.kernel.eligibility import is_excluded_sql
from unit_metrics.kernel.spans import ALL_TIME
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

    last_call = int(traffic.last.max(initial=0))
    since = max(step.since_us, last_call - HOUR)

    resumed = []
    for name in sorted(flag.former_variations.difference(served)):
        if traffic.last[traffic.is_variation(name)].max(initial=0) <= since:
            continue
        query = _ASSIGNMENTS.format(
            variation=literal(name),
            flag_key=literal(flag.file.flag_key),
            is_excluded=is_excluded_sql(flag.contract()),
            since=since,
            limit=_LATEST_UNITS,
        )
        if _are_older(reader, query, flag, step):
            resumed.append(name)
    return resumed


def earlier_days(reader: SnapshotReader, flag: PlannedFlag, step: Step) -> Iterator[TimeSelection | None]:
    """Yield where to look for exposures from before a step: first its last weeks, then all days.

    All days are slow to read, so use them only if the result is an alarm otherwise.
    """
    since = step.since_us - look_back(flag.file)
    yield TimeSelection([(since, ALL_TIME.until)])
    if reader.flag.snapshot.time_limits[0] < since:
        yield None


def _are_older(reader: SnapshotReader, query: str, flag: PlannedFlag, step: Step) -> bool:
    """Return whether the query's latest units have had their variation since before a step, without a break."""
    for selection in earlier_days(reader, flag, step):
        with reader.reopen(selection) as with_past:
            latest_units = sorted(with_past.query(query))[-_LATEST_UNITS:]

        assigned_at = [time for _, time in latest_units]
        if not assigned_at:
            return False
        if min(assigned_at) <= step.since_us and max(assigned_at) <= step.since_us + PROPAGATION:
            return True
    return False
