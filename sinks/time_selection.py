"""Decides from the manifests which files may have records of some spans of time."""

from collections.abc import Sequence
from dataclasses import dataclass

from contracts.durations import DAY, Duration, Instant
from contracts.flags import ALLOWED_EARLINESS
from sinks.committing.manifest import FileRef, SegmentRef
from sinks.formats.flag_tags import may_have_flag
from sinks.formats.tables import day_of


@dataclass(frozen=True, slots=True)
class TimeSelection:
    """Selects files by event time, so a late or replayed record is found however late it came.

    The selected files may also have records of other times. Readers leave them out only if `closed_at` is set.
    """

    spans: Sequence[tuple[int, int]]
    """The start and the end of each span."""
    with_later_versions: bool = False
    """Whether to select all flagless events that arrived from the first span on.

    The next version of a relayed database row may have any event time.
    """
    closed_at: Instant | None = None
    """If set, readers take only the events of the spans, and no outcome with a version from this time on.

    The result then depends on the times of events, and not on which file has them.
    """
    corrections_since: Instant | None = None
    """If set, the files that may have corrections from this time on are selected too."""

    def has_segment(self, segment: SegmentRef, flag: str | None = None) -> bool:
        return self._has_corrections(segment, segment.max_event_time, flag) or self._overlaps(
            segment.min_event_time, segment.max_event_time
        )

    def has_file(self, file: FileRef, fact_window: Duration, flag: str | None = None) -> bool:
        """Return whether a table file is selected, given the longest window of the flag's facts."""
        if file.table == "unit_events" and self.with_later_versions:
            arrived_until = day_of(file) + DAY
            if any(arrived_until > since for since, _ in self.spans):
                return True
        first, last = event_times_of(file, fact_window)
        return self._has_corrections(file, last, flag) or self._overlaps(first, last)

    def _has_corrections(self, file: FileRef | SegmentRef, last_event: Instant, flag: str | None) -> bool:
        if self.corrections_since is None or last_event < self.corrections_since or not file.version_tags:
            return False
        return may_have_flag(file.version_tags, flag) or may_have_flag(file.version_tags, None)

    def _overlaps(self, first: Instant, last: Instant) -> bool:
        return any(first < until and last >= since for since, until in self.spans)


def event_times_of(file: FileRef, fact_window: Duration) -> tuple[int, int]:
    """Return limits for the event times in a table file, given the longest window of the flag's facts."""
    if file.min_event_time is not None and file.max_event_time is not None:
        return file.min_event_time, file.max_event_time

    day = day_of(file)
    match file.table:
        case "events" | "facts":  # stored by the start of their window
            return day - ALLOWED_EARLINESS, day + DAY + fact_window - 1
        case "unjoined":
            return day, day + DAY - 1
        case _:  # stored by arrival, and a producer's clock may be ahead
            return 0, day + 2 * DAY
