"""The markers which say that an outcome replaces another outcome, or has an unreadable value.

Markers are stored among the outcome's values, so the join and the lake's format need no support for them. The view
`source.current_unit_events` in `unit_metrics/lake/views.sql` applies them.
"""

from typing import Final

MARKER_PREFIX: Final = "evidence."

VERSION_MARKER: Final = "evidence.version"
"""The version of an outcome, as a number from 0 up. Any producer may send it; the relay sends a time in µs.

Among a unit's outcomes with the same name and ID, the highest version counts, at the time of the lowest. An outcome
without a version is the oldest.
"""

MIN_TIME_VERSION: Final = 1e9
"""A version from here on is a Unix time, and not a counter."""

CORRECTED_MARKER: Final = "evidence.corrected"
"""Marks a version from `evidence correct`. If it joins no fact, that is no problem: only its original may be one."""

SEQUENCE_MARKER: Final = "evidence.sequence"
"""The sequence number that orders changes of a database row with the same timestamp.

Changes are matched by table and row ID, whatever their unit, because deletions often name no unit.
"""

TABLE_MARKER: Final = "evidence.table"
"""A hash of a row's database and table. Each table has its own IDs. Version 0.4.0 did not write this marker."""

INSERTED_MARKER: Final = "evidence.inserted"
"""Marks the first version of a database row: an insert, or a row from a snapshot of the table.

An inserted row is new. So if an earlier outcome has the same ID, another unit and no `TABLE_MARKER`, that outcome is
treated as a different row and is not replaced.
"""

DELETED_MARKER: Final = "evidence.deleted"
"""Marks a deleted row, which does not count as an event. It is also the unit ID of a deletion that names no unit."""

MOVED_MARKER: Final = "evidence.moved"
"""Marks a version that corrects the outcome's time, from a service or from `evidence relay --retry`.

Relays up to 0.11.0 did not write this marker. Their version is the time of the retry in µs. So an outcome with an
`eventId` and no flag also keeps its time if it is dated before such a version: that date is not when it was sent.
"""

OWN_TIME_MARKERS: Final = (SEQUENCE_MARKER, DELETED_MARKER, MOVED_MARKER)
"""A version with one of these markers keeps its own time."""

CALLS_FIELD: Final = "evidence.calls"
"""The list of an attempt's model calls, in its call outcome. It is no number, so it has a column of its own."""

GATEWAY_MARKER: Final = "evidence.gateway"
"""Marks a request without a variation that comes from a gateway's log. A client may have recorded the same request."""

UNASSIGNED_ATTRIBUTE: Final = "evidence.unassigned"
"""Marks the feedback of a run without an assignment. It is an attribute, since a guardrail has no further values."""

UNREADABLE_PREFIX: Final = "evidence.unreadable."
"""Precedes the name of a field whose value was not a number."""
