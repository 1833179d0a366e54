"""The speed of the audit's join. `tests/golden` and `tests/properties` check its results."""

import pytest

from operations.audit.events import AuditedEvent
from operations.audit.join import closes_of, join
from sinks.committing.manifest import Close
from tests.support.pipeline.lab import contract

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

WINDOWS, CLOSES = 100_000, 1_000


def test_join_time_grows_linearly_with_the_windows_of_a_unit() -> None:
    """Takes 5 s of CPU time; comparing every pair of windows would take hours."""
    flag = contract()
    arrivals: dict[int, list[AuditedEvent]] = {number: [] for number in range(CLOSES)}
    for number in range(WINDOWS):
        variation, start = ("control", "candidate")[number % 2], number * flag.window_us
        for kind in "exposure", "outcome":
            event = AuditedEvent(kind, f"{kind}s", number, start, flag.flag_key, "unit", variation, flag.version, b"")
            arrivals[number * CLOSES // WINDOWS].append(event)
    past = [
        Close(seq=seq, closed_through=seq * WINDOWS // CLOSES * flag.window_us, allowed_lateness=0, next_offsets={})
        for seq in range(1, CLOSES + 1)
    ]
    rows, still_open = join(arrivals, closes_of(past, [(0, flag.window_us)]), {flag.version: flag}, 0)
    assert (len(rows.facts), len(rows.events), len(rows.unjoined), len(still_open)) == (WINDOWS, 2 * WINDOWS, 0, 0)
