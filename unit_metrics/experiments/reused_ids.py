"""Finds out whether an experiment's records share IDs with the days before it, which it must then read too."""

from contextlib import closing
from dataclasses import replace
from typing import Final

from contracts.durations import Instant
from sinks.snapshot import group_partitions
from sinks.time_selection import TimeSelection
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.connection import translated_errors
from unit_metrics.tasks.reader import ROWS_PER_PART, LakePart

_REUSED_ID: Final = """
    WITH ids AS (
        -- A row is the ID of an event, or of an exposure's request.
        SELECT epoch_us(event_time) AS time, unnest([
            if(event_id IS NULL, NULL, hash(unit_id, kind, event, guardrail, source.sent_id(event_id))),
            if(kind <> 'exposure' OR user_request_id IS NULL, NULL, hash(unit_id, user_request_id))
        ]) AS id
        FROM (
            SELECT unit_id, kind, event, guardrail, event_id, user_request_id, event_time FROM source.records
            UNION ALL
            SELECT unit_id, kind, event, guardrail, event_id, NULL, event_time FROM unit_events
        )
    )
    SELECT 1
    FROM ids
    WHERE id IS NOT NULL AND time >= $since AND time < $until
    GROUP BY id
    HAVING min(time) < $skipped_until AND max(time) >= $start
    LIMIT 1
"""


def has_reused_ids(flag: LakePart, skipped: TimeSpan, start: Instant, until: Instant) -> bool:
    """Return whether a unit has an event or request ID both in a skipped span, and from `start` to `until`.

    Reusing IDs is a service's habit. So if these days have millions of rows, only some partitions are searched.
    """
    selection = TimeSelection([(skipped.since, until)])
    days = flag.snapshot.during(selection)
    with_ids = replace(days, files=[file for file in days.files if file.table not in {"facts", "refused"}])
    sample, *_ = group_partitions(with_ids, ROWS_PER_PART)
    files = replace(flag, snapshot=sample).select(selection)
    parameters = {"since": skipped.since, "skipped_until": skipped.until, "start": start, "until": until}
    with translated_errors(flag.location), closing(files.open()) as records:
        return bool(records.connection.execute(_REUSED_ID, parameters).fetchall())
