"""The values by which the relay says that an outcome replaces another one, or lacks a number.

They travel among the outcome's own values, so the join and the lake's format do not know them. The view
`source.current_unit_events` in `unit_metrics/query/views.sql` applies them.
"""

from typing import Final

RESERVED: Final = "evidence."
"""All these names begin with it."""

VERSION: Final = "evidence.version"
"""A time in µs. Of a unit's outcomes with one name and ID, the latest version counts; one without it is the oldest."""

SEQUENCE: Final = "evidence.sequence"
"""Orders the changes of a table's row that have one time. A row's ID holds across units: deletions often name none."""

DELETED: Final = "evidence.deleted"
"""This version counts as no event. It is also the unit of a deletion that names none."""

UNREADABLE: Final = "evidence.unreadable."
"""Precedes the name of a field that had a value, but no number."""
