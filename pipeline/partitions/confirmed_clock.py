"""A worker's clock for deleting rows and closing idle windows; see `sinks.confirmed_time`."""

import logging
from typing import Final

from contracts.durations import MINUTE, Instant
from contracts.errors import StorageUnavailable
from runtime.clock import Clock
from sinks.committing.lineage import newest_manifests
from sinks.confirmed_time import ConfirmedTime, read_confirmed_time, write_confirmed_time
from sinks.storage import Storage
from sinks.worker_reports import read_reports

log = logging.getLogger(__name__)

_RECORD_INTERVAL: Final = 10 * MINUTE


class ConfirmedClock:
    """Continues the lake's confirmed time, and records it for retention and for the next worker."""

    def __init__(self, storage: Storage, clock: Clock, *, is_trusted: bool = False) -> None:
        """Read and record the time, before this worker commits or reports anything. Raises the errors of the lake.

        In a new lake, nothing contradicts the clock. With `is_trusted`, a person has confirmed its present time.
        """
        self._storage = storage
        self._clock = clock
        now = clock.now()
        previous = read_confirmed_time(storage) or _last_sign_of_life(storage, now)
        if is_trusted:
            previous = ConfirmedTime(now, now)

        self._known = previous.after_pause(now), clock.mono()  # one attribute, since `record` runs in a thread
        self._recorded = ConfirmedTime(0, 0)
        self.record()

    def now(self) -> Instant:
        """Return the clock's time, or the confirmed time if that is earlier."""
        return min(self._current().time, self._clock.now())

    def observe(self, event_time: Instant) -> None:
        """Let an event confirm the clock up to the event's time."""
        self._known = self._current().after_event(min(event_time, self._clock.now())), self._clock.mono()

    def record(self) -> None:
        """Write the confirmed time to the lake, unless it has hardly moved. A failure stops no checkpoint."""
        current = self._current()
        change = max(current.time - self._recorded.time, self._recorded.reading - current.reading)
        if change < _RECORD_INTERVAL:
            return
        try:
            recorded = read_confirmed_time(self._storage)
            if recorded and recorded.time > current.time:  # another worker knows more, as after --trust-clock
                self.observe(recorded.time)
                current = self._current()
            write_confirmed_time(self._storage, current)
            self._recorded = current
        except StorageUnavailable as error:
            log.warning("retention may be late: %s", error)

    def _current(self) -> ConfirmedTime:
        confirmed, mono = self._known
        elapsed = self._clock.mono() - mono
        return confirmed.after_correction(self._clock.now() - elapsed).after_running(elapsed)


def _last_sign_of_life(storage: Storage, now: Instant) -> ConfirmedTime:
    """Return the time of the last commit or report of a worker up to 0.12.0. In idle topics, a worker only reports."""
    times = [manifest.committed_at for manifest in newest_manifests(storage)]
    times += [report.seen_at for report in read_reports(storage)]
    last = min(max(times, default=now), now)
    return ConfirmedTime(last, last)
