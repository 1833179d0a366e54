"""Keeps exports up to version 0.17.0 from writing hours beside the files of whole days, which they do not know.

Such an export reads the folder's marker before each step, and rejects today's form. But it finishes the step that it
has begun. So if the lake has a sign of its life, the tables stay hourly until it reports its end, or for an hour.
"""

import logging
from collections.abc import Callable
from typing import Final

from contracts.durations import HOUR, Instant
from export.destination.folder import MARKER, TableDestination
from sinks.exports import TablesExport, read_exports
from sinks.storage import Storage

log = logging.getLogger(__name__)

LONGEST_STEP: Final = HOUR
"""A step is meant to take a few minutes."""


def stop_old_exports(lake: Storage, destination: TableDestination, now: Instant, record: Callable[[], bool]) -> None:
    """Give an old folder today's marker, and note from when it may have whole days.

    Call it before this export replaces the lake's record. If `record` fails, an old export has left no record either.
    """
    since = destination.whole_days_since
    if (since is not None and since <= now) or not destination.can_swap_days():
        return

    exports = [export for export in read_exports(lake) if isinstance(export, TablesExport)]
    old = [export for export in exports if export.format == destination.format and not export.knows_whole_days]
    if since is None:  # another machine may know the folder by another path
        may_be_unrecorded = not old and not record()
        may_run = may_be_unrecorded or any(_may_write(export, now) for export in old)
        destination.allow_whole_days(since=now + LONGEST_STEP if may_run else 0)
        if may_run:
            log.warning("an export of an earlier version may still run; small days are merged in an hour at the latest")
    elif any(export.place == destination.place.place and not _may_write(export, now) for export in old):
        destination.allow_whole_days(since=0)


def _may_write(export: TablesExport, now: Instant) -> bool:
    if export.every is None:  # it records itself at its start, and with its result
        return not (export.complete_through or export.problem) and now - export.seen_at < LONGEST_STEP
    has_rejected_marker = export.problem.startswith("cannot export events") and MARKER in export.problem
    return export.is_running(now) and not has_rejected_marker
