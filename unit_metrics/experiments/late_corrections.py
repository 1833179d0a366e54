"""Finds corrections that were sent, and dated, after the days that a finished experiment reads."""

from contextlib import closing
from typing import Final

from contracts.durations import Instant
from contracts.wire.markers import VERSION_MARKER
from sinks.time_selection import TimeSelection
from unit_metrics.kernel.spans import TimeSpan
from unit_metrics.lake.connection import translated_errors
from unit_metrics.tasks.reader import LakePart

_LAST_CORRECTION: Final = f"""
    WITH outcomes AS NOT MATERIALIZED (
        SELECT unit_id, event, event_id, event_time, source.value_of("values", '{VERSION_MARKER}') AS version
        FROM source.records
        WHERE flag_key = $flag_key AND kind = 'outcome' AND event_id IS NOT NULL
        UNION ALL
        SELECT unit_id, event, event_id, event_time, "values"['{VERSION_MARKER}']
        FROM unit_events
        WHERE kind = 'outcome' AND event_id IS NOT NULL
    )
    SELECT max(epoch_us(later.event_time))
    FROM outcomes AS later
    JOIN outcomes AS earlier
        ON earlier.unit_id = later.unit_id AND earlier.event = later.event
        AND source.sent_id(earlier.event_id) = source.sent_id(later.event_id)
    WHERE epoch_us(later.event_time) >= $until AND later.version > coalesce(earlier.version, -1)
        AND epoch_us(earlier.event_time) BETWEEN $since AND $until - 1
"""  # noqa: S608 - our own constant


def find_last_correction(flag: LakePart, days: TimeSpan) -> Instant | None:
    """Return the time of the last outcome after some days that is a higher version of an outcome in them, if any.

    It reads nothing unless the manifests say that a later file has versions.
    """
    if not flag.snapshot.during(TimeSelection([], corrections_since=days.until)).rows:
        return None

    files = flag.select(TimeSelection([days], corrections_since=days.until))
    parameters = {"flag_key": flag.snapshot.flag, "since": days.since, "until": days.until}
    with translated_errors(flag.location), closing(files.open()) as records:
        [(last,)] = records.connection.execute(_LAST_CORRECTION, parameters).fetchall()
    return None if last is None else int(last)
