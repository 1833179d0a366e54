"""Detects outages among the requests that have just ended, before they dominate a rule's window. Pure.

A request's event time is its start, but it is published only when it ends. Counting by event time would therefore miss
the requests of the last minute that still hang. So this test counts requests by their arrival time. In this module,
"failure" also means a fallback.
"""

from dataclasses import dataclass, replace
from typing import Final, Self

import numpy as np

from contracts.durations import MINUTE
from signals.statistics.spans import SpanShares
from signals.statistics.windows import count_by_window
from sinks.formats.arrays import Booleans, Integers
from unit_metrics.unit_values.attempts import arrival_times, durations
from unit_metrics.unit_values.observations import EventArrays

OUTAGE_SPANS: Final = np.array([MINUTE, 5 * MINUTE])

_MARGIN: Final = 0.1
"""How far the failure rate must exceed the threshold to be an outage.

With a threshold of 5%, the rate must exceed 15%. Five seconds of failures in a minute (8%) are not an outage.
"""

_MIN_SURPRISE: Final = 8.0
"""A p-value of 1e-8. This is 100 times stricter than the window's test, so it adds almost no false alarms."""

_NEIGHBOURS: Final = 25
"""How many requests before and after a failure show whether it is part of an outage."""

_BACKLOG_SPEED: Final = 4
"""The speed-up that shows that a service is publishing a backlog of old requests.

For example, requests that began over four minutes all arrive within one minute.
"""


def is_outage(spans: SpanShares, threshold: float) -> Booleans:
    """Return which shares are far above the threshold, by span, variation and sliding window."""
    is_significant = spans.surprise(threshold, is_above=True) >= _MIN_SURPRISE
    return is_significant & (spans.observed > threshold + _MARGIN)


@dataclass(frozen=True, slots=True)
class FailureClusters:
    """Separates an outage's failures from background failures, by checking whether neighbouring requests failed too.

    For example, suppose that 2% of the requests always time out. After traffic stops, only these timeouts still arrive.
    Their neighbours by start time succeeded, so this is not an outage.
    """

    failures: EventArrays
    is_clustered: Booleans
    is_backlog: Booleans
    variations: int

    @classmethod
    def of_requests(cls, requests: EventArrays, threshold: float, variations: int) -> Self:
        requests = requests.at(np.argsort(requests.time)).by_variation()
        failed = np.flatnonzero(requests.value)
        variation = requests.variation[failed]
        first = np.maximum(failed - _NEIGHBOURS, np.searchsorted(requests.variation, variation))
        last = np.minimum(failed + _NEIGHBOURS, np.searchsorted(requests.variation, variation, "right") - 1)

        failed_neighbours = np.searchsorted(failed, last, "right") - np.searchsorted(failed, first)
        is_clustered = failed_neighbours / (last - first + 1) > threshold + _MARGIN

        arrivals = arrival_times(requests)
        neighbours = np.stack([first, last])
        arrived_apart = np.abs(arrivals[neighbours] - arrivals[failed])
        began_apart = np.abs(requests.time[neighbours] - requests.time[failed])
        is_backlog = np.asarray((arrived_apart * _BACKLOG_SPEED < began_apart).any(axis=0))
        return cls(requests.at(failed), is_clustered, is_backlog, variations)

    def are_majority(self, windows: Integers) -> Booleans:
        """Return whether most newly published failures belong to an outage, by time span, variation and window."""
        arrived = replace(self.failures, time=arrival_times(self.failures))

        def count(failures: EventArrays) -> Integers:
            ends = [failures.time + length for length in OUTAGE_SPANS]
            return np.array([count_by_window(failures, until, self.variations, windows) for until in ends], np.int64)

        return count(arrived.at(self.is_clustered)) > count(arrived.at(~self.is_clustered))

    def may_continue(self, windows: Integers) -> Booleans:
        """Return where more failures of an outage may be under way, by variation and sliding window.

        If requests take five minutes to fail, more failures can arrive for five minutes after the latest failure.
        """
        failures = self.failures.at(self.is_clustered & ~self.is_backlog)
        known_at = arrival_times(failures) + durations(failures)
        return count_by_window(failures, known_at, self.variations, windows) > 0
