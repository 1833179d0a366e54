"""The joint watermark of one partition of the three copartitioned topics, in event time.

Pure: event times and processing times are arguments, both integers in microseconds. Processing time must be
monotonic, so that a clock that jumps cannot move event time.
"""

from collections.abc import Iterable
from typing import Final

from contracts.durations import DAY, Duration, Instant
from contracts.times import MAX_TIME

EXPORT_PAUSE: Final = 5 * DAY
"""The longest usual pause between two batches of events: from Thursday to Tuesday, over a long weekend."""

END_TTL: Final[Duration] = 10_000_000
"""How long a topic counts as fully read after a fetch response said so.

A healthy consumer gets such a response twice a second. After 10 s without a response, the topic is paused, unreachable
or gone, and it stops the watermark from advancing.
"""


class JointWatermark:
    """The time up to which no earlier event is expected on any of the topics.

    Each topic has a newest event time. The watermark is the following time, minus `out_of_orderness`:

    - while some topics are not at their end: the earliest of these topics' newest event times;
    - while all topics are at their end: the latest of all newest event times;
    - once all topics have been at their end for `idle_timeout`: the last such time, plus the time elapsed since.

    A new worker may have started between two exports, whose events keep their own times. So earlier idle time counts
    only beyond `EXPORT_PAUSE`: after six days without a record, the watermark is one day past the newest event.

    It never goes back. It is None before the first event, unless a manifest restored it.
    """

    def __init__(
        self,
        topics: Iterable[str],
        *,
        out_of_orderness: Duration,
        idle_timeout: Duration,
        watermark: Instant | None = None,
    ) -> None:
        """Start with no topic at its end; `watermark` is that of the last manifest."""
        self._latest: dict[str, int | None] = dict.fromkeys(topics)
        self._end_at: dict[str, int | None] = dict.fromkeys(self._latest)
        self._out_of_orderness = out_of_orderness
        self._idle_timeout = idle_timeout
        self._watermark = watermark
        self._follows_from: Instant | None = None
        """The processing time from which on the watermark follows the clock; None while topics are behind."""
        self._idle_from: Instant | None = None
        """The first `_follows_from` since the last record, also of an earlier worker."""
        self._resumed_newest: Instant | None = None
        self._idle_limit = MAX_TIME

    @property
    def newest_times(self) -> dict[str, int | None]:
        """The newest event time of each topic."""
        return dict(self._latest)

    def resume_idle(self, newest: Instant, idle_from: Instant, limit: Instant = MAX_TIME) -> None:
        """Continue an earlier worker's idle time, from a processing time that may be long ago, unless a record comes.

        `newest` is the latest event time that the earlier worker has read. The idle time, which a wrong clock may
        have measured, moves the watermark no further than `limit`.

        Only unchanged end offsets prove that topics were idle. An old event time does not, as in a paused backfill.
        """
        self._resumed_newest = newest
        self._idle_from = idle_from
        self._idle_limit = limit

    def idle_in(self, now: Instant) -> Duration:
        """Return the time until the topics count as idle, if no record comes; negative if they already do."""
        return self._idle_timeout if self._idle_from is None else self._idle_from - now

    def observe(self, topic: str, event_time: Instant | None) -> None:
        """Record the latest event time of a batch, None if it has no valid event; mark the topic as not at its end."""
        latest = self._latest[topic]
        if event_time is not None and (latest is None or event_time > latest):
            self._latest[topic] = event_time
        self._end_at[topic] = self._follows_from = self._idle_from = None

    def mark_at_end(self, topic: str, now: Instant) -> None:
        """Mark the topic as at its end, as a fetch response said at the processing time `now`."""
        self._end_at[topic] = now

    def advance_to(self, time: Instant) -> None:
        """Advance the watermark to `time`, unless it is already later."""
        self._watermark = time if self._watermark is None else max(self._watermark, time)

    def advance(self, now: Instant) -> int | None:
        """Return the watermark at processing time `now`."""
        behind = [
            self._latest[topic] for topic, end_at in self._end_at.items() if end_at is None or now - end_at > END_TTL
        ]
        # Fully read topics are ignored while other topics are behind, or an idle topic would block the watermark
        # forever. If a topic that is behind has no event yet, its first event may have any time, so the watermark must
        # wait.
        known = [time for time in behind or (*self._latest.values(), self._resumed_newest) if time is not None]
        if known and None not in behind:
            self.advance_to((min if behind else max)(known) - self._out_of_orderness)
        if behind:
            self._follows_from = None
            return self._watermark

        self._idle_from = now + self.idle_in(now)
        if self._follows_from is None:
            self._follows_from = now + self._idle_timeout
        if self._watermark is not None and now > self._follows_from:
            # Add the elapsed time. Jumping to the clock would close windows whose events are still on their way.
            self._watermark += now - self._follows_from
            self._follows_from = now
        if known:
            idle_time = now - self._idle_from
            self.advance_to(min(max(known) - self._out_of_orderness + idle_time - EXPORT_PAUSE, self._idle_limit))
        return self._watermark
