"""The time. Code that needs it takes a `Clock`, so that tests can set it."""

import time

from contracts.durations import Instant


class Clock:
    """The clocks of this machine, in µs."""

    def now(self) -> Instant:
        """Return wall-clock time since the epoch; it may jump."""
        return time.time_ns() // 1_000

    def mono(self) -> Instant:
        """Return monotonic time, for durations."""
        return time.monotonic_ns() // 1_000
