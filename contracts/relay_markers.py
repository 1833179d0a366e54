"""The markers by which the relay says that an outcome replaces another outcome, or has an unreadable value.

They travel among the outcome's own values, so the join and the lake's format do not know them. The view
`source.current_unit_events` in `unit_metrics/query/views.sql` applies them.
"""

from typing import Final

MARKER_PREFIX: Final = "evidence."

VERSION_MARKER: Final = "evidence.version"
"""A time in µs.

Among a unit's outcomes with the same name and ID, the latest version counts. An outcome without a version is the
oldest.
"""

SEQUENCE_MARKER: Final = "evidence.sequence"
"""Orders the changes of a row that have the same time.

A row's ID applies across units, because deletions often name no unit.
"""

TABLE_MARKER: Final = "evidence.table"
"""A hash of a row's database and table. Each table has its own IDs. Version 0.4.0 wrote none."""

INSERTED_MARKER: Final = "evidence.inserted"
"""Marks a row's first version. Such a row does not continue another unit's row that has no table marker."""

DELETED_MARKER: Final = "evidence.deleted"
"""Marks a version that counts as no event. It is also the unit ID of a deletion that names no unit."""

UNREADABLE_PREFIX: Final = "evidence.unreadable."
"""Precedes the name of a field whose value was not a number."""
