"""The time that has certainly come, so that a clock which jumps ahead deletes no rows and closes no windows.

An event confirms its own time, and the monotonic clock confirms the time that a worker runs. Nothing confirms a pause
between two workers, so it counts as a day at most. Later workers catch up by the time that passes, at most a day per
pause, or at once with `--trust-clock`.

For example, the topics are idle, and workers run on days 0, 7 and 14. They confirm days 0, 1 and 8. If the second
worker's clock says day 365 instead, it confirms day 1 too.
"""

from contextlib import suppress
from typing import Final, Self

import msgspec

from contracts.durations import DAY, Duration, Instant
from sinks.folders import Folder
from sinks.storage import Storage

CLOCK_FILE: Final = f"{Folder.WORKERS}/clock.json"

MAX_CLOCK_ERROR: Final[Duration] = DAY
"""How far the confirmed time may be ahead of the true time."""


class ConfirmedTime(msgspec.Struct, frozen=True):
    """What a worker knows about the time."""

    time: Instant
    reading: Instant
    """The time that its clock has shown, without the jumps ahead since its start."""

    def after_running(self, elapsed: Duration) -> Self:
        """Return the state after `elapsed` µs by the monotonic clock."""
        unconfirmed = max(self.reading - self.time, 0)
        return type(self)(self.time + elapsed + min(unconfirmed, elapsed), self.reading + elapsed)

    def after_pause(self, now: Instant) -> Self:
        """Return the state of the next worker, whose clock shows `now`."""
        if now < self.time:  # either this clock is slow, or the previous one was fast
            return type(self)(max(now, self.time - MAX_CLOCK_ERROR), now)

        previous_reading = self.reading if self.time <= self.reading <= now else self.time
        pause = now - previous_reading
        return type(self)(min(previous_reading, self.time + pause) + min(pause, MAX_CLOCK_ERROR), now)

    def after_correction(self, now: Instant) -> Self:
        """Return the state if the clock was set back to `now`. It may be slow now, so `time` loses a day at most."""
        step = max(self.reading - now, 0)
        excess = max(self.time - now, 0)
        return type(self)(self.time - min(excess, step, MAX_CLOCK_ERROR), self.reading - step)

    def after_event(self, event_time: Instant) -> Self:
        return type(self)(max(self.time, event_time), max(self.reading, event_time))


def write_confirmed_time(storage: Storage, confirmed: ConfirmedTime) -> None:
    storage.replace(CLOCK_FILE, msgspec.json.encode(confirmed))


def read_confirmed_time(storage: Storage) -> ConfirmedTime | None:
    """Return what a worker has last recorded; None if no worker has, as up to version 0.12.0."""
    with suppress(FileNotFoundError, msgspec.DecodeError):  # the next worker replaces a damaged file
        return msgspec.json.decode(storage.read(CLOCK_FILE), type=ConfirmedTime)
    return None
